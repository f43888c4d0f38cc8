//! `?history` and `at=`: the changes of a key or prefix, and reads at a time.
//!
//! A history response is one page of the History service, newest first. One revision can change more keys
//! than a page holds, so the position of the next page is `REVISION.SUB_REVISION`, not just a revision.

use http::{HeaderMap, HeaderValue, StatusCode};
use jiff::Timestamp;
use pontoon_proto::message;
use pontoon_proto::pb::pontoon::client::history_client::HistoryClient;
use pontoon_proto::pb::pontoon::client::revision_at_response::Outcome;
use pontoon_proto::pb::pontoon::client::{
    ListHistoryRequest, ListHistoryResponse, RevisionAtRequest, RevisionAtResponse,
};
use tonic::Status;

use super::lines::{format_time, history_lines};
use super::request::KvRequest;
use super::{KvEndpoint, KvResult, with_revision_header};
use crate::api::status;
use crate::grpc::Grpc;
use crate::http::response::text_response;

/// How far a recorded time may be ahead of this member's clock before it counts as wrong.
const MAX_CLOCK_SKEW_MS: i64 = 60_000;

impl KvEndpoint {
    fn history_client(&self) -> HistoryClient<Grpc> {
        HistoryClient::new(self.grpc.clone()).max_decoding_message_size(usize::MAX)
    }

    /// Responds with one page of changes.
    pub(super) async fn history(&self, request: &KvRequest) -> KvResult {
        let (key, range_end) = request.keys();
        let before = request.query.get("before").map(parse_position).transpose()?;
        let (before_revision, before_sub_revision) = before.unwrap_or_default();
        let keys_only = request.query.is_set("keys");
        let list = request.message(ListHistoryRequest {
            key,
            range_end,
            limit: request.number("limit")?.unwrap_or(0),
            min_revision: request.number("rev")?.unwrap_or(0),
            before_revision,
            before_sub_revision,
            keys_only,
        });
        let mut client = self.history_client();
        // A page may have megabytes to escape.
        let listed = async move {
            let page = client.list(list).await?.into_inner();
            let mut response = text_response(StatusCode::OK, history_lines(&page.changes, keys_only));
            add_page_headers(response.headers_mut(), &page);
            Ok(with_revision_header(response, page.header.as_ref()))
        };
        self.long_work.run(listed).await.map_err(status)?
    }

    /// Reads a key or prefix at the revision that was current at `time`.
    pub(super) async fn read_at(&self, request: &KvRequest, time: &str) -> KvResult {
        let time_ms = parse_time(time)?;
        let now_ms = Timestamp::now().as_millisecond();
        if time_ms > now_ms + MAX_CLOCK_SKEW_MS {
            return Err(message::future_time());
        }
        let query = request.message(RevisionAtRequest {
            time_ms,
            min_age_ms: 0,
        });
        let found = self.history_client().revision_at(query).await?.into_inner();
        check_resolved(&found, now_ms)?;
        let mut response = self.read(request, found.revision).await?;
        let headers = response.headers_mut();
        headers.insert("pontoon-at-revision", found.revision.into());
        if let Some(time) = format_time(found.time_ms).and_then(|time| HeaderValue::try_from(time).ok()) {
            headers.insert("pontoon-at-time", time);
        }
        Ok(response)
    }
}

fn add_page_headers(headers: &mut HeaderMap, page: &ListHistoryResponse) {
    if page.compact_revision > 0 {
        headers.insert("pontoon-compact-revision", page.compact_revision.into());
    }
    if page.more
        && let Some(last) = page.changes.last()
        && let Some(kv) = &last.kv
        && let Ok(next) = HeaderValue::try_from(format!("{}.{}", kv.mod_revision, last.sub_revision))
    {
        headers.insert("pontoon-more", HeaderValue::from_static("true"));
        headers.insert("pontoon-next", next);
    }
}

/// Parses `REVISION` or `REVISION.SUB_REVISION`.
fn parse_position(text: &str) -> Result<(i64, u32), Status> {
    let (main, sub) = text.split_once('.').unwrap_or((text, "0"));
    match (main.parse::<i64>(), sub.parse::<u32>()) {
        (Ok(main @ 1..), Ok(sub)) => Ok((main, sub)),
        _ => Err(message::bad_before()),
    }
}

/// Parses an RFC 3339 time into milliseconds since the Unix epoch.
fn parse_time(text: &str) -> Result<i64, Status> {
    // An unescaped `+` in a query string is a space, and few people escape the one in `+02:00`.
    let with_plus = || {
        let (local, offset) = text.rsplit_once(' ')?;
        format!("{local}+{offset}").parse::<Timestamp>().ok()
    };
    let time = text.parse::<Timestamp>().ok().or_else(with_plus);
    time.map(Timestamp::as_millisecond).ok_or_else(message::bad_time)
}

/// Fails unless the time resolved to a revision that can be read and trusted.
fn check_resolved(found: &RevisionAtResponse, now_ms: i64) -> Result<(), Status> {
    let revision = found.revision;
    let time = |time_ms| format_time(time_ms).unwrap_or_else(|| "an unknown time".to_string());
    let message = match found.outcome() {
        Outcome::Found if found.clock_set_back_revision != 0 => format!(
            "the leader's clock went backwards at revision {}, so that time occurred twice; use rev= instead",
            found.clock_set_back_revision
        ),
        Outcome::Found if found.next_time_ms <= now_ms + MAX_CLOCK_SKEW_MS => return Ok(()),
        Outcome::Found => format!(
            "revision {} is dated {}, which is in the future, so a clock is or was wrong; use rev= instead",
            revision + 1,
            time(found.next_time_ms)
        ),
        Outcome::Compacted => message::history_compacted_at(revision, time(found.time_ms)),
        Outcome::NotRecorded if found.next_time_ms == 0 => {
            format!("no times are recorded up to revision {revision}, the current one; use rev= instead")
        }
        Outcome::NotRecorded => format!(
            "no times are recorded up to revision {revision}; use rev=, or a time from {} on",
            time(found.next_time_ms)
        ),
    };
    Err(Status::out_of_range(message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn untrustworthy_resolutions_are_rejected_with_a_fix() {
        let check = |outcome: Outcome, next_time_ms| {
            let found = RevisionAtResponse {
                outcome: outcome.into(),
                revision: 7,
                next_time_ms,
                ..RevisionAtResponse::default()
            };
            check_resolved(&found, 5000).map_err(|status| status.message().to_string())
        };
        assert_eq!(check(Outcome::Found, 6000), Ok(()));
        assert!(
            check(Outcome::Found, 99_000)
                .unwrap_err()
                .contains("in the future")
        );
        assert_eq!(
            check(Outcome::NotRecorded, 1000).unwrap_err(),
            "no times are recorded up to revision 7; use rev=, or a time from 1970-01-01T00:00:01.000Z on"
        );
    }
}
