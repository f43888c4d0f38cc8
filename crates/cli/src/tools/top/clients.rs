//! The heaviest clients and the hottest keys: for the screen, as text and as JSON.

use std::sync::Arc;
use std::time::Duration;

use bytesize::ByteSize;
use futures::{Stream, stream};
use pontoon_client::Client;
use pontoon_proto::error::Error;
use pontoon_proto::pb::pontoon::client::{CallCount, ClientActivity, ClientsRequest, ClientsResponse};
use ratatui::style::Style;
use ratatui::text::Line;
use serde_json::{Value, json};

use super::text::{DIM, PLAIN, RED, YELLOW, columns, line};
use crate::terminal::error::CommandError;
use crate::terminal::format::Printable;
use crate::terminal::shown::shown;

const REFRESH_INTERVAL: Duration = Duration::from_millis(2500);
const TITLE: &str = "client, last minute";
const HOT_KEYS_TITLE: &str = "hottest keys, last minute";
/// The screen has room for only this many of them.
const SCREEN_HOT_KEYS: usize = 3;
/// A narrow screen omits the last ones.
const COLUMNS: [&str; 7] = [
    "requests",
    "downloaded",
    "uploaded",
    "watches",
    "waits",
    "refusals",
    "memory",
];

/// The response, or the reason why there is none.
pub type Clients = Result<ClientsResponse, String>;

pub async fn read(client: &Client) -> Result<ClientsResponse, CommandError> {
    let clients = client.clients(ClientsRequest {}).await;
    clients.map_err(|error| CommandError::of_extension(error, "the list of clients"))
}

pub fn updates(client: Arc<Client>) -> impl Stream<Item = Clients> {
    stream::unfold((client, Duration::ZERO), |(client, pause)| async move {
        tokio::time::sleep(pause).await;
        let clients = read(&client).await.map_err(|error| error.message);
        // Each further attempt would add a denial to the audit log.
        let is_denied = clients
            .as_ref()
            .is_err_and(|error| error.contains(Error::PermissionDenied.text()));
        let pause = if is_denied {
            Duration::MAX
        } else {
            REFRESH_INTERVAL
        };
        Some((clients, (client, pause)))
    })
}

/// A line of text, and its style on the screen.
type Styled = (Style, String);

/// At most `height` lines. The lightest clients are left out first.
pub fn draw(clients: &Clients, height: usize, width: usize) -> Vec<Line<'static>> {
    let lines = match clients {
        Ok(response) => {
            let hot_keys = hot_key_lines(response, SCREEN_HOT_KEYS.min(height / 4), width);
            let mut lines = client_lines(response, width);
            lines.truncate(height.saturating_sub(hot_keys.len()));
            [lines, hot_keys].concat()
        }
        Err(error) => vec![(DIM, format!("cannot list the clients: {error}"))],
    };
    lines.into_iter().map(|(style, text)| line(style, text)).collect()
}

/// Everything, for a pipe or a file.
pub fn text(response: &ClientsResponse) -> String {
    let lines = [
        client_lines(response, usize::MAX),
        hot_key_lines(response, usize::MAX, usize::MAX),
    ];
    String::from_iter(lines.concat().into_iter().map(|(_, text)| text + "\n"))
}

fn client_lines(response: &ClientsResponse, width: usize) -> Vec<Styled> {
    let mut lines = Vec::new();
    if !response.missing_members.is_empty() {
        let members = shown(&response.missing_members.join(", "));
        lines.push((YELLOW, format!("the clients of {members} are missing")));
    }
    let mut rows = vec![(TITLE.to_string(), COLUMNS.map(String::from))];
    rows.extend(response.clients.iter().map(cells));
    let mut table = align(&rows, width).into_iter();
    lines.extend(table.next().map(|title| (DIM, title)));
    for (client, row) in response.clients.iter().zip(table) {
        lines.push((PLAIN, row));
        // Keys come before methods, because a narrow screen truncates the line.
        let calls = [("keys", &client.keys), ("methods", &client.methods)];
        let calls = Vec::from_iter(
            calls
                .into_iter()
                .filter_map(|(title, counts)| list(title, counts)),
        );
        if !calls.is_empty() {
            lines.push((DIM, format!("  {}", calls.join("; "))));
        }
        lines.extend(list("errors", &client.errors).map(|errors| (RED, format!("  {errors}"))));
    }
    lines
}

