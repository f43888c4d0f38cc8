//! Events of a watch.

use pontoon_proto::pb::etcdserverpb::WatchResponse;
use pontoon_proto::pb::mvccpb::Event;
use pontoon_proto::pb::mvccpb::event::EventType;
use prost::Message;
use serde_json::{Value, json};

use super::kv::{json_kv, kv_fields};
use super::{Fields, Printable, Style, json_header, json_object_omitempty, pair_lines};

pub fn type_name(event: &Event) -> &'static str {
    match event.r#type() {
        EventType::Put => "PUT",
        EventType::Delete => "DELETE",
    }
}

/// The event's type, the previous key-value pair if there is one, and the current key-value pair.
pub fn event_lines(event: &Event, style: Style) -> Vec<u8> {
    let kind = format!("{}\n", type_name(event)).into_bytes();
    let previous = pair_lines(event.prev_kv.as_slice(), style);
    [kind, previous, pair_lines(event.kv.as_slice(), style)].concat()
}

fn json_event(event: &Event) -> Value {
    let pair = |kv: &Option<_>| kv.as_ref().map_or(Value::Null, json_kv);
    json_object_omitempty(vec![
        ("type", json!(event.r#type)),
        ("kv", pair(&event.kv)),
        ("prev_kv", pair(&event.prev_kv)),
    ])
}

fn add_event(fields: Fields, event: &Event) -> Fields {
    fields
        .value("Type", type_name(event))
        .each(event.prev_kv.as_slice(), |fields, kv| {
            kv_fields(fields, "Prev", kv)
        })
        .each(event.kv.as_slice(), |fields, kv| kv_fields(fields, "", kv))
}

impl Printable for WatchResponse {
    fn json(&self) -> Value {
        json!({
            "Header": json_header(self.header.as_ref()),
            "Events": self.events.iter().map(json_event).collect::<Value>(),
            "CompactRevision": self.compact_revision,
            "Canceled": self.canceled,
            "Created": self.created,
        })
    }

    fn fields(&self) -> Option<Fields> {
        Some(Fields::with_header(self.header.as_ref()).each(&self.events, add_event))
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}
