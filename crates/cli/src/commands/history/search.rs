//! Finds the changes or revisions that match a filter in the cluster's history.
//!
//! Times are resolved to revisions first. A filtered list reads the summaries, and then the changes of the matching
//! revisions. The member filters by one author and one label at most, so the filter is applied here too.

use std::ops::Range;

use pontoon_client::{Client, ClientError};
use pontoon_proto::pb::pontoon::client::summarize_request::Kind;
use pontoon_proto::pb::pontoon::client::{
    Change, ListHistoryRequest, ListHistoryResponse, RevisionSummary, Stamp, SummarizeRequest,
    SummarizeResponse,
};

use super::canary::CanaryFilter;
use super::filter::Filter;
use super::{key_span, resolve, service_error};
use crate::commands::KeyRange;
use crate::terminal::context::Context;
use crate::terminal::error::CommandError;

pub struct Search<'a> {
    context: &'a Context,
    range: KeyRange,
    filter: &'a Filter,
    canary: &'a CanaryFilter,
    /// The bounds of the revisions, or 0 for none.
    pub min_revision: i64,
    before_revision: i64,
}

impl<'a> Search<'a> {
    pub async fn new(
        context: &'a Context,
        range: KeyRange,
        filter: &'a Filter,
        canary: &'a CanaryFilter,
    ) -> Result<Search<'a>, CommandError> {
        let min_revision = match filter.since {
            Some(since) => resolve::first_revision_since(context, since).await?.unwrap_or(0),
            None => 0,
        };
        let before_revision = match filter.until {
            Some(until) => resolve::revision_at(context, until).await? + 1,
            None => 0,
        };
        Ok(Search {
            context,
            range,
            filter,
            canary,
            min_revision,
            before_revision,
        })
    }

    /// Returns the summaries of the newest `limit` matching revisions that `keep` accepts.
    pub async fn summaries(
        &self,
        limit: usize,
        mut keep: impl FnMut(&RevisionSummary) -> bool,
    ) -> Result<SummarizeResponse, CommandError> {
        let mut summaries = Vec::new();
        let add = |summary| keep(&summary).then(|| summaries.push(summary)).is_some();
        let found = self.for_each_summary(limit, add).await?;
        Ok(SummarizeResponse { summaries, ..found })
    }

    /// Visits the matching revisions, newest first, until `visit` has returned true `limit` times. Returns the header
    /// and the compacted revision.
    pub async fn for_each_summary(
        &self,
        mut limit: usize,
        mut visit: impl FnMut(RevisionSummary) -> bool,
    ) -> Result<SummarizeResponse, CommandError> {
        let writers = &self.filter.writers;
        let kind = if self.filter.deletes {
            Kind::Deletes
        } else {
            Kind::All
        };
        let mut request = SummarizeRequest {
            key: self.range.key.clone(),
            range_end: self.range.range_end.clone(),
            // A search that the member cannot narrow needs full pages.
            limit: if writers.authors.len() > 1 || writers.labels.len() > 1 {
                0
            } else {
                i64::try_from(limit).unwrap_or(0)
            },
            min_revision: self.min_revision,
            before_revision: self.before_revision,
            author: only(&writers.authors),
            label: only(&writers.labels),
            kind: kind.into(),
        };
        let mut found = SummarizeResponse::default();
        loop {
            let page = self.context.client.summarize_history(request.clone()).await;
            let page = page.map_err(service_error)?;
            found.header = found.header.or(page.header);
            found.compact_revision = page.compact_revision;
            for summary in page.summaries {
                let stamp = summary.stamp.as_ref();
                if limit == 0 || self.is_too_old(summary.revision, stamp, page.compact_revision) {
                    return Ok(found);
                }
                let is_hidden = self.canary.hides(&summary.first_key, &summary.last_key);
                if writers.include(stamp) && !is_hidden && visit(summary) {
                    limit -= 1;
                }
            }
            if limit == 0 || page.next_before_revision == 0 {
                return Ok(found);
            }
            request.before_revision = page.next_before_revision;
            request.limit = 0;
        }
    }

    /// Returns the newest `limit` matching changes.
    pub async fn changes(&self, limit: usize) -> Result<ListHistoryResponse, CommandError> {
        let mut found = ListHistoryResponse::default();
        if self.filter.writers.is_everyone() && !self.filter.deletes {
            let request = list_request(&self.range, self.min_revision..self.before_revision);
            self.add_changes(request, limit, &mut found).await?;
            return Ok(found);
        }
        let revisions = self.summaries(limit, |_| true).await?;
        found.header = revisions.header;
        found.compact_revision = revisions.compact_revision;
        for summary in revisions.summaries {
            let range = key_span(&summary.first_key, &summary.last_key);
            let request = list_request(&range, summary.revision..summary.revision + 1);
            self.add_changes(request, limit, &mut found).await?;
        }
        Ok(found)
    }

    /// Appends the changes that `request` selects, until `found` has `limit` changes.
    async fn add_changes(
        &self,
        mut request: ListHistoryRequest,
        limit: usize,
        found: &mut ListHistoryResponse,
    ) -> Result<(), CommandError> {
        request.limit = limit.saturating_sub(found.changes.len()) as i64;
        while found.changes.len() < limit {
            let page = self.context.client.history(request.clone()).await;
            let page = page.map_err(service_error)?;
            found.header = found.header.or(page.header);
            found.compact_revision = page.compact_revision;
            for change in page.changes {
                continue_after(&mut request, &change);
                if self.is_too_old(
                    request.before_revision,
                    change.stamp.as_ref(),
                    page.compact_revision,
                ) {
                    return Ok(());
                }
                let is_wanted = change.deleted || !self.filter.deletes;
                if is_wanted && found.changes.len() < limit && !self.canary.hides_change(&change) {
                    found.changes.push(change);
                }
            }
            // Many changes may be hidden, so further pages are full.
            request.limit = 0;
            if !page.more {
                break;
            }
        }
        Ok(())
    }

    /// If `--since` precedes the compacted revision, only the stamps show which retained versions are older.
    fn is_too_old(&self, revision: i64, stamp: Option<&Stamp>, compacted: i64) -> bool {
        let min_time_ms = self.filter.since.map(|since| since.millis);
        self.min_revision == 0 && revision <= compacted && stamp.map(|stamp| stamp.time_ms) < min_time_ms
    }
}

