//! Copies the source's key-value pairs at one revision. Source and target are both read in key order,
//! and only the differences are written. For an empty target, that is every key.
//!
//! Leased keys are written last, in the order of their create revisions, so that the queues of locks and
//! elections keep their order. Only their names are held in memory; the values are read again.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures::future::try_join_all;
use pontoon_client::{ClientError, KeyPager};
use pontoon_proto::pb::etcdserverpb::RangeRequest;
use pontoon_proto::pb::mvccpb::KeyValue;
use tokio::time::Instant;

use super::inherited::InheritedKeys;
use super::migration::{Migration, REPORT_INTERVAL};
use super::ownership::foreign_write;
use super::writer::Writer;
use crate::terminal::error::CommandError;
use crate::terminal::output;
use crate::tools::replication::batch::Change;
use crate::tools::replication::read_prefix;

const MAX_CONCURRENT_READS: usize = 32;

impl Migration {
    /// Makes the target equal to the source, and returns the source's revision that was copied. Of the keys that
    /// only the target has, it deletes those that the import has written.
    pub async fn copy(&self) -> Result<i64, CommandError> {
        self.leases.set_applied(0);
        loop {
            match self.copy_once().await {
                Err(CopyError::Compacted) => {
                    output::error_line(
                        "the source compacted the revision being copied: restarting from a newer revision",
                    );
                }
                Err(CopyError::Failed(failed)) => return Err(failed),
                Ok(revision) => return Ok(revision),
            }
        }
    }

    async fn copy_once(&self) -> Result<i64, CopyError> {
        let mut source = read_prefix(&self.source, Bytes::new()).await?;
        let mut target = read_prefix(&self.target, Bytes::new()).await?;
        let ownership = self.ownership_after(self.owns_after).await?;
        let mut writer = Writer::new(self);
        *self.inherited.lock() = InheritedKeys::default();
        let mut leased = Vec::new();
        let mut progress = Progress {
            copied: 0,
            reported: Instant::now(),
        };
        loop {
            let next_keys = source.peek().await?.into_iter().chain(target.peek().await?);
            let Some(key) = next_keys.map(|kv| &kv.key).min().cloned() else {
                break;
            };
            match (source.take(&key).await?, target.take(&key).await?) {
                (Some(kv), existing) if kv.lease != 0 => {
                    self.track_inherited(&kv);
                    leased.push(LeasedKey::new(&kv, existing.as_ref()));
                }
                (Some(kv), existing) => {
                    if !existing.is_some_and(|existing| is_same(&kv, &existing)) {
                        writer.push(vec![Change::Put(kv)]).await?;
                    }
                    progress.advance(source.count());
                }
                (None, Some(extra)) if ownership.is_own(extra.mod_revision) => {
                    if !self.spares(&key, extra.lease).await? {
                        writer.push(vec![Change::Delete(key)]).await?;
                    }
                }
                (None, _) if self.is_shared => {}
                (None, _) => return Err(foreign_write(&key).into()),
            }
        }
        self.copy_leased(leased, &source, &mut writer, &mut progress)
            .await?;
        writer.flush().await?;
        output::error_line(format!(
            "copied the source as of revision {}: {} keys, {} writes",
            source.revision(),
            source.count(),
            self.written.load(Ordering::Relaxed)
        ));
        Ok(source.revision())
    }

    /// Keeps the oldest keys that the target already has in the right order, and recreates all later ones.
    async fn copy_leased(
        &self,
        mut keys: Vec<LeasedKey>,
        source: &KeyPager<'_>,
        writer: &mut Writer<'_>,
        progress: &mut Progress,
    ) -> Result<(), CopyError> {
        keys.sort_by_key(|key| key.source_create_revision);
        let (in_order, later) = keys.split_at(ordered_prefix(&keys));
        for key in later.iter().filter(|key| key.target_create_revision.is_some()) {
            writer.push(vec![Change::Delete(key.key.clone())]).await?;
        }
        progress.copied += in_order.iter().filter(|key| key.is_same).count();
        let updates = in_order.iter().filter(|key| !key.is_same).map(|key| (key, false));
        let read = async |(key, is_new): (&LeasedKey, bool)| {
            let request = RangeRequest {
                key: key.key.clone(),
                revision: source.revision(),
                ..RangeRequest::default()
            };
            let pairs = self.source.range(request).await?.kvs.into_iter();
            let change = if is_new { Change::Create } else { Change::Put };
            Ok::<_, ClientError>(pairs.map(change).collect::<Vec<_>>())
        };
        let all: Vec<_> = updates.chain(later.iter().map(|key| (key, true))).collect();
        // No read stays in flight during a write, which can take longer than the read's timeout.
        for keys in all.chunks(MAX_CONCURRENT_READS) {
            for changes in try_join_all(keys.iter().map(|key| read(*key))).await? {
                writer.push(changes).await?;
                progress.advance(source.count());
            }
        }
        Ok(())
    }
}

fn is_same(source: &KeyValue, target: &KeyValue) -> bool {
    source.value == target.value && source.lease == target.lease
}

/// A leased key of the source, and its state at the target.
struct LeasedKey {
    key: Bytes,
    source_create_revision: i64,
    target_create_revision: Option<i64>,
    /// Whether the target has the same value and lease.
    is_same: bool,
}

impl LeasedKey {
    fn new(source: &KeyValue, target: Option<&KeyValue>) -> LeasedKey {
        LeasedKey {
            // A slice would keep the whole page in memory.
            key: Bytes::copy_from_slice(&source.key),
            source_create_revision: source.create_revision,
            target_create_revision: target.map(|kv| kv.create_revision),
            is_same: target.is_some_and(|target| is_same(source, target)),
        }
    }
}

/// The number of leading keys that exist at the target and were created there in the same order.
fn ordered_prefix(keys: &[LeasedKey]) -> usize {
    let mut count = 0;
    let mut newest = Some(0);
    for group in keys.chunk_by(|a, b| a.source_create_revision == b.source_create_revision) {
        let created = group.iter().map(|key| key.target_create_revision);
        // `None`, a missing key, is less than any revision.
        if created.clone().any(|revision| revision <= newest) {
            break;
        }
        newest = created.max().flatten();
        count += group.len();
    }
    count
}

struct Progress {
    copied: usize,
    reported: Instant,
}

impl Progress {
    fn advance(&mut self, total: i64) {
        self.copied += 1;
        if self.reported.elapsed() >= REPORT_INTERVAL {
            self.reported = Instant::now();
            output::error_line(format!("copied {} of {total} keys", self.copied));
        }
    }
}

enum CopyError {
    Compacted,
    Failed(CommandError),
}

impl From<CommandError> for CopyError {
    fn from(failed: CommandError) -> Self {
        CopyError::Failed(failed)
    }
}

impl From<ClientError> for CopyError {
    fn from(error: ClientError) -> Self {
        match error.code() {
            Some(tonic::Code::OutOfRange) => CopyError::Compacted,
            _ => CopyError::Failed(error.into()),
        }
    }
}
