//! Tests of the log, the state machine and snapshots together. openraft's own conformance suite runs on the
//! stores; the other files test clusters in one process, on simulated disks and a simulated network.

mod append_coalescing;
mod cluster;
mod crash;
mod failure;
mod forwarded_proposals;
mod lost_entries;
mod openraft_contracts;
mod read_index;
mod sim_network;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt, Stream, TryStreamExt};
use openraft::entry::RaftEntry;
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{OptionalSend, RaftSnapshotBuilder, StorageError};
use pontoon_proto::pb::etcdserverpb::{CompactionRequest, PutRequest};
use pontoon_proto::pb::pontoon::command::Command;
use pontoon_proto::pb::pontoon::command::command::Op;
use pontoon_store::state::{Options, State, TokenChange};
use pontoon_store::storage::Sizes;
use pontoon_store::storage::fs::{Fs, SimFs};
use pontoon_store::storage::wal::{Wal, WalOptions};
use pontoon_store::storage::{Engine, MemoryEngine};
use prost::Message;
use tokio::sync::{oneshot, watch};

use self::cluster::Cluster;
use super::apply::applied_meta::AppliedMeta;
use super::apply::defragmenter::Defragmenter;
use super::apply::state_machine::{StateMachine, StateMachineContext};
use super::entry::new_log_id;
use super::fatal_error::FatalErrorSignal;
use super::log::log_store::LogStore;
use super::snapshot::SnapshotStore;
use super::view::next_change;
use super::{CommandBytes, Entry, LogId, Snapshot, SnapshotMeta, StoredMembership, Timing, Types};
use crate::raft::resources::disk_space::DiskConfig;

/// The default heartbeat interval, with a fixed election timeout.
pub(super) const TIMING: Timing = Timing {
    heartbeat: Duration::from_millis(100),
    election: Duration::from_secs(1),
    is_adaptive: false,
};

fn memory() -> Arc<dyn Engine> {
    Arc::new(MemoryEngine::default())
}

/// Opens engines in memory.
fn defragmenter() -> Defragmenter {
    Defragmenter::new(Arc::new(|| Ok(memory())))
}

pub(super) fn empty_log() -> LogStore {
    let options = WalOptions {
        segment_bytes: 4096,
        sizes: Sizes::SMALL,
        ..WalOptions::default()
    };
    LogStore::new(Wal::open(Arc::new(SimFs::default()), &PathBuf::from("/wal"), options).unwrap())
}

fn context(snapshots: Arc<SnapshotStore>) -> StateMachineContext {
    StateMachineContext {
        stage_bytes: 32 << 20,
        log: empty_log(),
        snapshots,
        disk: DiskConfig::unlimited(),
        defragmenter: defragmenter(),
        options: Options::small(),
        applied: watch::channel(0).0,
        digests: Default::default(),
        lease_sink: Arc::new(|_| {}),
        feature_level_sink: Arc::new(|_| Ok(())),
        token_sink: Arc::new(|_| {}),
        members: watch::channel(()).0,
        change_feed: Default::default(),
        forwarded_proposals: Default::default(),
        failure: FatalErrorSignal::default(),
        metrics: Arc::default(),
        journal: Arc::default(),
        closed: oneshot::channel().0,
    }
}

fn state_machine(fs: Arc<dyn Fs>) -> StateMachine {
    let snapshots = SnapshotStore::open(fs, &PathBuf::from("/snapshots")).unwrap();
    let (state, _) = State::open(memory(), Options::small()).unwrap();
    StateMachine::new(state, AppliedMeta::default(), context(Arc::new(snapshots)))
}

/// The suite skips log indexes. This wrapper fills them with blank entries, because a gap stops the state
/// machine.
struct Gapless(StateMachine);

impl RaftStateMachine<Types> for Gapless {
    type SnapshotData = <StateMachine as RaftStateMachine<Types>>::SnapshotData;
    type SnapshotBuilder = <StateMachine as RaftStateMachine<Types>>::SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        self.0.applied_state().await
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        let mut next = self.0.applied_state().await?.0.map_or(0, |last| last.index + 1);
        while let Some((entry, responder)) = entries.try_next().await? {
            let LogId { leader_id, index } = entry.log_id;
            let blank = |index| Entry::new(LogId { leader_id, index }, openraft::EntryPayload::Blank);
            let missing = (next..index).map(|index| Ok((blank(index), None)));
            next = index + 1;
            let all = missing.chain([Ok((entry, responder))]);
            self.0.apply(futures::stream::iter(all)).await?;
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        self.0.get_snapshot_builder().await
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: Self::SnapshotData,
    ) -> io::Result<()> {
        self.0.install_snapshot(meta, snapshot).await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        self.0.get_current_snapshot().await
    }
}

