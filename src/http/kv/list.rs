//! Serves `?prefix`, with one line for each key.
//!
//! If `limit=` leaves keys out, the header `Pontoon-Next` has the [`Position`] of the next page.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::{Bytes, BytesMut};
use futures::{StreamExt, stream};
use http::{HeaderValue, StatusCode};
use pontoon_proto::message;
use pontoon_proto::pb::etcdserverpb::{RangeRequest, RangeResponse};
use prost::Message;
use tonic::Status;

use super::lines::write_pair;
use super::request::KvRequest;
use super::{KvEndpoint, KvResult, lines_response, with_revision_header};
use crate::http::local_call::{Converter, Field, Responses};
use crate::http::response::{set_header, text_response};

/// The end of a page, written as `REVISION.KEY` with the key in base64. With the revision, all pages show one state.
struct Position {
    revision: i64,
    key: Bytes,
}

impl Position {
    fn parse(text: &str) -> Option<Position> {
        let (revision, key) = text.split_once('.')?;
        Some(Position {
            revision: revision.parse().ok().filter(|revision| *revision > 0)?,
            key: URL_SAFE_NO_PAD.decode(key).ok()?.into(),
        })
    }

    fn header(&self) -> HeaderValue {
        let text = format!("{}.{}", self.revision, URL_SAFE_NO_PAD.encode(&self.key));
        HeaderValue::try_from(text).expect("base64 is a valid header")
    }
}

/// The range of the requested page. `revision` is 0 unless the request names one.
fn page_range(request: &KvRequest, revision: i64) -> Result<RangeRequest, Status> {
    let (key, range_end) = request.keys();
    let mut range = RangeRequest {
        key,
        range_end,
        keys_only: request.query.is_set("keys"),
        ..request.range(revision)?
    };
    if let Some(text) = request.query.get("after") {
        let is_of_this_list =
            |it: &Position| it.key.starts_with(&request.key) && [0, it.revision].contains(&revision);
        let position = Position::parse(text).filter(is_of_this_list).ok_or_else(|| {
            Status::invalid_argument("after= must be the header Pontoon-Next of this list's previous page")
        })?;
        range.key = [&position.key[..], b"\0"].concat().into();
        range.revision = position.revision;
    }
    Ok(range)
}

impl KvEndpoint {
    async fn start_range(&self, request: &KvRequest, range: RangeRequest) -> Result<Responses, Status> {
        let request = request.message(stream::iter([range]));
        self.start_call("/etcdserverpb.KV/Range", request).await
    }

    /// Reads a page's keys once more. The headers of a large page are sent before its last key arrives.
    async fn last_key(&self, request: &KvRequest, page: RangeRequest) -> Result<Bytes, Status> {
        let keys = RangeRequest {
            keys_only: true,
            ..page
        };
        let mut responses = self.start_range(request, keys).await?;
        let mut lines = ListLines::new(true);
        while !responses.is_message_done() {
            (_, lines) = responses.convert(lines).await?;
        }
        responses.finish().await?;
        Ok(lines.last_key)
    }

    pub(super) async fn list(&self, request: &KvRequest, revision: i64) -> KvResult {
        let mut page = page_range(request, revision)?;
        let mut responses = self.start_range(request, page.clone()).await?;
        // The first part has all fields other than the keys.
        let (first, lines) = responses.convert(ListLines::new(page.keys_only)).await?;
        let RangeResponse { header, more, .. } = lines.range;
        if page.revision == 0 {
            page.revision = header.unwrap_or_default().revision;
        }
        let revision = page.revision;
        let last_key = match (more, responses.is_message_done()) {
            (false, _) => None,
            (true, true) => Some(lines.last_key.clone()),
            (true, false) => Some(self.last_key(request, page).await?),
        };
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
        if let Some(key) = last_key {
            set_header(response.headers_mut(), "pontoon-more", "true");
            response
                .headers_mut()
                .insert("pontoon-next", Position { revision, key }.header());
        }
        Ok(with_revision_header(response, header.as_ref()))
    }
}

struct ListLines {
    keys_only: bool,
    /// The fields so far, without the keys that have been written.
    range: RangeResponse,
    last_key: Bytes,
}

impl ListLines {
    fn new(keys_only: bool) -> ListLines {
        ListLines {
            keys_only,
            range: RangeResponse::default(),
            last_key: Bytes::new(),
        }
    }
}

impl Converter for ListLines {
    fn convert(&mut self, input: &mut BytesMut, text: &mut Vec<u8>) -> Result<(), Status> {
        let mut lines = String::new();
        while merge_field(input, &mut self.range)? {
            for kv in self.range.kvs.drain(..) {
                write_pair(&kv, self.keys_only, &mut lines);
                self.last_key = kv.key;
            }
        }
        // A slice would keep its whole piece in memory.
        self.last_key = Bytes::copy_from_slice(&self.last_key);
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
