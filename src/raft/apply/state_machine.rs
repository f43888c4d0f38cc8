//! The state machine that openraft drives.
//!
//! openraft applies entries in a task that runs alongside the tasks that vote, send heartbeats and replicate.
//! The time to apply an entry depends on the client's request, and those tasks must not wait for it. A
//! dedicated apply thread ([`Applier`]) therefore works through a bounded queue in log order:
//!
//! ```text
//!   openraft's task   entries 3..9 ─┐  snapshot? ─┐  entries 10..11 ─┐
//!   apply thread                    └─► 3 … 9     └─► a view at 9    └─► 10 11
//! ```
//!
//! Waking that thread for every batch costs 10% of the write throughput. While the queue is empty, openraft's
//! task therefore applies entries inline, until it has spent [`TURN`] or a command exhausts its budget. The
//! rest of the batch is queued. Commands are not classified in advance; only the work that they actually do
//! counts.
//!
//! openraft considers entries applied once they are queued. Only their order depends on this: callers that
//! wait for an entry watch the applied index, and snapshots are taken through the same queue.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures::{Stream, StreamExt, TryStreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{OptionalSend, RaftSnapshotBuilder};
use parking_lot::Mutex;
use pontoon_store::state::{Reader, SnapshotSource, State};
use pontoon_store::storage::fs::{ReadFailure, is_disk_full};
use pontoon_store::threads::{self, Thread};
use tokio::sync::{mpsc, oneshot};

use super::applied_meta::AppliedMeta;
use super::applier::{Applier, CommittedEntry, Deadline};
pub use super::applier::{FeatureLevelSink, LeaseSink, StateMachineContext, TokenSink};
use super::entry_loader::EntryLoader;
use super::snapshot_loader::SnapshotLoader;
use crate::journal::{Event, Journal};
use crate::metrics::Metrics;
use crate::raft::fatal_error::FatalErrorSignal;
use crate::raft::log::deferred::placeholders;
use crate::raft::log::log_store::LogStore;
use crate::raft::recovery::repair::is_damaged_version;
use crate::raft::resources::disk_space::{Contents, Disk, Reservation};
use crate::raft::snapshot::{Need, SnapshotFile, SnapshotStore};
use crate::raft::{LogId, Raft, Snapshot, SnapshotMeta, StoredMembership, Types};

/// The maximum number of entries in a batch. It bounds how long the first entry waits for the last.
const MAX_BATCH: usize = 256;
/// The size limit of a batch, in bytes. The last entry may exceed it.
const MAX_BATCH_BYTES: usize = 1 << 20;
/// How long openraft's task reads and applies entries before it yields to heartbeats and votes.
const TURN: Duration = Duration::from_millis(5);

/// Delay between attempts to apply an entry that needs a damaged version.
const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(50);

const SKIPPED_SNAPSHOT: &str =
    "skipped a snapshot because the disk is too full: free some space, or give this member a larger disk";

/// A unit of work for the apply thread.
enum Task {
    /// A batch, and when it arrived.
    Apply(VecDeque<CommittedEntry>, tokio::time::Instant),
    Query(Box<dyn FnOnce(&mut Applier) + Send>),
}

/// The replicated state machine.
pub struct StateMachine {
    // Dropped before the queue is closed, so that the thread holds the last reference.
    applier: Arc<Mutex<Applier>>,
    tasks: mpsc::Sender<Task>,
    /// Tasks that the thread has not finished.
    unfinished: Arc<AtomicUsize>,
    failure: FatalErrorSignal,
    reader: Reader,
    log: LogStore,
    /// Turns an installed snapshot into a state.
    loader: SnapshotLoader,
    disk: Arc<Disk>,
    snapshots: Arc<SnapshotStore>,
    metrics: Arc<Metrics>,
    journal: Arc<Journal>,
}

impl StateMachine {
    /// Starts the apply thread. When the state machine is dropped, the thread persists everything and exits.
    pub fn new(state: State, applied_meta: AppliedMeta, context: StateMachineContext) -> Self {
        // With its last entry, a batch can have about twice its limit.
        let batches = context.stage_bytes / (2 * MAX_BATCH_BYTES);
        let (tasks, queue) = mpsc::channel(batches.max(1));
        let failure = context.failure.clone();
        let contents = Contents {
            log: context.log.clone(),
            reader: state.reader(),
            applied: context.applied.subscribe(),
        };
        let disk = Arc::new(Disk::new(
            context.disk.clone(),
            context.snapshots.clone(),
            Some(contents),
        ));
        let machine = StateMachine {
            tasks,
            unfinished: Arc::default(),
            failure: failure.clone(),
            reader: state.reader(),
            log: context.log.clone(),
            loader: SnapshotLoader::new(context.defragmenter.clone(), context.options.clone()),
            disk: disk.clone(),
            snapshots: context.snapshots.clone(),
            metrics: context.metrics.clone(),
            journal: context.journal.clone(),
            applier: Arc::new(Mutex::new(Applier::new(state, applied_meta, disk, context))),
        };
        let applier = machine.applier.clone();
        let unfinished = machine.unfinished.clone();
        Thread::start("apply", async move {
            run(&applier, queue, &unfinished, &failure).await;
        })
        .expect("failed to spawn the apply thread");
        machine
    }

