//! Key-value pairs, and the responses of the KV service.

use bytes::Bytes;
use pontoon_proto::pb::etcdserverpb::response_op::Response;
use pontoon_proto::pb::etcdserverpb::{
    CompactionResponse, DeleteRangeResponse, PutResponse, RangeResponse, ResponseOp, TxnResponse,
};
use pontoon_proto::pb::mvccpb::KeyValue;
use prost::Message;
use serde_json::{Value, json};

use super::{Fields, Printable, base64, json_object_omitempty, json_response, only_header};

/// How the `simple` format prints key-value pairs.
#[derive(Debug, Clone, Copy, Default)]
pub struct Style {
    pub values_only: bool,
    /// Prints bytes as `\x..`.
    pub hex: bool,
}

fn add_line(out: &mut Vec<u8>, bytes: &Bytes, style: Style) {
    if style.hex {
        bytes
            .iter()
            .for_each(|byte| out.extend(format!("\\x{byte:02x}").into_bytes()))
    } else {
        out.extend_from_slice(bytes)
    }
    out.push(b'\n');
}

/// Prints the key and the value on separate lines.
pub fn pair_lines(kvs: &[KeyValue], style: Style) -> Vec<u8> {
    let mut out = Vec::new();
    for kv in kvs {
        if !style.values_only {
            add_line(&mut out, &kv.key, style);
        }
        add_line(&mut out, &kv.value, style);
    }
    out
}

pub fn put_lines(response: &PutResponse, style: Style) -> Vec<u8> {
    let previous = pair_lines(response.prev_kv.as_slice(), style);
    [b"OK\n".to_vec(), previous].concat()
}

pub fn delete_lines(response: &DeleteRangeResponse, style: Style) -> Vec<u8> {
    let previous = pair_lines(&response.prev_kvs, style);
    [format!("{}\n", response.deleted).into_bytes(), previous].concat()
}

pub fn txn_lines(response: &TxnResponse, style: Style) -> Vec<u8> {
    let branch = if response.succeeded {
        "SUCCESS\n"
    } else {
        "FAILURE\n"
    };
    let mut out = branch.as_bytes().to_vec();
    for op in &response.responses {
        out.push(b'\n');
        out.extend(match &op.response {
            Some(Response::ResponsePut(put)) => put_lines(put, style),
            Some(Response::ResponseRange(range)) => pair_lines(&range.kvs, style),
            Some(Response::ResponseDeleteRange(delete)) => delete_lines(delete, style),
            Some(Response::ResponseTxn(txn)) => txn_lines(txn, style),
            None => Vec::new(),
        });
    }
    out
}

pub(crate) fn json_kv(kv: &KeyValue) -> Value {
    json_object_omitempty(vec![
        ("key", base64(&kv.key)),
        ("create_revision", json!(kv.create_revision)),
        ("mod_revision", json!(kv.mod_revision)),
        ("version", json!(kv.version)),
        ("value", base64(&kv.value)),
        ("lease", json!(kv.lease)),
    ])
}

pub(crate) fn kv_fields(fields: Fields, prefix: &str, kv: &KeyValue) -> Fields {
    let name = |name: &str| format!("{prefix}{name}");
    fields
        .text(&name("Key"), &kv.key)
        .value(&name("CreateRevision"), kv.create_revision)
        .value(&name("ModRevision"), kv.mod_revision)
        .value(&name("Version"), kv.version)
        .text(&name("Value"), &kv.value)
        .value(&name("Lease"), kv.lease)
}

fn add_range(fields: Fields, response: &RangeResponse) -> Fields {
    fields
        .header(response.header.as_ref())
        .each(&response.kvs, |fields, kv| kv_fields(fields, "", kv))
        .value("More", response.more)
        .value("Count", response.count)
}

fn add_put(fields: Fields, response: &PutResponse) -> Fields {
    let fields = fields.header(response.header.as_ref());
    fields.each(response.prev_kv.as_slice(), |fields, kv| {
        kv_fields(fields, "Prev", kv)
    })
}

fn add_delete(fields: Fields, response: &DeleteRangeResponse) -> Fields {
    fields
        .header(response.header.as_ref())
        .value("Deleted", response.deleted)
        .each(&response.prev_kvs, |fields, kv| kv_fields(fields, "Prev", kv))
}

fn add_txn(fields: Fields, response: &TxnResponse) -> Fields {
    let fields = fields
        .header(response.header.as_ref())
        .value("Succeeded", response.succeeded);
    fields.each(&response.responses, |fields, op| match &op.response {
        Some(Response::ResponseRange(range)) => add_range(fields, range),
        Some(Response::ResponsePut(put)) => add_put(fields, put),
        Some(Response::ResponseDeleteRange(delete)) => add_delete(fields, delete),
        Some(Response::ResponseTxn(txn)) => add_txn(fields, txn),
        None => fields,
    })
}

