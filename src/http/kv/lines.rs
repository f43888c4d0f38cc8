//! The text format of lists, watches and history: one line for each key or change, with tabs between fields.

use std::fmt::Write;

use jiff::Timestamp;
use pontoon_proto::message;
use pontoon_proto::pb::etcdserverpb::WatchResponse;
use pontoon_proto::pb::mvccpb::event::EventType;
use pontoon_proto::pb::mvccpb::{Event, KeyValue};
use pontoon_proto::pb::pontoon::client::stamp::Cause;
use pontoon_proto::pb::pontoon::client::{Change, Stamp};
use tonic::Status;

/// Appends the line of a list, which is also the end of the line of an event or a change.
pub(super) fn write_pair(kv: &KeyValue, keys_only: bool, lines: &mut String) {
    escape(&kv.key, lines);
    if !keys_only {
        lines.push('\t');
        escape(&kv.value, lines);
    }
    lines.push('\n');
}

/// The lines for one watch response: one for each event, or one with the error that ended the watch.
pub(super) fn watch_lines(response: Result<WatchResponse, Status>, keys_only: bool) -> String {
    let mut lines = String::new();
    match response {
        Ok(response) if response.canceled => {
            let _ = writeln!(
                lines,
                "{}\tERROR\t{}",
                response.compact_revision,
                cancel_status(&response).message()
            );
        }
        Ok(response) => response
            .events
            .iter()
            .for_each(|event| write_event(event, keys_only, &mut lines)),
        Err(status) => {
            let _ = writeln!(lines, "0\tERROR\t{}", status.message());
        }
    }
    lines
}

fn write_event(event: &Event, keys_only: bool, lines: &mut String) {
    let Some(kv) = &event.kv else { return };
    let is_put = event.r#type() == EventType::Put;
    let kind = if is_put { "PUT" } else { "DELETE" };
    let _ = write!(lines, "{}\t{kind}\t", kv.mod_revision);
    write_pair(kv, keys_only || !is_put, lines);
}

/// One line for each change: revision, time, user, client, kind, key and, for a put, the value.
pub(super) fn history_lines(changes: &[Change], keys_only: bool) -> String {
    let mut lines = String::new();
    let unknown = Stamp::default();
    for change in changes {
        let Some(kv) = &change.kv else { continue };
        let stamp = change.stamp.as_ref().unwrap_or(&unknown);
        let time = format_time(stamp.time_ms);
        let _ = write!(lines, "{}\t{}\t", kv.mod_revision, time.as_deref().unwrap_or("-"));
        for name in [&stamp.user, &stamp.origin()] {
            match name.as_str() {
                "" => lines.push('-'),
                // A user who is named `-` must not look anonymous.
                "-" => lines.push_str("\\x2d"),
                name => escape(name.as_bytes(), &mut lines),
            }
            lines.push('\t');
        }
        lines.push_str(match stamp.cause() {
            _ if !change.deleted => "PUT\t",
            Cause::Request => "DELETE\t",
            Cause::LeaseRevoked => "LEASE_REVOKED\t",
            Cause::LeaseExpired => "LEASE_EXPIRED\t",
        });
        write_pair(kv, keys_only || change.deleted, &mut lines);
    }
    lines
}

/// Formats a recorded time as RFC 3339 in UTC, or returns `None` if there is none. The milliseconds are
/// always included, so that passing the time to `at=` does not read the state before the change.
pub(super) fn format_time(time_ms: i64) -> Option<String> {
    let time = Timestamp::from_millisecond(time_ms).ok()?;
    (time_ms != 0).then(|| format!("{time:.3}"))
}

/// Appends bytes as escaped text that contains no control characters, so that it is safe on a terminal.
fn escape(bytes: &[u8], line: &mut String) {
    let in_hexadecimal = |bytes: &[u8], line: &mut String| {
        for byte in bytes {
            let digit = |half: u8| char::from(b"0123456789abcdef"[usize::from(half)]);
            line.push_str("\\x");
            line.push(digit(byte >> 4));
            line.push(digit(byte & 15));
        }
    };
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '\\' => line.push_str("\\\\"),
                '\t' => line.push_str("\\t"),
                '\n' => line.push_str("\\n"),
                '\r' => line.push_str("\\r"),
                _ if character.is_control() => {
                    in_hexadecimal(character.encode_utf8(&mut [0; 4]).as_bytes(), line);
                }
                _ => line.push(character),
            }
        }
        in_hexadecimal(chunk.invalid(), line);
    }
}

/// The status of a watch that the server cancelled.
pub(super) fn cancel_status(response: &WatchResponse) -> Status {
    match response.compact_revision {
        0 => Status::invalid_argument(response.cancel_reason.clone()),
        compacted => message::history_compacted(compacted),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn escaping_keeps_value_on_one_line() {
        let mut line = String::new();
        escape(b"a\tb\nc\\d\xff\xc3\xa4\r\0\x1b\x7f\xc2\x9b", &mut line);
        assert_eq!(line, "a\\tb\\nc\\\\d\\xffä\\r\\x00\\x1b\\x7f\\xc2\\x9b");
    }

    #[test]
    fn history_lines_show_a_dash_for_unknown_fields() {
        let change = |stamp| Change {
            kv: Some(KeyValue {
                key: Bytes::from_static(b"k"),
                mod_revision: 7,
                ..KeyValue::default()
            }),
            deleted: true,
            stamp,
            ..Change::default()
        };
        let stamp = Stamp {
            time_ms: 1000,
            user: "-".to_string(),
            client: "a\tb".to_string(),
            cause: Cause::LeaseExpired.into(),
            ..Stamp::default()
        };
        assert_eq!(
            history_lines(&[change(None), change(Some(stamp))], false),
            "7\t-\t-\t-\tDELETE\tk\n7\t1970-01-01T00:00:01.000Z\t\\x2d\ta\\tb\tLEASE_EXPIRED\tk\n"
        );
    }

    #[test]
    fn event_lines_begin_with_the_revision() {
        let event = |kind: EventType, value: &'static str| Event {
            r#type: kind.into(),
            kv: Some(KeyValue {
                key: Bytes::from_static(b"a b"),
                value: Bytes::from_static(value.as_bytes()),
                mod_revision: 7,
                ..KeyValue::default()
            }),
            prev_kv: None,
        };
        let response = WatchResponse {
            events: vec![event(EventType::Put, "x\ny"), event(EventType::Delete, "")],
            ..WatchResponse::default()
        };
        assert_eq!(
            watch_lines(Ok(response.clone()), false),
            "7\tPUT\ta b\tx\\ny\n7\tDELETE\ta b\n"
        );
        assert_eq!(watch_lines(Ok(response), true), "7\tPUT\ta b\n7\tDELETE\ta b\n");
        let lost = Err(Status::unavailable("etcdserver: no leader"));
        assert_eq!(watch_lines(lost, false), "0\tERROR\tetcdserver: no leader\n");
        let gone = WatchResponse {
            canceled: true,
            compact_revision: 9,
            ..WatchResponse::default()
        };
        assert_eq!(
            watch_lines(Ok(gone), false),
            "9\tERROR\thistory before revision 9 is compacted\n"
        );
    }
}