    /// Applies the committed entries before openraft starts. Its own replay reads 64 entries at a time, whatever
    /// their size, which can exceed the memory of a small member at every start.
    pub async fn replay(&mut self) -> io::Result<()> {
        let (applied, _) = self.applied_state().await?;
        let Some(committed) = self
            .log
            .committed()?
            .filter(|committed| applied < Some(*committed))
        else {
            return Ok(());
        };
        // openraft installs a newer snapshot first, and reports missing entries.
        if applied < self.snapshots.last_log_id() || self.log.log_id_at(committed.index)? != Some(committed) {
            return Ok(());
        }
        let log = self.log.clone();
        let first = applied.map_or(0, |applied| applied.index + 1);
        let entries = placeholders(move |index| log.log_id_at(index), first, committed.index + 1);
        self.apply(entries.map_ok(|entry| (entry, None)).boxed()).await
    }

    /// Loads snapshots that are about to be installed.
    pub fn loader(&self) -> SnapshotLoader {
        self.loader.clone()
    }

    pub fn disk(&self) -> Arc<Disk> {
        self.disk.clone()
    }

    /// Reads the published state. Stays valid when a snapshot is installed.
    #[cfg(test)]
    pub fn reader(&self) -> Reader {
        self.reader.clone()
    }

    /// The whole state between two batches, and the last entry in it.
    pub async fn backup(&self) -> io::Result<(SnapshotSource, Option<LogId>)> {
        self.run_on_apply_thread(|applier| (applier.snapshot(), applier.applied_meta().applied))
            .await
    }

    /// Queues a task, and waits while the queue is full.
    async fn queue(&self, task: Task) -> io::Result<()> {
        self.unfinished.fetch_add(1, Ordering::AcqRel);
        self.tasks.send(task).await.map_err(|_| stopped())
    }

    /// Applies as much of a batch inline as the deadline and the budget allow, and queues the rest.
    async fn apply_batch(&self, mut batch: VecDeque<CommittedEntry>, deadline: Deadline) -> io::Result<()> {
        let arrived_at = tokio::time::Instant::now();
        // An inline batch must not overtake a queued task. Without such a task, the lock is also free.
        if self.unfinished.load(Ordering::Acquire) == 0 {
            let mut applier = self.applier.lock();
            // Only the apply thread may block until the engine has caught up.
            if !applier.is_ahead() {
                threads::without_disk_reads(|| applier.apply(arrived_at, &mut batch, Some(deadline)))?;
            }
        }
        if batch.is_empty() {
            return Ok(());
        }
        self.queue(Task::Apply(batch, arrived_at)).await
    }

    /// Runs `query` on the apply thread after all queued tasks, and returns its result.
    async fn run_on_apply_thread<T: Send + 'static>(
        &self,
        query: impl FnOnce(&mut Applier) -> T + Send + 'static,
    ) -> io::Result<T> {
        let (tx, rx) = oneshot::channel();
        let task = move |applier: &mut Applier| {
            // The receiver is gone if openraft is stopping.
            let _ = tx.send(query(applier));
        };
        self.queue(Task::Query(Box::new(task))).await?;
        rx.await.map_err(|_| stopped())
    }
}

fn stopped() -> io::Error {
    io::Error::other("the apply thread has stopped")
}

fn report(failure: &FatalErrorSignal, error: &io::Error) {
    failure.report(format!("cannot apply an entry: {error}"));
}

/// The apply thread.
async fn run(
    applier: &Mutex<Applier>,
    mut queue: mpsc::Receiver<Task>,
    unfinished: &AtomicUsize,
    failure: &FatalErrorSignal,
) {
    while let Some(task) = queue.recv().await {
        match task {
            Task::Query(query) => query(&mut applier.lock()),
            Task::Apply(mut batch, arrived_at) => loop {
                applier.lock().wait_until_persisted();
                if let Err(error) = applier.lock().apply(arrived_at, &mut batch, None) {
                    return report(failure, &error);
                }
                if batch.is_empty() {
                    break;
                }
                // The next entry needs a repair, and retrying it at once would spin.
                if applier.lock().is_blocked() {
                    tokio::time::sleep(REPAIR_POLL_INTERVAL).await;
                }
            },
        }
        // Only after the task is complete, because openraft's task applies inline as soon as this reaches 0.
        let before = unfinished.fetch_sub(1, Ordering::AcqRel);
        assert!(before > 0, "a task must be counted before it is queued");
    }
}

