//! Reads the key-value pairs of a range in key order, one page at a time, from a revision or from a backup.

use std::collections::VecDeque;

use pontoon_client::{Client, ClientError, KeyPager};
use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::RangeRequest;
use pontoon_proto::pb::mvccpb::KeyValue;

use super::compacted_error;
use crate::commands::{BackupPairs, KeyRange};
use crate::terminal::error::CommandError;

/// A cursor over the pairs of a range at one revision.
pub struct Pairs<'a> {
    revision: i64,
    /// The cluster that the pairs are from, if that is known.
    cluster_id: Option<u64>,
    page: VecDeque<KeyValue>,
    source: Source<'a>,
}

enum Source<'a> {
    Cluster(Box<KeyPager<'a>>),
    Backup(BackupPairs),
    Exhausted,
}

impl<'a> Pairs<'a> {
    /// Reads at `revision`, or at the current revision if it is 0.
    pub async fn at(client: &'a Client, range: &KeyRange, revision: i64) -> Result<Pairs<'a>, CommandError> {
        let request = RangeRequest {
            key: range.key.clone(),
            range_end: range.range_end.clone(),
            revision,
            ..RangeRequest::default()
        };
        let pager = KeyPager::open(client, request).await;
        let pager = pager.map_err(|error| read_error(error, revision))?;
        Ok(Pairs {
            revision: pager.revision(),
            cluster_id: Some(pager.cluster_id()),
            page: VecDeque::new(),
            source: Source::Cluster(Box::new(pager)),
        })
    }

    pub fn of_backup(backup: BackupPairs) -> Pairs<'a> {
        Pairs {
            revision: backup.revision,
            cluster_id: backup.cluster_id,
            page: VecDeque::new(),
            source: Source::Backup(backup),
        }
    }

    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// The number of pairs in the range, if they are from a cluster.
    pub fn count(&self) -> usize {
        match &self.source {
            Source::Cluster(pager) => pager.count() as usize,
            Source::Backup(_) | Source::Exhausted => 0,
        }
    }

    pub fn is_between_pages(&self) -> bool {
        self.page.is_empty()
    }

    pub fn cluster_id(&self) -> Option<u64> {
        self.cluster_id
    }

    /// Returns the next pair without consuming it.
    pub async fn peek(&mut self) -> Result<Option<&KeyValue>, CommandError> {
        if self.page.is_empty() {
            self.read_page().await?;
        }
        Ok(self.page.front())
    }

    pub async fn next(&mut self) -> Result<Option<KeyValue>, CommandError> {
        self.peek().await?;
        Ok(self.page.pop_front())
    }

    /// Consumes all pairs up to and including `key`, and returns the pair of that key if it exists.
    pub async fn take(&mut self, key: &[u8]) -> Result<Option<KeyValue>, CommandError> {
        while self.peek().await?.is_some_and(|next| &next.key[..] <= key) {
            if let Some(pair) = self.page.pop_front().filter(|pair| pair.key == key) {
                return Ok(Some(pair));
            }
        }
        Ok(None)
    }

    async fn read_page(&mut self) -> Result<(), CommandError> {
        match &mut self.source {
            Source::Exhausted => {}
            Source::Backup(backup) => match backup.pairs.next() {
                Some(pair) => self.page.push_back(pair?),
                None => self.source = Source::Exhausted,
            },
            Source::Cluster(pager) => {
                let page = pager
                    .next_page()
                    .await
                    .map_err(|error| read_error(error, self.revision))?;
                self.page = page.unwrap_or_default().into();
            }
        }
        Ok(())
    }
}

fn read_error(error: ClientError, revision: i64) -> CommandError {
    match error.api_error() {
        Some(Error::Compacted) => compacted_error(revision),
        Some(Error::FutureRevision) => {
            CommandError::other(format!("cannot read revision {revision}: {error}"))
        }
        _ => error.into(),
    }
}
