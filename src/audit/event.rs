//! One line of the audit log. Its field names are stable, and documented in `docs/operating/audit.md`.

use std::fmt::Write;

use jiff::Timestamp;
use pontoon_proto::error::Error;
use serde_json::{Map, Value, json};

/// Longer names and keys are truncated.
const MAX_TEXT_BYTES: usize = 1024;

#[derive(Debug, Clone)]
pub struct Event {
    pub time: Timestamp,
    pub client: Client,
    /// False for the name in a failed login, if no user has it.
    pub is_known_user: bool,
    /// A gRPC method, such as `Auth.UserAdd`.
    pub action: String,
    pub object: Object,
    pub outcome: Outcome,
    /// Whether it changes the cluster or copies all data, as opposed to reading keys or being refused.
    pub is_change: bool,
    /// The number of events that this one stands for.
    pub count: u64,
}

/// All fields are empty for the cluster's own actions.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Client {
    pub user: String,
    pub address: String,
    /// The common name in its certificate.
    pub certificate: String,
}

impl Event {
    /// A change that no client has requested.
    pub fn of_cluster(action: &str, object: Object, outcome: Outcome) -> Event {
        Event {
            time: Timestamp::now(),
            client: Client::default(),
            is_known_user: true,
            action: action.to_string(),
            object,
            outcome,
            is_change: true,
            count: 1,
        }
    }

    /// An estimate of its memory.
    pub(super) fn bytes(&self) -> usize {
        let Client {
            user,
            address,
            certificate,
        } = &self.client;
        let fields = self.object.0.iter().map(|(_, text)| 48 + text.len());
        size_of::<Event>() + 64 + user.len() + address.len() + certificate.len() + fields.sum::<usize>()
    }

    /// The first four fields are those of every JSON line of the log.
    pub(super) fn write_line(&self, member: &str, out: &mut Vec<u8>) {
        let fields = self.object.0.iter();
        let object =
            Map::from_iter(fields.map(|(name, text)| (name.to_string(), Value::from(text.as_str()))));
        let (outcome, error) = self.outcome.describe();
        let line = json!({
            "level": if self.outcome == Outcome::Ok { "info" } else { "warn" },
            "ts": format!("{:.6}", self.time),
            "caller": "audit",
            "msg": "audit",
            "member": member,
            "user": self.client.user,
            "address": self.client.address,
            "certificate": self.client.certificate,
            "action": self.action,
            "object": object,
            "outcome": outcome,
            "error": error.map_or("", Error::text),
            "count": self.count,
        });
        serde_json::to_writer(&mut *out, &line).expect("writing to memory succeeds");
        out.push(b'\n');
    }
}

/// The names of what an action applies to, such as a user and a role.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Object(Vec<(&'static str, String)>);

impl Object {
    pub fn of(name: &'static str, value: impl AsRef<[u8]>) -> Object {
        Object::default().with(name, value)
    }

    /// Adds a field, unless it is empty.
    pub fn with(mut self, name: &'static str, value: impl AsRef<[u8]>) -> Object {
        if !value.as_ref().is_empty() {
            self.0.push((name, excerpt(value.as_ref())));
        }
        self
    }

    pub fn with_range(self, key: &[u8], range_end: &[u8]) -> Object {
        self.with("key", key).with("range_end", range_end)
    }

    pub(super) fn keep_only(&mut self, field: &str) {
        self.0.retain(|(name, _)| *name == field);
    }

    pub fn of_member(id: u64) -> Object {
        Object::of("member_id", format!("{id:x}"))
    }
}

/// Bytes that are not UTF-8 become `\xff`.
pub(super) fn excerpt(bytes: &[u8]) -> String {
    let (shown, rest) = bytes.split_at(bytes.len().min(MAX_TEXT_BYTES));
    let mut text = String::new();
    for chunk in shown.utf8_chunks() {
        // Writing to a `String` cannot fail.
        let _ = write!(text, "{}{}", chunk.valid(), chunk.invalid().escape_ascii());
    }
    text + if rest.is_empty() { "" } else { "..." }
}

/// Only the fixed texts of [`Error`] are logged, because other messages may quote the request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Ok,
    /// The credentials or the permissions did not suffice.
    Denied(Error),
    /// The action had no effect.
    Failed(Option<Error>),
    /// The action may have taken effect.
    Unknown(Option<Error>),
    /// The events could not be written.
    Lost,
}

impl Outcome {
    pub fn of<T>(result: &Result<T, Error>) -> Outcome {
        result
            .as_ref()
            .map_or_else(|error| Outcome::from(*error), |_| Outcome::Ok)
    }

    pub(super) fn describe(self) -> (&'static str, Option<Error>) {
        match self {
            Outcome::Ok => ("ok", None),
            Outcome::Denied(error) => ("denied", Some(error)),
            Outcome::Failed(error) => ("failed", error),
            Outcome::Unknown(error) => ("unknown", error),
            Outcome::Lost => ("lost", None),
        }
    }
}

impl From<Error> for Outcome {
    fn from(error: Error) -> Outcome {
        match error {
            Error::PermissionDenied
            | Error::UserEmpty
            | Error::InvalidAuthToken
            | Error::AuthOldRevision
            | Error::AuthFailed
            | Error::LoginProofExpired
            | Error::LoginProofUsed => Outcome::Denied(error),
            // A write is applied before its response turns out to be too large.
            Error::Stopped | Error::ResponseTooLarge => Outcome::Unknown(Some(error)),
            _ if error.outcome_unknown() => Outcome::Unknown(Some(error)),
            _ => Outcome::Failed(Some(error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn untrusted_text_stays_within_its_field() {
        let object = Object::of("user", "a\"}\n").with_range(b"caf\xc3\xa9\xff", &[b'k'; 2000]);
        let mut line = Vec::new();
        Event::of_cluster("KV.Range", object, Outcome::Ok).write_line("n1", &mut line);
        assert_eq!(line.iter().position(|byte| *byte == b'\n'), Some(line.len() - 1));
        let expected = json!({"user": "a\"}\n", "key": "café\\xff", "range_end": "k".repeat(1024) + "..."});
        assert_eq!(
            serde_json::from_slice::<Value>(&line).unwrap()["object"],
            expected
        );
    }
}
