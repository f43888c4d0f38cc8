//! Converts protobuf messages of any type between JSON and gRPC, so that the gateway needs no per-method
//! code.
//!
//! The JSON follows etcd's gateway. Output uses the field names of the proto files, with 64-bit integers as
//! strings, bytes in base64 and enums by name. Fields with their default value are omitted. Input may use
//! either spelling of a name, and either numbers or strings for integers. Unknown fields are ignored.
//!
//! [`DynamicMessage`] works from the descriptors that the binary already contains. Generated code (pbjson)
//! would run faster, but would have to be recompiled with this crate after each change, and each method would
//! need its types spelled out.

use bytes::{Bytes, BytesMut};
use prost::Message;
use prost_reflect::{DynamicMessage, MessageDescriptor, SerializeOptions};
use tonic::Status;

/// Formats a message as JSON.
pub fn to_json(message: &DynamicMessage) -> Result<Vec<u8>, Status> {
    let options = SerializeOptions::new().use_proto_field_name(true);
    let mut text = serde_json::Serializer::new(Vec::with_capacity(2 * message.encoded_len() + 64));
    match message.serialize_with_options(&mut text, &options) {
        Ok(()) => Ok(text.into_inner()),
        Err(error) => Err(Status::internal(error.to_string())),
    }
}

/// Decodes a message of this type.
pub fn decode(of: &MessageDescriptor, encoded: Bytes) -> Result<DynamicMessage, Status> {
    DynamicMessage::decode(of.clone(), encoded).map_err(|error| Status::internal(error.to_string()))
}

/// Splits a stream of bytes into consecutive JSON objects. Each byte is scanned once, even if it arrives in
/// small chunks.
#[derive(Debug, Default)]
pub struct JsonObjectSplitter {
    bytes: BytesMut,
    /// The number of bytes that were scanned.
    seen: usize,
    depth: usize,
    in_string: bool,
    is_escaped: bool,
}

impl JsonObjectSplitter {
    /// Appends a chunk of the stream.
    pub fn push(&mut self, more: &[u8]) {
        self.bytes.extend_from_slice(more);
    }

    /// The size of the incomplete object, in bytes.
    pub fn waiting(&self) -> usize {
        self.bytes.len()
    }

    /// The next complete object.
    pub fn pop(&mut self) -> Option<Bytes> {
        while self.seen < self.bytes.len() {
            let byte = self.bytes[self.seen];
            self.seen += 1;
            if self.step(byte) {
                return Some(self.bytes.split_to(std::mem::take(&mut self.seen)).freeze());
            }
        }
        None
    }

    /// Returns the bytes left at the end of the stream, unless they are only whitespace.
    pub fn rest(&mut self) -> Option<Bytes> {
        let rest = std::mem::take(self).bytes.freeze();
        (!rest.trim_ascii().is_empty()).then_some(rest)
    }

