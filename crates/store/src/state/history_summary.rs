//! Summaries of revisions, such as "300 keys deleted under services/".
//!
//! The counts come from the index. Only the changes of a revision's smallest and largest key are loaded: they
//! have the stamp, and their common prefix is that of all keys in between.

use std::ops::Range;

use bytes::Bytes;
use pontoon_proto::pb::pontoon::client::summarize_request::Kind;
use pontoon_proto::pb::pontoon::client::{RevisionSummary, Stamp, SummarizeRequest, SummarizeResponse};

use super::outcome::header;
use super::{ReadError, Reader};
use crate::mvcc::{KeyRange, Revision, Versions};

const MAX_SUMMARIES: usize = 1000;
/// Authors and labels are not indexed. A search for one examines at most this many revisions per request.
const MAX_SEARCHED_REVISIONS: usize = 5000;
/// A page ends with the revision that reaches one of these sizes.
const ENOUGH_LOADED_BYTES: usize = 8 << 20;
const ENOUGH_KEY_BYTES: usize = 512 << 10;

impl Reader {
    /// Returns one page of summaries. The response's header has only the revision.
    ///
    /// `hide_author` removes an author that the caller may not see, and returns whether it did. It runs
    /// before the filter, which could otherwise be used to guess hidden authors.
    pub fn summarize(
        &self,
        request: &SummarizeRequest,
        hide_author: impl Fn(&mut Stamp) -> bool,
    ) -> Result<SummarizeResponse, ReadError> {
        self.check_readable()?;
        let view = self.view();
        let limit = match usize::try_from(request.limit) {
            Ok(limit @ 1..=MAX_SUMMARIES) => limit,
            _ => MAX_SUMMARIES,
        };
        let SummarizeRequest { author, label, .. } = request;
        let selects_all = author.is_empty() && label.is_empty();
        let is_selected = |stamp: &Stamp| {
            (author.is_empty() || stamp.is_by(author)) && (label.is_empty() || stamp.label == *label)
        };
        let max_examined = if selects_all {
            limit
        } else {
            MAX_SEARCHED_REVISIONS
        };
        let range = KeyRange::new(&request.key, &request.range_end);
        let kind = request.kind();
        // One more than the maximum shows whether there is another page.
        let tallies = view.newest_tallies(&range, revisions(request), max_examined + 1, |meta| {
            kind == Kind::All || meta.is_tombstone() == (kind == Kind::Deletes)
        });

        let mut response = SummarizeResponse {
            header: header(view.revision()),
            compact_revision: view.compacted().max(0),
            ..SummarizeResponse::default()
        };
        let mut loaded_bytes = 0;
        let mut key_bytes = 0;
        for (examined, tally) in tallies.into_iter().enumerate() {
            let is_full = response.summaries.len() == limit || key_bytes >= ENOUGH_KEY_BYTES;
            if is_full || examined == max_examined || loaded_bytes >= ENOUGH_LOADED_BYTES {
                response.next_before_revision = tally.first.main + 1;
                break;
            }
            let first = view.load_version(tally.first)?;
            loaded_bytes += first.size();
            let mut stamp = first.stamp.map(|stamp| stamp.decode()).transpose()?;
            let author_hidden = stamp.as_mut().is_some_and(&hide_author);
            if !selects_all && !stamp.as_ref().is_some_and(is_selected) {
                continue;
            }
            // Copies, because a slice would keep its whole block in memory.
            let first_key = Bytes::copy_from_slice(&first.kv.key);
            let last_key = if tally.last == tally.first {
                first_key.clone()
            } else {
                let last = view.load_version(tally.last)?;
                loaded_bytes += last.size();
                Bytes::copy_from_slice(&last.kv.key)
            };
            key_bytes += first_key.len() + last_key.len();
            response.summaries.push(RevisionSummary {
                revision: tally.first.main,
                stamp,
                author_hidden,
                puts: tally.puts,
                deletes: tally.deletes,
                prefix: common_folder(&first_key, &last_key),
                first_key,
                last_key,
            });
        }
        Ok(response)
    }
}

fn revisions(request: &SummarizeRequest) -> Range<Revision> {
    let start_of = |main| Revision { main, sub: 0 };
    let end = if request.before_revision > 0 {
        request.before_revision
    } else {
        i64::MAX
    };
    start_of(request.min_revision)..start_of(end)
}

/// The common prefix of two keys, up to its last slash.
fn common_folder(first: &Bytes, last: &[u8]) -> Bytes {
    let common = first.iter().zip(last).take_while(|(a, b)| a == b).count();
    let slash = first[..common].iter().rposition(|byte| *byte == b'/');
    first.slice(..slash.map_or(0, |slash| slash + 1))
}