/// The name in a list of exactly one, or else an empty text.
pub fn only(names: &[impl ToString]) -> String {
    match names {
        [name] => name.to_string(),
        _ => String::new(),
    }
}

/// A request for the changes within `revisions`. A bound of 0 means none.
pub fn list_request(range: &KeyRange, revisions: Range<i64>) -> ListHistoryRequest {
    ListHistoryRequest {
        key: range.key.clone(),
        range_end: range.range_end.clone(),
        min_revision: revisions.start,
        before_revision: revisions.end,
        ..ListHistoryRequest::default()
    }
}

/// Visits the retained changes of a range, newest first. Returns the compacted revision, or 0.
pub async fn for_each_change(
    client: &Client,
    mut request: ListHistoryRequest,
    mut visit: impl FnMut(Change),
) -> Result<i64, ClientError> {
    loop {
        let page = client.history(request.clone()).await?;
        for change in page.changes {
            continue_after(&mut request, &change);
            visit(change);
        }
        if !page.more {
            return Ok(page.compact_revision);
        }
    }
}

/// Makes `request` select the page that follows the change `last`.
fn continue_after(request: &mut ListHistoryRequest, last: &Change) {
    request.before_revision = last.kv.as_ref().map_or(0, |kv| kv.mod_revision);
    request.before_sub_revision = last.sub_revision;
}
