//! Distinguishes an import's writes from those of the target's own clients, which it must never undo.
//!
//! An import labels its writes with its source ([`ImportLabel`]). Before it resumes, every key of the target must
//! have been written last by an import of the same source, and no client may have deleted a key that it would
//! bring back. While it runs, it stops as soon as the target's history shows another client's write.
//!
//! The end of a lease is nobody's write: an interrupted import leaves its leases to expire.

use std::fmt;
use std::ops::RangeInclusive;

use bytes::Bytes;
use pontoon_client::{Client, ClientError, KeyPager, Label, retry};
use pontoon_proto::pb::etcdserverpb::RangeRequest;
use pontoon_proto::pb::pontoon::client::stamp::Cause;
use pontoon_proto::pb::pontoon::client::{ListHistoryRequest, RevisionSummary, SummarizeRequest};
use tonic::Code;

use super::migration::all_keys;
use crate::terminal::error::CommandError;
use crate::terminal::format::quote;
use crate::tools::replication::report_retry;

/// Written as `import-CLUSTER-REVISION`. Histories store this text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ImportLabel {
    pub cluster_id: u64,
    /// The source's revision when the import started. etcd keeps its cluster ID when it loses its data.
    pub revision: i64,
}

impl ImportLabel {
    pub fn label(self) -> Label {
        self.to_string()
            .parse()
            .expect("the longest label has 44 characters")
    }

    fn parse(text: &str) -> Option<ImportLabel> {
        let (cluster_id, revision) = text.strip_prefix("import-")?.split_once('-')?;
        Some(ImportLabel {
            cluster_id: u64::from_str_radix(cluster_id, 16).ok()?,
            revision: revision.parse().ok()?,
        })
    }

    /// Whether a write with this label was made by this import, or by an earlier one of the same source.
    fn continues(self, label: &str) -> bool {
        ImportLabel::parse(label)
            .is_some_and(|earlier| earlier.cluster_id == self.cluster_id && earlier.revision <= self.revision)
    }
}

impl fmt::Display for ImportLabel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "import-{:x}-{}", self.cluster_id, self.revision)
    }
}

/// The writers of the target's revisions, from some revision on.
#[derive(Default)]
pub struct Ownership {
    /// The import's revisions, newest first.
    own: Vec<RangeInclusive<i64>>,
    /// A key that another client has changed.
    foreign_key: Option<Bytes>,
    /// The target's current revision.
    pub revision: i64,
}

impl Ownership {
    /// Reads the target's history after a revision.
    pub async fn read(target: &Client, label: ImportLabel, after: i64) -> Result<Ownership, ClientError> {
        let all = all_keys();
        let mut request = SummarizeRequest {
            key: all.key,
            range_end: all.range_end,
            min_revision: after + 1,
            ..SummarizeRequest::default()
        };
        let mut ownership = Ownership::default();
        loop {
            let page = retry(report_retry, || target.summarize_history(request.clone())).await?;
            if request.before_revision == 0 {
                ownership.revision = page.header.map_or(after, |header| header.revision);
            }
            for summary in page.summaries {
                ownership.add(label, summary);
            }
            if page.next_before_revision == 0 {
                return Ok(ownership);
            }
            request.before_revision = page.next_before_revision;
        }
    }

    fn add(&mut self, label: ImportLabel, summary: RevisionSummary) {
        let revision = summary.revision;
        let stamp = summary.stamp.unwrap_or_default();
        if label.continues(&stamp.label) {
            match self.own.last_mut() {
                Some(run) if *run.start() == revision + 1 => *run = revision..=*run.end(),
                _ => self.own.push(revision..=revision),
            }
        } else if stamp.cause() == Cause::Request {
            self.foreign_key.get_or_insert(summary.first_key);
        }
    }

    pub fn is_own(&self, revision: i64) -> bool {
        let newer = self.own.partition_point(|run| *run.start() > revision);
        self.own.get(newer).is_some_and(|run| run.contains(&revision))
    }

    /// Fails if another client has written in these revisions.
    pub fn check_exclusive(&self) -> Result<(), CommandError> {
        self.foreign_key
            .as_ref()
            .map_or(Ok(()), |key| Err(foreign_write(key)))
    }

    /// Fails if making the target equal to the source would undo a client's write. `self` is the whole history.
    pub async fn check_resumable(&self, source: &Client, target: &Client) -> Result<(), CommandError> {
        let current = RangeRequest {
            keys_only: true,
            revision: self.revision,
            ..all_keys()
        };
        let mut keys = KeyPager::open(target, current).await?;
        while let Some(page) = keys.next_page().await? {
            if let Some(foreign) = page.iter().find(|kv| !self.is_own(kv.mod_revision)) {
                return Err(foreign_write(&foreign.key));
            }
        }
        let Some(newest) = self.own.first() else {
            return Ok(());
        };
        check_same_source(source, target).await?;
        check_deletes(source, target, *newest.end()).await
    }
}

