//! Writes batches to the target in order, with many transactions in flight.
//!
//! Waiting for each transaction would limit the import to one per fsync, while the source commits many.
//! Concurrent requests can be reordered, so each transaction of a window is conditional on its predecessor.
//! Its *witness* is a key that it puts and that no earlier transaction of the window writes. With the target
//! at revision R:
//!
//! ```text
//! if                mod(a) <= R    put a, ...
//! if mod(a) > R and mod(b) <= R    put b, ...
//! if mod(b) > R and mod(c) <= R    put c, ...
//! ```
//!
//! A transaction that arrives early fails the first comparison, as do all after it, and the next window
//! starts there. The second comparison rejects a request that timed out and arrives after its retry. A
//! transaction without a witness ends the window.
//!
//! After an unknown outcome, the rest of the window is replayed. That is idempotent, also for create
//! revisions, because a window never creates a leased key that it has already written or deleted.
//!
//! Order matters because locks rank their participants by create revision. A sequence key would be simpler
//! than witnesses, but would be visible in the target.

use std::collections::HashSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use pontoon_client::{Condition, retry};
use pontoon_proto::pb::etcdserverpb::{Compare, TxnRequest};
use tonic::Code;

use super::migration::Migration;
use super::revision::current_revision;
use crate::terminal::error::CommandError;
use crate::tools::replication::batch::{Batch, Batches, Change, Overwrites};
use crate::tools::replication::report_retry;

/// The limits of a window. [`Writer::push`] writes once the queue has reached one of them.
const MAX_TXNS: usize = 256;
const MAX_OPS: usize = 4096;
const MAX_BYTES: usize = 4 << 20;
const RETRY_PAUSE: Duration = Duration::from_millis(200);

pub struct Writer<'a> {
    migration: &'a Migration,
    batches: Batches,
    /// The target's revision after the last window, if known.
    revision: Option<i64>,
    /// The size of the next window. It grows after a success, and shrinks to the applied part after a
    /// failure.
    window: usize,
}

impl<'a> Writer<'a> {
    pub fn new(migration: &'a Migration) -> Self {
        Writer {
            migration,
            batches: Batches::new(migration.max_ops, Overwrites::Merge),
            revision: None,
            window: MAX_TXNS / 8,
        }
    }

    /// Queues the changes of one revision, and writes while more than a window is waiting. The last batch,
    /// which may still change, is therefore never sent.
    pub async fn push(&mut self, changes: Vec<Change>) -> Result<(), CommandError> {
        let before = self.batches.queue.len();
        self.batches.push(changes);
        if self.batches.queue.len() > before {
            while self.has_full_window() {
                self.write_window().await?;
            }
        }
        Ok(())
    }

    /// Writes everything that is queued.
    pub async fn flush(&mut self) -> Result<(), CommandError> {
        while !self.batches.queue.is_empty() {
            self.write_window().await?;
        }
        Ok(())
    }

    fn has_full_window(&self) -> bool {
        let mut size = WindowSize::default();
        self.batches.queue.iter().any(|batch| !size.admit(batch))
    }

