//! Serves `?prefix`, with one line for each key.

use bytes::{Bytes, BytesMut};
use futures::{StreamExt, stream};
use http::uri::PathAndQuery;
use http::{HeaderValue, StatusCode};
use pontoon_proto::pb::etcdserverpb::{RangeRequest, RangeResponse};
use pontoon_proto::{message, prefix_end};
use prost::Message;
use tonic::Status;

use super::lines::write_pair;
use super::request::{KvRequest, range_start};
use super::{KvEndpoint, KvResult, lines_response, with_revision_header};
use crate::http::local_call::{self, Converter, Field};
use crate::http::response::text_response;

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
        let request = request.message(stream::iter([range]));
        let mut responses =
            local_call::call(self.grpc.clone(), self.long_work.clone(), method, request).await?;
        responses
            .next_message()
            .await?
            .ok_or_else(message::malformed_response)?;
        let range = RangeResponse::default();
        // The first part has all fields other than the keys.
        let (first, lines) = responses.convert(ListLines { keys_only, range }).await?;
        let RangeResponse { header, more, .. } = lines.range;
        let mut response = if responses.is_message_done() {
            responses.finish().await?;
            text_response(StatusCode::OK, first)
        } else {
            let rest = stream::try_unfold((responses, lines), |(mut responses, lines)| async move {
                if responses.is_message_done() {
                    return responses.finish().await.map(|()| None);
                }
                let (text, lines) = responses.convert(lines).await?;
                Ok(Some((text, (responses, lines))))
            });
            lines_response(stream::iter([Ok(first)]).chain(rest))
        };
        if more {
            response
                .headers_mut()
                .insert("pontoon-more", HeaderValue::from_static("true"));
        }
        Ok(with_revision_header(response, header.as_ref()))
    }
}

struct ListLines {
    keys_only: bool,
    /// The fields so far, without the keys that have been written.
    range: RangeResponse,
}

impl Converter for ListLines {
    fn convert(&mut self, input: &mut BytesMut, text: &mut Vec<u8>) -> Result<(), Status> {
        let mut lines = String::new();
        while let Some(field) = take_field(input) {
            self.range
                .merge(field)
                .map_err(|_| message::malformed_response())?;
            for kv in self.range.kvs.drain(..) {
                write_pair(&kv, self.keys_only, &mut lines);
            }
        }
        *text = lines.into();
        Ok(())
    }
}

/// Takes the next field, if it is complete.
pub(super) fn take_field(input: &mut BytesMut) -> Option<Bytes> {
    let field = Field::peek(input).filter(|field| field.end <= input.len())?;
    Some(input.split_to(field.end).freeze())
}
