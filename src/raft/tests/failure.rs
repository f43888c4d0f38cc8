//! A Raft core that stops unexpectedly must stop the member. Otherwise the member would keep running without
//! serving requests.

use std::assert_matches;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use openraft::entry::RaftEntry;
use openraft::storage::RaftStateMachine;
use openraft::{EntryPayload, RaftSnapshotBuilder};
use pontoon_proto::pb::etcdserverpb::PutRequest;
use pontoon_proto::pb::pontoon::command::command::Op;
use pontoon_store::state::State;
use pontoon_store::storage::EngineDirs;
use pontoon_store::storage::fs::SimFs;
use pontoon_store::storage::wal::WalOptions;
use tokio::runtime::{Handle, Runtime};

use crate::raft::apply::applied_meta::AppliedMeta;
use crate::raft::apply::state_machine::{StateMachine, StateMachineContext};
use crate::raft::entry::new_log_id;
use crate::raft::fatal_error::{FatalErrorSignal, watch_core};
use crate::raft::identity::Identity;
use crate::raft::recovery::open::Options;
use crate::raft::replica::{ProposeError, Replica};
use crate::raft::resources::disk_space::DiskConfig;
use crate::raft::snapshot::SnapshotStore;
use crate::raft::{Entry, Node, Timing};

/// Timeout for each wait. It is generous because the machine may be busy.
const TIMEOUT: Duration = Duration::from_secs(60);
const ME: u64 = 1;

/// The leader of a cluster with one member.
async fn single_member(dir: &Path) -> Replica {
    single_member_on(Handle::current(), dir).await
}

async fn single_member_on(consensus: Handle, dir: &Path) -> Replica {
    let options = Options {
        wal_dir: "/wal".into(),
        has_log: false,
        snapshot_dir: "/snapshots".into(),
        engines: EngineDirs::small(dir.join("state")),
        disk: DiskConfig::unlimited(),
        wal: WalOptions::default(),
        store: pontoon_store::state::Options::small(),
        purge_limits: Default::default(),
        fs: Arc::new(SimFs::default()),
        trust_state: true,
        verify_snapshot: false,
        timing: Timing {
            heartbeat: Duration::from_millis(50),
            election: Duration::from_millis(500),
            is_adaptive: false,
        },
        leader_priority: 0,
        peer_tls: None,
        dial_overrides: BTreeMap::new(),
        consensus,
        snapshot_count: 0,
        identity: Arc::new(Identity::new(ME, 1, Box::new(|_| Ok(())))),
        lease_sink: Arc::new(|_| {}),
        feature_level_sink: Arc::new(|_| Ok(())),
        token_sink: Arc::new(|_| {}),
        metrics: Arc::default(),
        stage_bytes: 32 << 20,
        memory_pool: Arc::new(|| u64::MAX),
        voter_pools: BTreeMap::new(),
        journal: Arc::default(),
    };
    let replica = Replica::open(options).await.unwrap();
    let members = BTreeMap::from([(ME, Node::default())]);
    replica.initialize_cluster(members).await.unwrap();
    super::cluster::until("the member to become leader", || replica.is_leader()).await;
    replica
}

#[test(multi_thread)]
async fn unappliable_command_stops_the_member() {
    let dir = tempfile::tempdir().unwrap();
    let replica = single_member(dir.path()).await;
    let response = replica
        .proposals()
        .propose(Bytes::from_static(b"no command"))
        .await;
    assert_matches!(
        response,
        Err(ProposeError::Unknown(_)),
        "the outcome must be unknown: {response:?}"
    );
    let failure = tokio::time::timeout(TIMEOUT, replica.failure().wait()).await;
    let why = failure.unwrap();
    assert!(why.starts_with("cannot apply an entry: "), "{why}");
}

#[test]
fn read_index_is_confirmed_while_the_main_runtime_is_stalled() {
    let dir = tempfile::tempdir().unwrap();
    let consensus = Runtime::new().unwrap();
    // Its tasks run only within its own `block_on`.
    let main = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let replica = main.block_on(single_member_on(consensus.handle().clone(), dir.path()));
    let confirmed = async { while replica.read_indexes().read_index().await.is_err() {} };
    consensus.block_on(async { tokio::time::timeout(TIMEOUT, confirmed).await.unwrap() });
    main.block_on(replica.close()).unwrap();
}

#[test(multi_thread)]
async fn graceful_shutdown_is_not_a_fatal_error() {
    let dir = tempfile::tempdir().unwrap();
    let replica = single_member(dir.path()).await;
    replica.close().await.unwrap();
    // Run the replica's watcher task directly.
    watch_core(replica.raft().clone(), replica.failure().clone()).await;
    assert_eq!(replica.failure().wait().now_or_never(), None);
}

#[test(multi_thread)]
async fn non_consecutive_entry_stops_the_member() {
    let failure = FatalErrorSignal::default();
    let snapshots = SnapshotStore::open(Arc::new(SimFs::default()), Path::new("/snapshots")).unwrap();
    let context = StateMachineContext {
        failure: failure.clone(),
        ..super::context(Arc::new(snapshots))
    };
    let (state, _) = State::open(super::memory(), pontoon_store::state::Options::small()).unwrap();
    let mut machine = StateMachine::new(state, AppliedMeta::default(), context);
    for index in [0, 1, 3] {
        let payload = EntryPayload::Normal(super::command(super::put(1, 1)));
        let entry = Entry::new(new_log_id(1, 1, index), payload);
        let applied = machine.apply(futures::stream::iter([Ok((entry, None))])).await;
        assert_eq!(applied.is_ok(), index < 2);
    }
    let why = failure.wait().await;
    assert!(why.contains("entry 3 follows entry 1"), "{why}");
}

#[test(multi_thread)]
async fn disk_that_fills_during_a_snapshot_does_not_stop_the_member() {
    let fs = SimFs::default();
    let mut machine = super::state_machine(Arc::new(fs.clone()));
    super::apply(&mut machine, [super::put(0, 0)].into_iter()).await;
    let mut builder = machine.get_snapshot_builder().await;
    let first = builder.build_snapshot().await.unwrap();
    let large = (0..40).map(|key: u8| {
        Op::Put(PutRequest {
            key: vec![key].into(),
            value: vec![key; 100_000].into(),
            ..PutRequest::default()
        })
    });
    super::apply_from(&mut machine, 2, large).await;

    let mut builder = machine.try_create_snapshot_builder(false).await.unwrap();
    let used = fs.used();
    fs.set_capacity(Some(used + (3 << 20)));
    assert_eq!(builder.build_snapshot().await.unwrap().meta, first.meta);
    assert_eq!(fs.used(), used);

    fs.set_capacity(None);
    // A quota of the file system shows only when a write fails.
    for bytes in [0, 3 << 20] {
        let mut builder = machine.try_create_snapshot_builder(false).await.unwrap();
        fs.limit_space(bytes);
        assert_eq!(builder.build_snapshot().await.unwrap().meta, first.meta);
        assert_eq!(fs.used(), used);
    }

    fs.limit_space(u64::MAX);
    let mut builder = machine.try_create_snapshot_builder(false).await.unwrap();
    let last = builder.build_snapshot().await.unwrap().meta.last_log_id;
    assert_eq!(last.unwrap().index, 41);
}
