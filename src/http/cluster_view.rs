//! The state of the cluster as this member sees it, for the web page and for `pontoon events`.
//!
//! ```text
//! GET /ui/charts    [{"at":…,"rate":…,"p50":…,"p99":…,"memory":…,"keys":…,"bytes":…},…]
//! GET /ui/state     {"now":…,"members":[{"id":"…","name":"node1","here":true,"figures":{…}},…],
//!                    "leadership":{"failovers":[…],"headline":"node2 crashed; …"}}
//! GET /ui/journal   {"<member>":[{"seq":1,"at":…,"kind":"started",…},…],…}
//! GET /ui/events    the last two as server-sent events, for as long as the client stays connected:
//!
//! event: hello      data: {"member":"…","cluster":"…","auth":false,"user":null,"control":null,"compose":false}
//! event: members    data: as /ui/state, four times a second
//! event: journal    data: as /ui/journal, new records only
//! ```
//!
//! These endpoints need neither a leader nor authentication. They expose no values, and expose keys only
//! while authentication is disabled and the [host is known](super::access), so they are as public as the
//! metrics. The number of clients is limited, and a slow client gets fewer updates.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::stream;
use http::{Response, StatusCode, header};
use pontoon_proto::status::cluster::ClusterSnapshot;
use pontoon_proto::status::health::assess;
use pontoon_proto::status::member::MemberStatus;
use serde_json::json;
use tonic::body::Body;

use super::access::Grant;
use super::credentials::CertificateUser;
use super::query::Query;
use super::response::{JSON, json_response, new_response, set_header, streamed_body, text_response};
use crate::config::HttpOptions;
use crate::server::cluster_monitor::{POLL_INTERVAL, Subscription};
use crate::server::{Server, activity};

const TOO_MANY_SUBSCRIBERS: &str =
    "Too many pages are connected to this member: close one, or use another member.\n";
/// The number of records per member that a new client receives, unless it requests all of them.
const INITIAL_RECORDS: usize = 400;

/// The paths that this module serves.
pub const PATHS: [&str; 4] = ["/ui/state", "/ui/journal", "/ui/events", "/ui/charts"];

/// Responds to a request for one of these paths.
pub(super) async fn respond(
    server: &Server,
    options: &HttpOptions,
    path: &str,
    query: &Query,
    grant: Grant,
    user: Option<CertificateUser>,
) -> Response<Body> {
    let Some(mut subscription) = server.cluster_monitor().subscribe() else {
        return text_response(StatusCode::SERVICE_UNAVAILABLE, TOO_MANY_SUBSCRIBERS);
    };
    if path == "/ui/charts" {
        return match query.get("after").map_or(Ok(0), str::parse) {
            Ok(after) => json_response(StatusCode::OK, json!(activity::chart(server, after).await)),
            Err(_) => text_response(
                StatusCode::BAD_REQUEST,
                "after must be milliseconds since the Unix epoch\n",
            ),
        };
    }
    server.cluster_monitor().poll_all().await;
    match path {
        "/ui/state" => json_response(StatusCode::OK, json!(snapshot(server, grant))),
        "/ui/journal" => json_text(journal_json(&subscription.new_events(), usize::MAX)),
        _ => {
            let recent = if query.is_set("all") {
                usize::MAX
            } else {
                INITIAL_RECORDS
            };
            events(EventStream {
                server: server.clone(),
                control: options.control.clone(),
                is_compose: options.is_compose,
                grant,
                user: user.map(|user| user.0.0),
                subscription,
                recent,
                is_started: false,
            })
        }
    }
}

/// Without keys, the state is still of use to `pontoon top` and `doctor`, which must work under any host.
fn snapshot(server: &Server, grant: Grant) -> ClusterSnapshot {
    let mut snapshot = server.cluster_monitor().snapshot();
    if grant == Grant::NoAnonymousKeys {
        hide_keys(&mut snapshot);
    }
    snapshot
}

fn hide_keys(snapshot: &mut ClusterSnapshot) {
    for status in snapshot
        .members
        .iter_mut()
        .filter_map(|member| member.status.as_mut())
    {
        status.edit(MemberStatus::hide_keys);
    }
    // The findings quote the statuses.
    snapshot.health = assess(&snapshot.members);
}

fn json_text(text: String) -> Response<Body> {
    let mut response = text_response(StatusCode::OK, text);
    set_header(response.headers_mut(), header::CONTENT_TYPE, JSON);
    response
}