    /// Whether this byte ends an object.
    fn step(&mut self, byte: u8) -> bool {
        match byte {
            _ if self.is_escaped => self.is_escaped = false,
            b'\\' if self.in_string => self.is_escaped = true,
            b'"' => self.in_string = !self.in_string,
            _ if self.in_string => {}
            b'{' => self.depth += 1,
            b'}' => {
                self.depth = self.depth.saturating_sub(1);
                return self.depth == 0;
            }
            _ => {}
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use pontoon_proto::pb;
    use pontoon_transport::grpc_frame::PREFIX_LEN;

    use super::*;
    use crate::http::gateway::json_request;

    fn from_json(of: &MessageDescriptor, text: &[u8]) -> Result<DynamicMessage, Status> {
        decode(of, json_request::from_json(of, text)?.slice(PREFIX_LEN..))
    }

    fn message(name: &str) -> MessageDescriptor {
        pb::REFLECTION.get_message_by_name(name).unwrap()
    }

    /// Parses `json` and formats it again.
    fn round_trip(name: &str, json: &str) -> String {
        let message =
            from_json(&message(name), json.as_bytes()).unwrap_or_else(|error| panic!("{json}: {error}"));
        String::from_utf8(to_json(&message).unwrap()).unwrap()
    }

    #[test]
    fn json_is_printed_as_etcd_prints_it() {
        let range = "etcdserverpb.RangeRequest";
        for (name, input, printed) in [
            (range, r#"{"key":"Zm\r\n9v\n"}"#, r#"{"key":"Zm9v"}"#),
            (
                range,
                r#"{"key":"Zm9v","limit":"5","sortOrder":"DESCEND","sort_target":1}"#,
                r#"{"key":"Zm9v","limit":"5","sort_order":"DESCEND","sort_target":"VERSION"}"#,
            ),
            (
                range,
                r#"{"key":"","limit":0,"sort_order":"NONE","serializable":false}"#,
                "{}",
            ),
            (
                range,
                r#"{"key":null,"unknown":{"deep":[1]}, "serializable":true}"#,
                r#"{"serializable":true}"#,
            ),
            (
                range,
                r#"{"key":"-_8","range_end":"+/8="}"#,
                r#"{"key":"+/8=","range_end":"+/8="}"#,
            ),
            (
                "etcdserverpb.WatchCreateRequest",
                r#"{"filters":["NOPUT",1]}"#,
                r#"{"filters":["NOPUT","NODELETE"]}"#,
            ),
            (
                "etcdserverpb.TxnRequest",
                r#"{"failure":[{},{"requestTxn":{"success":[{"request_put":{"key":"YQ=="}}]}}],"compare":null}"#,
                r#"{"failure":[{},{"request_txn":{"success":[{"request_put":{"key":"YQ=="}}]}}]}"#,
            ),
            (range, "  ", "{}"),
            (range, "null", "{}"),
            (range, r#"{"limit":-1} and more"#, r#"{"limit":"-1"}"#),
            (
                "etcdserverpb.LeaseGrantResponse",
                r#"{"ID":"9223372036854775807","TTL":60}"#,
                r#"{"ID":"9223372036854775807","TTL":"60"}"#,
            ),
            (
                "etcdserverpb.HashKVResponse",
                r#"{"hash":4294967295,"compact_revision":-1}"#,
                r#"{"hash":4294967295,"compact_revision":"-1"}"#,
            ),
            (
                "etcdserverpb.MemberListResponse",
                r#"{"members":[{"ID":1,"peerURLs":["http://a:1"],"clientURLs":[]}]}"#,
                r#"{"members":[{"ID":"1","peerURLs":["http://a:1"]}]}"#,
            ),
            (
                "mvccpb.Event",
                r#"{"type":"DELETE","kv":{"key":"AA==","mod_revision":"7"}}"#,
                r#"{"type":"DELETE","kv":{"key":"AA==","mod_revision":"7"}}"#,
            ),
            (
                "mvccpb.Event",
                r#"{"type":"PUT","prevKv":{"version":1}}"#,
                r#"{"prev_kv":{"version":"1"}}"#,
            ),
            // A oneof field is printed even if it has its default value.
            (
                "etcdserverpb.Compare",
                r#"{"target":"CREATE","create_revision":0,"range_end":"AA=="}"#,
                r#"{"target":"CREATE","create_revision":"0","range_end":"AA=="}"#,
            ),
            (
                "etcdserverpb.ResponseOp",
                r#"{"response_put":{}}"#,
                r#"{"response_put":{}}"#,
            ),
            (
                "authpb.Permission",
                r#"{"permType":2,"key":"YQ=="}"#,
                r#"{"permType":"READWRITE","key":"YQ=="}"#,
            ),
        ] {
            let actual: serde_json::Value = serde_json::from_str(&round_trip(name, input)).unwrap();
            let expected: serde_json::Value = serde_json::from_str(printed).unwrap();
            assert_eq!(actual, expected, "{input}");
        }
    }

    #[test]
    fn parse_error_names_the_field() {
        for (name, json, expected) in [
            ("RangeRequest", r#"{"key":"Zm*v"}"#, "key: "),
            ("RangeRequest", r#"{"key":"YQ==","limit":"x"}"#, "limit: "),
            (
                "TxnRequest",
                r#"{"success":[{"requestPut":{"lease":true}}]}"#,
                "success[0].requestPut.lease: ",
            ),
            (
                "RangeRequest",
                r#"{"key":"YQ==","key":"Yg=="}"#,
                "duplicate field \"key\"",
            ),
            (
                "RangeRequest",
                r#"{"range_end":"YQ==","rangeEnd":"Yg=="}"#,
                "duplicate field \"rangeEnd\"",
            ),
            (
                "TxnRequest",
                r#"{"failure":[{"request_put":{"key":"","key":""}}]}"#,
                "failure[0].request_put: duplicate field \"key\"",
            ),
            (
                "TxnRequest",
                r#"{"success":[{},{"request_put":{},"request_txn":null,"request_range":{}}]}"#,
                "success[1]: multiple fields provided for oneof",
            ),
            (
                "Compare",
                r#"{"version":0,"value":""}"#,
                "multiple fields provided for oneof",
            ),
            ("TxnRequest", r#"{"success":{}}"#, "success: invalid type"),
            ("RangeRequest", r#"{"limit":[1]}"#, "limit: invalid type"),
        ] {
            let of = message(&format!("etcdserverpb.{name}"));
            let error = from_json(&of, json.as_bytes()).expect_err(json);
            assert!(error.message().starts_with(expected), "{json}: {error}");
        }
    }

    #[test]
    fn invalid_json_is_rejected() {
        for bad in [
            "{",
            "[]",
            "7",
            "{\"key\":\"!!!\"}",
            "{\"limit\":\"x\"}",
            "{\"limit\":1.5}",
            "{\"sort_target\":\"NOPE\"}",
            "{key:1}",
            "{\"serializable\":\"yes\"}",
        ] {
            let error = from_json(&message("etcdserverpb.RangeRequest"), bad.as_bytes()).expect_err(bad);
            assert_eq!(error.code(), tonic::Code::InvalidArgument, "{bad}");
            assert!(!error.message().is_empty(), "{bad}");
        }
        let deep = "{\"success\":[{\"request_txn\":".repeat(10_000);
        from_json(&message("etcdserverpb.TxnRequest"), deep.as_bytes()).unwrap_err();
    }

    #[test]
    fn objects_are_found_for_any_chunk_size() {
        let stream = br#" {"a":"}{\"\\"} {"b":{"c":{}}}{}
            {"cut": "#;
        for cut in 1..stream.len() {
            let mut objects = JsonObjectSplitter::default();
            let mut found = Vec::new();
            for part in stream.chunks(cut) {
                objects.push(part);
                while let Some(object) = objects.pop() {
                    found.push(String::from_utf8_lossy(&object).trim().to_string());
                }
            }
            assert_eq!(
                found,
                [r#"{"a":"}{\"\\"}"#, r#"{"b":{"c":{}}}"#, "{}"],
                "cut at {cut}"
            );
            assert!(objects.rest().is_some_and(|rest| rest.ends_with(b"{\"cut\": ")));
            assert_eq!(objects.rest(), None);
        }
    }

    #[test]
    fn damaged_json_does_not_panic() {
        let of = message("etcdserverpb.TxnRequest");
        let samples = [
            r#"{"compare":[{"target":"CREATE","key":"Zm9v","create_revision":"0"}],"success":[{"request_put":{"key":"Zm9v"}}]}"#,
            r#" {"failure":[{"requestRange":{"key":"Zm9v","limit":5,"sortOrder":"DESCEND"}}]} {"a":"\\u00e4"}"#,
        ];
        pontoon_test::fuzz::fuzz(&samples, |bytes| {
            let mut objects = JsonObjectSplitter::default();
            objects.push(bytes);
            while let Some(object) = objects.pop() {
                if let Ok(message) = from_json(&of, &object) {
                    to_json(&message).unwrap();
                }
            }
            let _ = from_json(&of, bytes);
        });
    }
}
