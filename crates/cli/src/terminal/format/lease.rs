//! Responses of the Lease service. etcdctl's JSON puts the header's fields next to the others.

use pontoon_proto::pb::etcdserverpb::{
    LeaseGrantResponse, LeaseKeepAliveResponse, LeaseLeasesResponse, LeaseRevokeResponse,
    LeaseTimeToLiveResponse, ResponseHeader,
};
use prost::Message;
use serde_json::{Value, json};

use super::{Fields, Printable, base64, header_values, json_object, only_header};

/// Omits empty header fields, but keeps all of the response's own fields.
fn flat(header: Option<&ResponseHeader>, fields: Vec<(&'static str, Value)>) -> Value {
    let header = header.map(header_values).unwrap_or_default();
    let header = header.into_iter().filter(|(_, value)| *value != json!(0));
    json_object(header.chain(fields))
}

impl Printable for LeaseGrantResponse {
    fn json(&self) -> Value {
        let fields = vec![
            ("ID", json!(self.id)),
            ("TTL", json!(self.ttl)),
            ("Error", json!(self.error)),
        ];
        flat(self.header.as_ref(), fields)
    }

    fn fields(&self) -> Option<Fields> {
        let fields = Fields::with_header(self.header.as_ref());
        Some(fields.value("ID", self.id).value("TTL", self.ttl))
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}

impl Printable for LeaseKeepAliveResponse {
    fn json(&self) -> Value {
        let fields = vec![("ID", json!(self.id)), ("TTL", json!(self.ttl))];
        flat(self.header.as_ref(), fields)
    }

    fn fields(&self) -> Option<Fields> {
        let fields = Fields::with_header(self.header.as_ref());
        Some(fields.value("ID", self.id).value("TTL", self.ttl))
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}

impl Printable for LeaseTimeToLiveResponse {
    fn json(&self) -> Value {
        let keys = if self.keys.is_empty() {
            Value::Null
        } else {
            self.keys.iter().map(|key| base64(key)).collect()
        };
        let fields = vec![
            ("id", json!(self.id)),
            ("ttl", json!(self.ttl)),
            ("granted-ttl", json!(self.granted_ttl)),
            ("keys", keys),
        ];
        flat(self.header.as_ref(), fields)
    }

    fn fields(&self) -> Option<Fields> {
        let fields = Fields::with_header(self.header.as_ref())
            .value("ID", self.id)
            .value("TTL", self.ttl)
            .value("GrantedTTL", self.granted_ttl);
        Some(fields.each(&self.keys, |fields, key| fields.text("Key", key)))
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}

impl Printable for LeaseLeasesResponse {
    fn json(&self) -> Value {
        let leases = self.leases.iter().map(|lease| json!({"id": lease.id}));
        flat(self.header.as_ref(), vec![("leases", leases.collect())])
    }

    fn fields(&self) -> Option<Fields> {
        let fields = Fields::with_header(self.header.as_ref());
        Some(fields.each(&self.leases, |fields, lease| fields.value("ID", lease.id)))
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}

only_header!(LeaseRevokeResponse);
