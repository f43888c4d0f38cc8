//! Serves `?prefix`, with one line for each key.
//!
//! A decoded key takes several times the memory of an encoded one, and only the latter is charged. The range
//! therefore stays encoded, and each key is decoded for its line.

use bytes::{Buf, Bytes};
use futures::stream;
use http::uri::PathAndQuery;
use http::{HeaderValue, StatusCode};
use pontoon_proto::pb::etcdserverpb::{RangeRequest, ResponseHeader};
use pontoon_proto::pb::mvccpb::KeyValue;
use pontoon_proto::prefix_end;
use prost::encoding::{DecodeContext, decode_key, message, skip_field};
use prost::{DecodeError, Message};
use tonic::Status;

use super::lines::list_lines;
use super::request::{KvRequest, range_start};
use super::{KvEndpoint, KvResult, lines_response, with_revision_header};
use crate::api::status;
use crate::http::local_call;
use crate::http::response::text_response;
use crate::server::runtimes::{BULK_RESPONSE_BYTES, LongWork};

/// The number of the field `kvs` in a `RangeResponse`.
const KVS_FIELD: u32 = 2;

/// The other fields of a `RangeResponse` that a list needs.
#[derive(Message)]
struct Summary {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
    #[prost(bool, tag = "3")]
    more: bool,
}

impl KvEndpoint {
    pub(super) async fn list(&self, request: &KvRequest, revision: i64) -> KvResult {
        let keys_only = request.query.is_set("keys");
        let range = RangeRequest {
            range_end: prefix_end(&request.key),
            key: range_start(request.key.clone()),
            keys_only,
            ..request.range(revision)?
        };
        let method = PathAndQuery::from_static("/etcdserverpb.KV/Range");
        let call = local_call::unary(self.grpc.clone(), method, request.message(stream::iter([range])));
        // The list may be long.
        let long_work = self.long_work.clone();
        let listed = async move { list_response(&long_work, call.await?, keys_only) };
        self.long_work.run(listed).await.map_err(status)?
    }
}

fn list_response(long_work: &LongWork, mut range: Bytes, keys_only: bool) -> KvResult {
    let len = range.len();
    let summary = Summary::decode(&range[..]).map_err(|error| Status::internal(error.to_string()))?;
    let kvs = std::iter::from_fn(move || next_kv(&mut range).expect("this member has encoded the range"));
    let pieces = list_lines(kvs, keys_only);
    let mut response = if len > BULK_RESPONSE_BYTES {
        lines_response(long_work.pieces(len, pieces))
    } else {
        text_response(StatusCode::OK, pieces.collect::<String>())
    };
    if summary.more {
        response
            .headers_mut()
            .insert("pontoon-more", HeaderValue::from_static("true"));
    }
    Ok(with_revision_header(response, summary.header.as_ref()))
}

/// Decodes the next key of an encoded `RangeResponse`, and skips the fields before it.
fn next_kv(range: &mut Bytes) -> Result<Option<KeyValue>, DecodeError> {
    while range.has_remaining() {
        let (field, wire_type) = decode_key(range)?;
        if field == KVS_FIELD {
            let mut kv = KeyValue::default();
            message::merge(wire_type, &mut kv, range, DecodeContext::default())?;
            return Ok(Some(kv));
        }
        skip_field(wire_type, field, range, DecodeContext::default())?;
    }
    Ok(None)
}