struct Builder;

impl StoreBuilder<Types, LogStore, Gapless> for Builder {
    async fn build(&self) -> Result<((), LogStore, Gapless), StorageError<Types>> {
        let fs: Arc<dyn Fs> = Arc::new(SimFs::default());
        let options = WalOptions {
            segment_bytes: 1 << 16,
            sizes: Sizes::SMALL,
            ..WalOptions::default()
        };
        let wal = Wal::open(fs.clone(), &PathBuf::from("/wal"), options).unwrap();
        Ok(((), LogStore::new(wal), Gapless(state_machine(fs))))
    }
}

#[test(multi_thread)]
async fn stores_pass_openraft_conformance_suite() {
    Suite::test_all(Builder).await.unwrap();
}

/// Otherwise the leader counts its whole log as not yet stored on this member, and admits no further write.
#[test(multi_thread)]
async fn disk_report_of_an_empty_log_includes_the_applied_entries() {
    let mut state_machine = Gapless(state_machine(Arc::new(SimFs::default())));
    let log_id = crate::raft::entry::new_log_id(1, 1, 7);
    let entry = Entry::new(log_id, openraft::EntryPayload::Blank);
    let entries = futures::stream::iter([Ok((entry, None))]);
    state_machine.apply(entries).await.unwrap();
    let disk = state_machine.0.disk();
    cluster::until("the report to include the entry", || {
        disk.measure();
        disk.report().last_index == 7
    })
    .await;
}

fn command(op: Op) -> CommandBytes {
    let command = Command {
        header: None,
        op: Some(op),
    };
    CommandBytes(Bytes::from(command.encode_to_vec()))
}

/// Applies commands as openraft would.
async fn apply_entries(machine: &mut StateMachine, entries: impl Iterator<Item = (LogId, Op)>) {
    for (log_id, op) in entries {
        let payload = openraft::EntryPayload::Normal(command(op));
        let entry = <Entry as openraft::entry::RaftEntry>::new(log_id, payload);
        let entries = futures::stream::iter([Ok((entry, None))]);
        machine.apply(entries).await.unwrap();
    }
}

/// Applies commands starting at index `first`, and returns the last index.
async fn apply_from(machine: &mut StateMachine, first: u64, ops: impl Iterator<Item = Op>) -> u64 {
    let ops: Vec<Op> = ops.collect();
    let last = first + ops.len() as u64 - 1;
    let ids = (first..).map(|index| new_log_id(1, 1, index));
    apply_entries(machine, ids.zip(ops)).await;
    last
}

async fn apply(machine: &mut StateMachine, ops: impl Iterator<Item = Op>) -> u64 {
    apply_from(machine, 1, ops).await
}

fn put(key: u32, value: u32) -> Op {
    let key = Bytes::from(format!("key {key}"));
    let value = Bytes::from(format!("value {value}"));
    Op::Put(PutRequest {
        key,
        value,
        ..PutRequest::default()
    })
}

