//! Serves `?prefix`, with one line for each key.

use bytes::BytesMut;
use futures::{StreamExt, stream};
use http::StatusCode;
use pontoon_proto::message;
use pontoon_proto::pb::etcdserverpb::{RangeRequest, RangeResponse};
use prost::Message;
use tonic::Status;

use super::lines::write_pair;
use super::request::KvRequest;
use super::{KvEndpoint, KvResult, lines_response, with_revision_header};
use crate::http::local_call::{Converter, Field};
use crate::http::response::{set_header, text_response};

impl KvEndpoint {
    pub(super) async fn list(&self, request: &KvRequest, revision: i64) -> KvResult {
        let keys_only = request.query.is_set("keys");
        let (key, range_end) = request.keys();
        let range = RangeRequest {
            key,
            range_end,
            keys_only,
            ..request.range(revision)?
        };
        let request = request.message(stream::iter([range]));
        let mut responses = self.start_call("/etcdserverpb.KV/Range", request).await?;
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
            set_header(response.headers_mut(), "pontoon-more", "true");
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
        while merge_field(input, &mut self.range)? {
            for kv in self.range.kvs.drain(..) {
                write_pair(&kv, self.keys_only, &mut lines);
            }
        }
        *text = lines.into();
        Ok(())
    }
}

/// Moves the next field from `input` into `target`. Returns false if that field is incomplete.
pub(super) fn merge_field(input: &mut BytesMut, target: &mut impl Message) -> Result<bool, Status> {
    let Some(field) = Field::peek(input).filter(|field| field.end <= input.len()) else {
        return Ok(false);
    };
    let merged = target.merge(input.split_to(field.end).freeze());
    merged.map(|()| true).map_err(|_| message::malformed_response())
}