/// Fails if the import would delete every key of the target, apart from leased ones. An etcd that has lost its data
/// has the same cluster ID, and soon a higher revision.
async fn check_same_source(source: &Client, target: &Client) -> Result<(), CommandError> {
    let keys = RangeRequest {
        keys_only: true,
        ..all_keys()
    };
    let mut at_source = KeyPager::open(source, keys.clone()).await?;
    let mut at_target = KeyPager::open(target, keys).await?;
    let mut would_delete = false;
    while let Some(page) = at_target.next_page().await? {
        for kv in page.into_iter().filter(|kv| kv.lease == 0) {
            while let Some(earlier) = at_source.peek().await?.map(|next| next.key.clone())
                && earlier < kv.key
            {
                at_source.take(&earlier).await?;
            }
            if at_source.take(&kv.key).await?.is_some() {
                return Ok(());
            }
            would_delete = true;
        }
    }
    if would_delete {
        return Err(CommandError::other(
            "--resume: the source has none of the imported keys, so it may have lost its data: check --from, or \
             import into an empty cluster",
        ));
    }
    Ok(())
}

/// Fails if a client has deleted a key of the source at the target, after a revision.
async fn check_deletes(source: &Client, target: &Client, after: i64) -> Result<(), CommandError> {
    let probe = RangeRequest {
        key: all_keys().key,
        revision: after,
        ..RangeRequest::default()
    };
    match target.range(probe).await {
        Err(error) if error.code() == Some(Code::OutOfRange) => {
            return Err(CommandError::other(
                "--resume: the target has compacted changes that came after the import, so its clients may have \
                 deleted keys: if they have switched, the import is over; otherwise, import into an empty cluster",
            ));
        }
        readable => readable?,
    };
    let all = all_keys();
    let mut request = ListHistoryRequest {
        key: all.key,
        range_end: all.range_end,
        min_revision: after + 1,
        keys_only: true,
        ..ListHistoryRequest::default()
    };
    loop {
        let page = target.history(request.clone()).await?;
        for change in page.changes {
            let kv = change.kv.unwrap_or_default();
            let is_requested = change.stamp.unwrap_or_default().cause() == Cause::Request;
            if change.deleted && is_requested && source.get(&kv.key).await?.is_some() {
                return Err(foreign_write(&kv.key));
            }
            request.before_revision = kv.mod_revision;
            request.before_sub_revision = change.sub_revision;
        }
        if !page.more {
            return Ok(());
        }
    }
}

/// etcd does not, and neither does a cluster below feature level 7.
pub async fn records_labels(target: &Client) -> Result<bool, ClientError> {
    let request = ListHistoryRequest {
        key: all_keys().key,
        limit: 1,
        keys_only: true,
        ..ListHistoryRequest::default()
    };
    match target.history(request).await {
        Err(error) if error.code() == Some(Code::Unimplemented) => Ok(false),
        page => Ok(page?.records_labels),
    }
}

pub fn foreign_write(key: &[u8]) -> CommandError {
    CommandError::other(format!(
        "the target's key {} was not last changed by an import of this source, so the import has stopped: check \
         --from and --to. If clients have switched to the target, the import is over; otherwise, import into an \
         empty cluster",
        quote(key)
    ))
}

#[cfg(test)]
mod tests {
    use pontoon_proto::pb::pontoon::client::Stamp;

    use super::*;

    const LABEL: ImportLabel = ImportLabel {
        cluster_id: 0xab,
        revision: 50,
    };

    #[test]
    fn import_continues_only_earlier_imports_of_its_source() {
        for (label, expected) in [
            (LABEL.label().as_str(), true),
            ("import-ab-7", true),
            ("import-ab-51", false),
            ("import-ac-7", false),
            ("import-ab", false),
            ("", false),
        ] {
            assert_eq!(LABEL.continues(label), expected, "{label}");
        }
    }

    #[test]
    fn every_history_is_attributed_to_its_writers() {
        let writers = [
            ("import-ab-7", Cause::Request),
            ("", Cause::LeaseExpired),
            ("", Cause::Request),
        ];
        for history in 0..3_usize.pow(6) {
            let writer_of = |revision: u32| history / 3_usize.pow(revision) % 3;
            let mut ownership = Ownership::default();
            for revision in (0..6).rev() {
                let (label, cause) = writers[writer_of(revision)];
                let stamp = Stamp {
                    label: label.to_string(),
                    cause: cause.into(),
                    ..Stamp::default()
                };
                let summary = RevisionSummary {
                    revision: revision.into(),
                    stamp: Some(stamp),
                    ..RevisionSummary::default()
                };
                ownership.add(LABEL, summary);
            }
            for revision in 0..6 {
                assert_eq!(ownership.is_own(revision.into()), writer_of(revision) == 0);
            }
            let has_client = (0..6).any(|revision| writer_of(revision) == 2);
            assert_eq!(ownership.check_exclusive().is_err(), has_client);
        }
    }
}