/// Formats the records as a JSON object keyed by member id. The records are already JSON.
fn journal_json(records_by_member: &BTreeMap<u64, Vec<Bytes>>, max: usize) -> String {
    let members = records_by_member.iter().map(|(id, records)| {
        let records = &records[records.len().saturating_sub(max)..];
        let records: Vec<_> = records
            .iter()
            .map(|record| String::from_utf8_lossy(record))
            .collect();
        format!("\"{id:x}\":[{}]", records.join(","))
    });
    format!("{{{}}}", members.collect::<Vec<_>>().join(","))
}

/// One server-sent event. `data` is JSON, so it contains no line breaks.
fn sse_message(kind: &str, data: &str) -> String {
    format!("event: {kind}\ndata: {data}\n\n")
}

struct EventStream {
    server: Server,
    /// The control API of `pontoon cluster`, if it started this member.
    control: Option<String>,
    is_compose: bool,
    grant: Grant,
    /// The user of the browser's certificate.
    user: Option<String>,
    subscription: Subscription,
    /// The number of records per member to send initially.
    recent: usize,
    is_started: bool,
}

impl EventStream {
    /// The next messages, or None if the member stops.
    async fn next(&mut self) -> Option<String> {
        let mut text = String::new();
        if self.is_started {
            tokio::select! {
                () = tokio::time::sleep(POLL_INTERVAL) => {}
                () = self.server.cluster_monitor().closed() => return None,
            }
        } else {
            text += &sse_message("hello", &self.hello().to_string());
        }
        text += &sse_message("members", &json!(snapshot(&self.server, self.grant)).to_string());
        let records_by_member = self.subscription.new_events();
        if !records_by_member.is_empty() {
            let max = if self.is_started { usize::MAX } else { self.recent };
            text += &sse_message("journal", &journal_json(&records_by_member, max));
        }
        self.is_started = true;
        Some(text)
    }

    fn hello(&self) -> serde_json::Value {
        json!({
            "member": format!("{:x}", self.server.member_id()),
            "cluster": format!("{:x}", self.server.cluster_id()),
            "version": env!("CARGO_PKG_VERSION"),
            "control": self.control,
            "compose": self.is_compose,
            "auth": self.server.reader().auth().enabled(),
            "user": self.user,
            "election_ms": self.server.replica().timing().election.as_millis() as u64,
        })
    }
}

fn events(stream_state: EventStream) -> Response<Body> {
    let messages = stream::unfold(stream_state, |mut stream_state| async move {
        let text = stream_state.next().await?;
        Some((Ok::<_, tonic::Status>(text.into_bytes()), stream_state))
    });
    let mut response = new_response(StatusCode::OK, "text/event-stream", streamed_body(messages));
    set_header(response.headers_mut(), header::CACHE_CONTROL, "no-store");
    set_header(response.headers_mut(), header::X_CONTENT_TYPE_OPTIONS, "nosniff");
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_are_grouped_by_member_and_the_newest_are_kept() {
        let records = vec![
            Bytes::from_static(b"{\"seq\":1}"),
            Bytes::from_static(b"{\"seq\":2}"),
        ];
        let records_by_member = BTreeMap::from([(0xa1, records), (0xb2, vec![])]);
        let parsed =
            |max| serde_json::from_str::<serde_json::Value>(&journal_json(&records_by_member, max)).unwrap();
        assert_eq!(parsed(9), json!({"a1": [{"seq": 1}, {"seq": 2}], "b2": []}));
        assert_eq!(parsed(1), json!({"a1": [{"seq": 2}], "b2": []}));
    }

    #[test]
    fn keys_are_hidden_in_statuses_and_findings() {
        let status = json!({"damaged": "secret", "tail": [{"i": 1, "t": 1, "what": "put", "key": "secret"}]});
        let state = json!({"members": [{"age_ms": 0, "figures": status}]});
        let mut snapshot: ClusterSnapshot = serde_json::from_value(state).unwrap();
        snapshot.health = assess(&snapshot.members);
        assert_eq!(json!(snapshot).to_string().matches("secret").count(), 3);
        hide_keys(&mut snapshot);
        let shown = json!(snapshot).to_string();
        assert!(
            !shown.contains("secret") && shown.contains(r#""damage""#),
            "{shown}"
        );
    }

    #[test]
    fn sse_message_is_formatted_as_one_event() {
        assert_eq!(sse_message("hello", "{}"), "event: hello\ndata: {}\n\n");
    }
}