#[test(multi_thread)]
async fn installed_snapshot_reproduces_the_state() {
    let fs: Arc<dyn Fs> = Arc::new(SimFs::default());
    let mut from = state_machine(fs.clone());
    let writes = (0..3000).map(|at| put(at % 700, at));
    let compact = Op::Compact(CompactionRequest {
        revision: 1500,
        physical: false,
    });
    let last = apply(&mut from, writes.chain([compact])).await;
    let mut builder = from.get_snapshot_builder().await;
    // This write comes after the snapshot was begun, and is not in it.
    let before = from.reader().hash_kv(0).unwrap();
    apply_from(&mut from, last + 1, [put(1, 1)].into_iter()).await;
    let snapshot = builder.build_snapshot().await.unwrap();
    assert_eq!(snapshot.meta.last_log_id, Some(new_log_id(1, 1, last)));

    let (revoked_tx, mut revoked) = watch::channel(false);
    let snapshots = SnapshotStore::open(fs, &PathBuf::from("/snapshots")).unwrap();
    let context = StateMachineContext {
        token_sink: Arc::new(move |change| {
            let _ = revoked_tx.send(change == TokenChange::AllRevoked);
        }),
        ..context(Arc::new(snapshots))
    };
    let (state, _) = State::open(memory(), Options::small()).unwrap();
    let mut to = StateMachine::new(state, AppliedMeta::default(), context);
    let reader = to.reader();
    apply(&mut to, (0..50).map(|at| put(at, 0))).await;
    to.install_snapshot(&snapshot.meta, snapshot.snapshot)
        .await
        .unwrap();
    assert_eq!(to.applied_state().await.unwrap().0, Some(new_log_id(1, 1, last)));
    assert_eq!(
        reader.hash_kv(0).unwrap(),
        before,
        "a reader that was opened before sees the new state"
    );
    assert_eq!(reader.compacted(), 1500);
    assert!(
        *revoked.borrow_and_update(),
        "tokens are revoked, as a password may have changed in the skipped entries"
    );
}

/// openraft neither votes nor responds to heartbeats while it installs a snapshot, so loading must finish
/// beforehand.
#[test(multi_thread)]
async fn preloaded_snapshot_is_installed_without_reloading() {
    let mut from = state_machine(Arc::new(SimFs::default()));
    let last = apply(&mut from, (0..100).map(|at| put(at, at))).await;
    let sent = from.get_snapshot_builder().await.build_snapshot().await.unwrap();

    let fs = Arc::new(SimFs::default());
    let dir = PathBuf::from("/snapshots");
    let snapshots = Arc::new(SnapshotStore::open(fs.clone(), &dir).unwrap());
    let engines = Arc::new(AtomicUsize::new(0));
    let opened = engines.clone();
    let fresh_engine = move || {
        opened.fetch_add(1, Ordering::Relaxed);
        Ok(memory())
    };
    let context = StateMachineContext {
        defragmenter: Defragmenter::new(Arc::new(fresh_engine)),
        ..context(snapshots.clone())
    };
    let (state, _) = State::open(memory(), Options::small()).unwrap();
    let mut to = StateMachine::new(state, AppliedMeta::default(), context);
    let loader = to.loader();
    let ahead = loader
        .load_ahead(sent.clone(), snapshots.clone(), to.reader())
        .await;
    let ahead = ahead.unwrap();
    assert_eq!(engines.load(Ordering::Relaxed), 1);
    assert!(
        snapshots.current().is_none() && to.reader().revision() == 1,
        "nothing has changed yet"
    );
    to.install_snapshot(&ahead.meta, ahead.snapshot).await.unwrap();
    assert_eq!(
        engines.load(Ordering::Relaxed),
        1,
        "the snapshot was not loaded again"
    );
    assert_eq!(to.reader().revision(), 101);
    let current = snapshots.current().and_then(|current| current.meta.last_log_id);
    assert_eq!(current, Some(new_log_id(1, 1, last)));

    // A leader that missed the response resends the snapshot. The first copy stays intact.
    drop(
        loader
            .load_ahead(sent, snapshots.clone(), to.reader())
            .await
            .unwrap(),
    );
    let found = SnapshotStore::open(fs, &dir).unwrap().current().unwrap();
    assert!(!found.snapshot.value_files().is_empty());
    assert!(found.snapshot.records().unwrap().all(|record| record.is_ok()));
}

#[test(multi_thread)]
async fn next_change_ignores_earlier_changes() {
    let (cluster, _) = Cluster::warm(Duration::from_millis(500)).await;
    let changed = next_change(cluster.members[0].raft.server_metrics());
    assert!(
        changed.now_or_never().is_none(),
        "nothing changes on an idle leader"
    );
}

#[test(multi_thread)]
async fn stopped_raft_reports_no_changes() {
    let cluster = Cluster::start(Duration::from_millis(500), false).await;
    let raft = &cluster.members[0].raft;
    raft.shutdown().await.unwrap();
    let changed = next_change(raft.server_metrics());
    assert!(changed.now_or_never().is_none(), "a retry loop would spin");
}
