//! The text format of lists and watches: one line for each key or event, with fields separated by tabs.

use std::fmt::Write;

use pontoon_proto::pb::etcdserverpb::WatchResponse;
use pontoon_proto::pb::mvccpb::event::EventType;
use pontoon_proto::pb::mvccpb::{Event, KeyValue};
use tonic::Status;

/// The target size of a piece of text, in bytes. The last line may exceed it.
pub(super) const PIECE_BYTES: usize = 64 << 10;

/// The lines of a list, in pieces.
pub(super) fn list_lines(kvs: Vec<KeyValue>, keys_only: bool) -> impl Iterator<Item = String> {
    let mut kvs = kvs.into_iter();
    std::iter::from_fn(move || {
        let mut lines = String::new();
        while lines.len() < PIECE_BYTES
            && let Some(kv) = kvs.next()
        {
            escape(&kv.key, &mut lines);
            if !keys_only {
                lines.push('\t');
                escape(&kv.value, &mut lines);
            }
            lines.push('\n');
        }
        (!lines.is_empty()).then_some(lines)
    })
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
    let Some(KeyValue {
        key,
        value,
        mod_revision,
        ..
    }) = &event.kv
    else {
        return;
    };
    let is_put = event.r#type() == EventType::Put;
    let _ = write!(
        lines,
        "{mod_revision}\t{}\t",
        if is_put { "PUT" } else { "DELETE" }
    );
    escape(key, lines);
    if is_put && !keys_only {
        lines.push('\t');
        escape(value, lines);
    }
    lines.push('\n');
}

/// Appends bytes as escaped text that contains no tabs or line breaks.
fn escape(bytes: &[u8], line: &mut String) {
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '\\' => line.push_str("\\\\"),
                '\t' => line.push_str("\\t"),
                '\n' => line.push_str("\\n"),
                '\r' => line.push_str("\\r"),
                character => line.push(character),
            }
        }
        for byte in chunk.invalid() {
            let digit = |half: u8| char::from(b"0123456789abcdef"[usize::from(half)]);
            line.push_str("\\x");
            line.push(digit(byte >> 4));
            line.push(digit(byte & 15));
        }
    }
}

/// The status of a watch that the server cancelled.
pub(super) fn cancel_status(response: &WatchResponse) -> Status {
    match response.compact_revision {
        0 => Status::invalid_argument(response.cancel_reason.clone()),
        compacted => Status::out_of_range(format!("history before revision {compacted} is compacted")),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn escaping_keeps_value_on_one_line() {
        let mut line = String::new();
        escape(b"a\tb\nc\\d\xff\xc3\xa4\r\0", &mut line);
        assert_eq!(line, "a\\tb\\nc\\\\d\\xffä\\r\0");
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