/// Takes the next batch from openraft. The batch ends at the deadline or after a permission change; see
/// [`State::publish`].
async fn next_batch<S>(
    entries: &mut S,
    loader: &mut EntryLoader<'_>,
    deadline: Deadline,
) -> io::Result<VecDeque<CommittedEntry>>
where
    S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
{
    let mut batch = VecDeque::with_capacity(entries.size_hint().0.min(MAX_BATCH));
    let mut bytes = 0;
    while batch.len() < MAX_BATCH && bytes < MAX_BATCH_BYTES {
        let Some((mut entry, responder)) = entries.try_next().await? else {
            break;
        };
        loader.load(&mut entry).await?;
        bytes += entry.size();
        let entry = CommittedEntry::new(entry, responder)?;
        let is_last = entry.may_change_permissions() || Deadline::now() >= deadline;
        batch.push_back(entry);
        if is_last {
            break;
        }
    }
    Ok(batch)
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        self.run_on_apply_thread(|applier| {
            let applied_meta = applier.applied_meta();
            (applied_meta.applied, applied_meta.membership.clone())
        })
        .await
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        let applied = async {
            let mut loader = EntryLoader::new(&self.log);
            let mut deadline = Deadline::now() + TURN;
            loop {
                let batch = next_batch(&mut entries, &mut loader, deadline).await?;
                if batch.is_empty() {
                    return Ok(());
                }
                self.apply_batch(batch, deadline).await?;
                if Deadline::now() >= deadline {
                    tokio::task::yield_now().await;
                    deadline = Deadline::now() + TURN;
                }
            }
        };
        applied.await.inspect_err(|error| report(&self.failure, error))
    }

    /// Writing a snapshot to a full disk would stop this member. Unless openraft cannot start without the
    /// snapshot, it is skipped, and the log is purged later.
    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<SnapshotBuilder> {
        // The current snapshot and the log may have the only copy of a version that the state has lost.
        if !force && self.reader.store().is_repairing() {
            return None;
        }
        let mut builder = self.get_snapshot_builder().await;
        let disk = self.disk.clone();
        let reserved = threads::spawn_blocking(move || {
            let source = builder.source.as_ref();
            builder.reservation = source.and_then(|(source, _)| disk.reserve_snapshot(source));
            builder
        });
        let builder = reserved.await.ok()?;
        if !force && builder.reservation.is_none() {
            tracing::warn!("{SKIPPED_SNAPSHOT}");
            return None;
        }
        Some(SnapshotBuilder {
            fallback: self.snapshots.current().filter(|_| !force),
            ..builder
        })
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        let source = self.run_on_apply_thread(|applier| (applier.snapshot(), applier.applied_meta().clone()));
        SnapshotBuilder {
            source: source.await.ok(),
            reservation: None,
            fallback: None,
            reader: self.reader.clone(),
            snapshots: self.snapshots.clone(),
            metrics: self.metrics.clone(),
            journal: self.journal.clone(),
        }
    }

    /// openraft neither votes nor responds to heartbeats until this returns. The state is therefore loaded in
    /// advance ([`SnapshotLoader::load_ahead`]), and only swapped in here.
    async fn install_snapshot(&mut self, meta: &SnapshotMeta, file: SnapshotFile) -> io::Result<()> {
        let loaded = self.loader.load(file.clone()).await?;
        let applied_meta = AppliedMeta::decode(loaded.raft_meta())?;
        if applied_meta.applied != meta.last_log_id {
            return Err(io::Error::other("the snapshot does not match its metadata"));
        }
        // The snapshot must be durable before it replaces the state, as the log before it is purged next.
        let snapshots = self.snapshots.clone();
        let meta = meta.clone();
        threads::spawn_blocking(move || snapshots.mark_installed(&file, &meta))
            .await
            .map_err(io::Error::other)??;
        let old = self
            .run_on_apply_thread(move |applier| {
                assert!(
                    applied_meta.applied >= applier.applied_meta().applied,
                    "a snapshot would undo applied entries"
                );
                applier.replace(loaded.install(), applied_meta)
            })
            .await?;
        // Dropping a state takes time proportional to its size, and openraft is waiting.
        threads::drop_in_background(old);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(self.snapshots.current())
    }
}