    /// Sends one window, and removes the batches that were applied from the queue.
    async fn write_window(&mut self) -> Result<(), CommandError> {
        let Migration {
            source,
            target,
            leases,
            written,
            ..
        } = self.migration;
        let mut revision = match self.revision.take() {
            Some(revision) => revision,
            None => retry(report_retry, || current_revision(target)).await?,
        };
        let txns = chain(self.batches.queue.iter().take(self.window), revision);
        let sent = txns.len();
        let changes = self.batches.queue.iter().flat_map(Batch::changes);
        let needed = changes.filter_map(|change| Some(change.pair()?.lease)).collect();
        leases.ensure_at_target(needed, source, target).await?;
        self.migration.check_exclusive().await?;

        // Tokio's cooperative yielding would reorder the requests.
        let requests = txns.into_iter().map(|txn| target.txn(txn));
        let responses = tokio::task::unconstrained(futures::future::join_all(requests)).await;
        let mut applied = 0;
        for response in responses {
            match response {
                Ok(response) if response.succeeded => {
                    revision = response.header.map_or(revision, |header| header.revision);
                    applied += 1;
                    continue;
                }
                Ok(_) => {}
                // NotFound: a lease has expired at the target. Its next renewal detects that and restarts the
                // copy.
                Err(error) if error.is_retryable() || error.code() == Some(Code::NotFound) => {
                    report_retry(&error);
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                Err(error) => return Err(error.into()),
            }
            break;
        }
        let batches = self.batches.queue.drain(..applied);
        let ops: usize = batches.map(|batch| batch.changes().len()).sum();
        written.fetch_add(ops as u64, Ordering::Relaxed);
        if applied == sent {
            self.revision = Some(revision);
            self.window = (self.window + self.window / 4 + 1).min(MAX_TXNS);
        } else {
            self.window = applied.max(1);
        }
        Ok(())
    }
}

#[derive(Default)]
struct WindowSize {
    txns: usize,
    ops: usize,
    bytes: usize,
}

impl WindowSize {
    /// Counts the batch, unless the window is already full.
    fn admit(&mut self, batch: &Batch) -> bool {
        if self.txns >= MAX_TXNS || self.ops >= MAX_OPS || self.bytes >= MAX_BYTES {
            return false;
        }
        self.txns += 1;
        self.ops += batch.changes().len();
        self.bytes += batch.bytes();
        true
    }
}

/// The transactions for as many leading batches as can share a window. `revision` is the target's.
fn chain<'a>(batches: impl Iterator<Item = &'a Batch>, revision: i64) -> Vec<TxnRequest> {
    let mut txns = Vec::new();
    let mut size = WindowSize::default();
    let mut touched: HashSet<&Bytes> = HashSet::new();
    let mut predecessor: Option<&Bytes> = None;
    for batch in batches {
        let mut changes = batch.changes().iter();
        let recreates =
            changes.any(|change| matches!(change, Change::Create(kv) if touched.contains(&kv.key)));
        // Comparisons could push an oversized batch over the request limit, so it is sent alone and without
        // any.
        let can_follow = predecessor.is_some() && !recreates && !batch.is_oversized();
        if !size.admit(batch) || !(txns.is_empty() || can_follow) {
            break;
        }
        let mut puts = batch
            .changes()
            .iter()
            .filter_map(|change| Some(&change.pair()?.key));
        let witness = puts.find(|key| !touched.contains(key) && !batch.is_oversized());
        let after = predecessor.map(|key| Condition::mod_revision(key).greater_than(revision));
        let once = witness.map(|key| Condition::mod_revision(key).less_than(revision + 1));
        txns.push(TxnRequest {
            compare: after.into_iter().chain(once).map(Compare::from).collect(),
            success: batch.ops(),
            failure: Vec::new(),
        });
        touched.extend(batch.changes().iter().map(Change::key));
        predecessor = witness;
    }
    txns
}

#[cfg(test)]
mod tests {
    use pontoon_proto::pb::etcdserverpb::compare::{CompareResult, TargetUnion};

    use super::*;
    use crate::tools::replication::batch::tests::pack;

    /// The comparisons of each transaction in the first window, with the target at revision 7.
    fn guards(revisions: &[&str]) -> Vec<String> {
        let guard = |compare: &Compare| {
            let sign = if compare.result() == CompareResult::Less {
                '<'
            } else {
                '>'
            };
            let Some(TargetUnion::ModRevision(revision)) = compare.target_union else {
                panic!("unexpected comparison: {compare:?}");
            };
            format!("{}{sign}{revision}", compare.key.escape_ascii())
        };
        let txns = chain(pack(revisions, Overwrites::Merge).queue.iter(), 7);
        let guards = |txn: &TxnRequest| txn.compare.iter().map(guard).collect::<Vec<_>>().join(" ");
        txns.iter().map(guards).collect()
    }

    #[test]
    fn each_transaction_depends_on_a_key_first_written_by_its_predecessor() {
        assert_eq!(guards(&["a b c", "a -d e", "+f"]), ["a<8", "a>7 e<8", "e>7 f<8"]);
    }

    #[test]
    fn transaction_without_a_witness_ends_the_window() {
        assert_eq!(guards(&["a b c", "a -d -e", "+f"]), ["a<8", "a>7"]);
    }

    #[test]
    fn recreated_leased_key_starts_a_new_window() {
        assert_eq!(guards(&["-a b", "+a"]), ["b<8"]);
    }
}
