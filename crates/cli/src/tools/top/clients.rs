//! The heaviest clients, for the screen and as JSON.

use std::sync::Arc;
use std::time::Duration;

use bytesize::ByteSize;
use futures::{Stream, stream};
use pontoon_client::Client;
use pontoon_proto::error::Error;
use pontoon_proto::pb::pontoon::client::{ClientActivity, ClientsRequest, ClientsResponse};
use serde_json::{Value, json};

use super::text::{DIM, YELLOW, length, line, span};
use crate::terminal::error::CommandError;
use crate::terminal::format::Printable;
use crate::terminal::shown::shown;

const REFRESH_INTERVAL: Duration = Duration::from_millis(2500);
const TITLE: &str = "client, last minute";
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

pub fn draw(clients: &Clients, max_rows: usize, width: usize) -> Vec<String> {
    let response = match clients {
        Ok(response) => response,
        Err(error) => {
            return vec![line(
                &[span(DIM, format!("cannot list the clients: {error}"))],
                width,
            )];
        }
    };
    let mut rows = vec![(TITLE.to_string(), COLUMNS.map(String::from))];
    rows.extend(response.clients.iter().take(max_rows).map(cells));
    let name_width = rows.iter().map(|(name, _)| length(name)).max().unwrap_or(0);
    let mut texts: Vec<String> = rows
        .iter()
        .map(|(name, _)| format!("{name:name_width$}"))
        .collect();
    for column in 0..COLUMNS.len() {
        let cell_width = 2 + rows
            .iter()
            .map(|(_, cells)| cells[column].len())
            .max()
            .unwrap_or(0);
        if length(&texts[0]) + cell_width > width {
            break;
        }
        for (text, (_, cells)) in texts.iter_mut().zip(&rows) {
            *text += &format!("{:>cell_width$}", cells[column]);
        }
    }
    let styles = std::iter::once(DIM).chain(std::iter::repeat(""));
    let mut lines: Vec<_> = styles
        .zip(texts)
        .map(|(style, text)| line(&[span(style, text)], width))
        .collect();
    if !response.missing_members.is_empty() {
        let note = format!(
            "the clients of {} are missing",
            response.missing_members.join(", ")
        );
        lines.push(line(&[span(YELLOW, note)], width));
    }
    lines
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
            })
        };
        json!({"clients": Vec::from_iter(self.clients.iter().map(row)), "missing_members": self.missing_members})
    }
}