/// Writes one snapshot while apply continues.
pub struct SnapshotBuilder {
    /// `None` once it is used, or if the apply thread has stopped.
    source: Option<(SnapshotSource, AppliedMeta)>,
    reservation: Option<Reservation>,
    /// The result if the disk fills up. openraft stops at an error, but ignores a snapshot that it already has.
    fallback: Option<Snapshot>,
    reader: Reader,
    snapshots: Arc<SnapshotStore>,
    metrics: Arc<Metrics>,
    journal: Arc<Journal>,
}

impl RaftSnapshotBuilder<Types> for SnapshotBuilder {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let (source, applied_meta) = self.source.take().ok_or_else(stopped)?;
        let meta = SnapshotMeta {
            last_log_id: applied_meta.applied,
            last_membership: applied_meta.membership,
        };
        let snapshots = self.snapshots.clone();
        let started_at = Instant::now();
        let reservation = self.reservation.take();
        let has_fallback = self.fallback.is_some();
        let build = move || {
            // Without a fallback, an abort for lack of space would stop Raft.
            let optional = reservation.as_ref().filter(|_| has_fallback);
            snapshots.build(meta, source, optional.map_or(Need::Required, Need::Optional))
        };
        let built = threads::spawn_blocking(build).await.map_err(io::Error::other)?;
        if let Err(error) = &built
            && is_disk_full(error)
            && let Some(fallback) = self.fallback.take()
        {
            tracing::warn!("{SKIPPED_SNAPSHOT}");
            return Ok(fallback);
        }
        if let Err(error) = &built
            && is_damaged_version(error)
            && let Some(fallback) = self.fallback.take()
        {
            // The repair takes the next snapshot.
            return Ok(fallback);
        }
        if let Err(error) = &built
            && (ReadFailure::of(error) != ReadFailure::Other || is_damaged_version(error))
        {
            // The error stops Raft, so only a restart can repair the damage.
            self.reader.store().require_restart(error.to_string());
        }
        self.metrics.snapshots_taken.observe(started_at.elapsed());
        if let Ok(built) = &built {
            self.journal.record(Event::SnapshotTaken {
                upto: built.meta.last_log_id.map_or(0, |log_id| log_id.index),
                bytes: built.snapshot.size(),
                took_ms: started_at.elapsed().as_millis() as u64,
            });
        }
        built
    }
}

/// Calls [`StateMachine::backup`] on the state machine that `raft` owns. Returns `None` if Raft has stopped.
pub async fn backup(raft: &Raft) -> Option<(SnapshotSource, Option<LogId>)> {
    let backup = raft.with_state_machine(|state_machine| Box::pin(state_machine.backup()));
    backup.await.ok()?.ok()
}

/// Writes the current snapshot, whose metadata is `meta`, again from the state. openraft takes no snapshot
/// without a new entry. Returns `None` if one has been applied, if the disk has no room, or if Raft has stopped.
pub async fn rewrite_snapshot(
    raft: &Raft,
    snapshots: Arc<SnapshotStore>,
    disk: Arc<Disk>,
    meta: SnapshotMeta,
) -> Option<io::Result<()>> {
    let (source, last) = backup(raft).await?;
    if last != meta.last_log_id {
        return None;
    }
    let written = threads::spawn_blocking(move || {
        let reservation = disk.reserve_snapshot(&source)?;
        let written = snapshots.rewrite(&meta, source, Need::Optional(&reservation));
        (!written.as_ref().is_err_and(is_disk_full)).then_some(written)
    });
    written.await.ok()?
}

#[cfg(test)]
mod tests {
    use openraft::EntryPayload;
    use openraft::entry::RaftEntry;
    use pontoon_proto::pb::etcdserverpb::PutRequest;
    use pontoon_proto::pb::pontoon::command::command::Op;
    use pontoon_proto::pb::pontoon::command::{AuthChange, Command};
    use prost::Message;

    use super::*;
    use crate::raft::entry::new_log_id;
    use crate::raft::{CommandBytes, Entry};

    #[test(start_paused)]
    async fn permission_change_ends_batch() {
        let put = || Op::Put(PutRequest::default());
        let ops = [put(), Op::Auth(AuthChange::default()), put(), put()];
        let entries = ops.into_iter().enumerate().map(|(at, op)| {
            let command = Command {
                op: Some(op),
                ..Command::default()
            };
            let payload = EntryPayload::Normal(CommandBytes(command.encode_to_vec().into()));
            Ok((Entry::new(new_log_id(1, 1, at as u64), payload), None))
        });
        let mut entries = futures::stream::iter(entries);
        let log = crate::raft::tests::empty_log();
        let mut loader = EntryLoader::new(&log);
        let mut lengths = Vec::new();
        let deadline = Deadline::now() + TURN;
        while let Ok(batch) = next_batch(&mut entries, &mut loader, deadline).await
            && !batch.is_empty()
        {
            lengths.push(batch.len());
        }
        assert_eq!(lengths, [2, 2]);
    }
}