/// Such as "methods: Range (200), Put (3)".
fn list(title: &str, counts: &[CallCount]) -> Option<String> {
    let describe = |count: &CallCount| match count.requests {
        // A stream that is still open.
        0 => format!("{} ({})", shown(&count.name), ByteSize(count.bytes)),
        requests => format!("{} ({requests})", shown(&count.name)),
    };
    (!counts.is_empty()).then(|| {
        format!(
            "{title}: {}",
            Vec::from_iter(counts.iter().map(describe)).join(", ")
        )
    })
}

fn hot_key_lines(response: &ClientsResponse, count: usize, width: usize) -> Vec<Styled> {
    let cells = |key: &CallCount| {
        (
            shown(&key.name),
            [key.requests.to_string(), ByteSize(key.bytes).to_string()],
        )
    };
    let mut rows = vec![(
        HOT_KEYS_TITLE.to_string(),
        ["requests", "bytes"].map(String::from),
    )];
    rows.extend(response.hot_keys.iter().take(count).map(cells));
    if rows.len() == 1 {
        return Vec::new();
    }
    let styles = std::iter::once(DIM).chain(std::iter::repeat(PLAIN));
    styles.zip(align(&rows, width)).collect()
}

/// Aligns each name to the left, and as many of its cells as fit to the right.
fn align<const N: usize>(rows: &[(String, [String; N])], width: usize) -> Vec<String> {
    let name_width = rows.iter().map(|(name, _)| columns(name)).max().unwrap_or(0);
    let pad = |name: &String| name.clone() + &" ".repeat(name_width - columns(name));
    let mut texts = Vec::from_iter(rows.iter().map(|(name, _)| pad(name)));
    for column in 0..N {
        let cell_width = 2 + rows
            .iter()
            .map(|(_, cells)| cells[column].len())
            .max()
            .unwrap_or(0);
        if columns(&texts[0]) + cell_width > width {
            break;
        }
        for (text, (_, cells)) in texts.iter_mut().zip(rows) {
            *text += &format!("{:>cell_width$}", cells[column]);
        }
    }
    texts
}

fn cells(client: &ClientActivity) -> (String, [String; 7]) {
    let name = if client.user.is_empty() {
        &client.common_name
    } else {
        &client.user
    };
    let cells = [
        client.requests.to_string(),
        ByteSize(client.sent_bytes).to_string(),
        ByteSize(client.received_bytes).to_string(),
        client.watches.to_string(),
        client.waits.to_string(),
        client.refusals.to_string(),
        ByteSize(client.memory_bytes).to_string(),
    ];
    (shown(format!("{name} {}", client.address).trim_start()), cells)
}

impl Printable for ClientsResponse {
    fn json(&self) -> Value {
        let count = |it: &CallCount| json!({"name": it.name, "requests": it.requests, "bytes": it.bytes});
        let counts = |counts: &[CallCount]| Vec::from_iter(counts.iter().map(count));
        let row = |client: &ClientActivity| {
            json!({
                "user": client.user,
                "address": client.address,
                "common_name": client.common_name,
                "requests": client.requests,
                "received_bytes": client.received_bytes,
                "sent_bytes": client.sent_bytes,
                "read_us": client.read_us,
                "waits": client.waits,
                "refusals": client.refusals,
                "connections": client.connections,
                "watches": client.watches,
                "memory_bytes": client.memory_bytes,
                "methods": counts(&client.methods),
                "keys": counts(&client.keys),
                "errors": counts(&client.errors),
            })
        };
        json!({
            "clients": Vec::from_iter(self.clients.iter().map(row)),
            "hot_keys": counts(&self.hot_keys),
            "missing_members": self.missing_members,
        })
    }
}