/// The variant names match Go's generated code.
fn json_op(op: &ResponseOp) -> Value {
    let response = match &op.response {
        Some(Response::ResponseRange(range)) => json!({"response_range": range.json()}),
        Some(Response::ResponsePut(put)) => json!({"response_put": put.json()}),
        Some(Response::ResponseDeleteRange(delete)) => json!({"response_delete_range": delete.json()}),
        Some(Response::ResponseTxn(txn)) => json!({"response_txn": txn.json()}),
        None => Value::Null,
    };
    json!({"Response": response})
}

impl Printable for RangeResponse {
    fn json(&self) -> Value {
        let fields = vec![
            ("kvs", self.kvs.iter().map(json_kv).collect()),
            ("more", json!(self.more)),
            ("count", json!(self.count)),
        ];
        json_response(self.header, fields)
    }

    fn fields(&self) -> Option<Fields> {
        Some(add_range(Fields::default(), self))
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}

impl Printable for PutResponse {
    fn json(&self) -> Value {
        let fields = vec![("prev_kv", self.prev_kv.as_ref().map_or(Value::Null, json_kv))];
        json_response(self.header, fields)
    }

    fn fields(&self) -> Option<Fields> {
        Some(add_put(Fields::default(), self))
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}

impl Printable for DeleteRangeResponse {
    fn json(&self) -> Value {
        let fields = vec![
            ("deleted", json!(self.deleted)),
            ("prev_kvs", self.prev_kvs.iter().map(json_kv).collect()),
        ];
        json_response(self.header, fields)
    }

    fn fields(&self) -> Option<Fields> {
        Some(add_delete(Fields::default(), self))
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}

impl Printable for TxnResponse {
    fn json(&self) -> Value {
        let fields = vec![
            ("succeeded", json!(self.succeeded)),
            ("responses", self.responses.iter().map(json_op).collect()),
        ];
        json_response(self.header, fields)
    }

    fn fields(&self) -> Option<Fields> {
        Some(add_txn(Fields::default(), self))
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}

only_header!(CompactionResponse);

#[cfg(test)]
mod tests {
    use pontoon_proto::pb::etcdserverpb::ResponseHeader;

    use super::*;

    fn kv() -> KeyValue {
        KeyValue {
            key: Bytes::from_static(b"k"),
            value: Bytes::from_static(b"v"),
            create_revision: 2,
            mod_revision: 3,
            version: 2,
            lease: 0,
        }
    }

    fn range() -> RangeResponse {
        let header = ResponseHeader {
            cluster_id: 1,
            member_id: 2,
            revision: 3,
            raft_term: 4,
            leader_id: 5,
        };
        RangeResponse {
            header: Some(header),
            kvs: vec![kv()],
            more: false,
            count: 1,
        }
    }

    #[test]
    fn json_output_matches_etcdctl() {
        assert_eq!(
            range().json().to_string(),
            r#"{"header":{"cluster_id":1,"member_id":2,"revision":3,"raft_term":4},"kvs":[{"key":"aw==","create_revision":2,"mod_revision":3,"version":2,"value":"dg=="}],"count":1}"#
        );
    }

    #[test]
    fn fields_output_matches_etcdctl() {
        let fields = range().fields().map(|fields| fields.0).unwrap_or_default();
        let (head, rest) = fields.split_once("\"Key\"").unwrap();
        assert_eq!(
            head,
            "\"ClusterID\" : 1\n\"MemberID\" : 2\n\"Revision\" : 3\n\"RaftTerm\" : 4\n"
        );
        assert_eq!(
            rest,
            " : \"k\"\n\"CreateRevision\" : 2\n\"ModRevision\" : 3\n\"Version\" : 2\n\
             \"Value\" : \"v\"\n\"Lease\" : 0\n\
             \"More\" : false\n\"Count\" : 1\n"
        );
    }

    #[test]
    fn simple_output_prints_keys_and_values_on_separate_lines() {
        let style = Style::default();
        assert_eq!(pair_lines(&[kv()], style), b"k\nv\n");
        let values_only = Style {
            values_only: true,
            ..style
        };
        assert_eq!(pair_lines(&[kv()], values_only), b"v\n");
        assert_eq!(
            pair_lines(&[kv()], Style { hex: true, ..style }),
            b"\\x6b\n\\x76\n"
        );
        let deleted = DeleteRangeResponse {
            deleted: 3,
            ..Default::default()
        };
        assert_eq!(delete_lines(&deleted, style), b"3\n");
    }
}
