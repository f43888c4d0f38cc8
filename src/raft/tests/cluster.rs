//! A cluster in one process: the real log, state machine and snapshots on simulated disks, with openraft
//! between them, and a simulated network. Unlike tests with real processes, it can lose unsynced writes in a
//! power cut, stall a disk, or hold back a single message.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use openraft::async_runtime::WatchReceiver;
use pontoon_proto::pb::etcdserverpb::RangeRequest;
use pontoon_proto::pb::pontoon::command::command::Op;
use pontoon_store::state::Reader;
use pontoon_store::storage::Sizes;
use pontoon_store::storage::fs::{DiskOp, Fs, SimFs};
use pontoon_store::storage::wal::{Wal, WalOptions};
use tokio::sync::watch;

use super::context;
use super::sim_network::{NetworkLinks, Peer, SimNetwork, VoteRequests};
use crate::raft::apply::state_machine::StateMachine;
use crate::raft::log::log_store::LogStore;
use crate::raft::proposals::batcher::ProposalBatcher;
use crate::raft::proposals::forwarded::ForwardedProposals;
use crate::raft::read_index::ReadIndexBatcher;
use crate::raft::recovery::open::rebuild;
use crate::raft::snapshot::SnapshotStore;
use crate::raft::{LogId, Node, Raft, Timing};

/// Timeout for each wait. It is generous because the machine may be busy.
const TIMEOUT: Duration = Duration::from_secs(60);

/// After this time the outcome of a write counts as unknown.
const WRITE_LIMIT: Duration = Duration::from_secs(5);

/// Waits until `condition` holds.
pub async fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let end = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < end, "timed out waiting for {what}");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

/// A running member.
pub struct Member {
    pub raft: Raft,
    pub reader: Reader,
    pub forwarded_proposals: Arc<ForwardedProposals>,
    pub proposals: ProposalBatcher,
    pub disk: SimFs,
    pub read_indexes: ReadIndexBatcher,
    pub log: LogStore,
    wal: Wal,
    applied_index: watch::Receiver<u64>,
}

/// Members 0, 1 and 2.
pub struct Cluster {
    pub members: Vec<Member>,
    pub network: Arc<SimNetwork>,
    timing: Timing,
    elect: bool,
}

impl Cluster {
    /// Starts a cluster with member 0 as the leader. Without `elect` members campaign only through
    /// [`Cluster::elect`].
    pub async fn start(election: Duration, elect: bool) -> Cluster {
        let timing = Timing {
            heartbeat: election / 10,
            election,
            is_adaptive: false,
        };
        let mut cluster = Cluster {
            members: Vec::new(),
            network: Arc::default(),
            timing,
            elect,
        };
        for id in 0..3 {
            let disk = SimFs::default();
            disk.record();
            let member = cluster.open(id, disk).await;
            cluster.members.push(member);
        }
        let nodes: BTreeMap<u64, Node> = (0..3).map(|id| (id, Node::default())).collect();
        cluster.members[0].raft.initialize(nodes).await.unwrap();
        cluster.elect(0).await;
        cluster
    }

    /// Starts a cluster without automatic elections, and returns a write that all members have applied.
    pub async fn warm(election: Duration) -> (Cluster, LogId) {
        let cluster = Cluster::start(election, false).await;
        let last = cluster.must_put(0, "warm").await;
        cluster.all_applied(last.index).await;
        (cluster, last)
    }

    async fn open(&self, id: u64, disk: SimFs) -> Member {
        let fs: Arc<dyn Fs> = Arc::new(disk.clone());
        let options = WalOptions {
            segment_bytes: 1 << 14,
            log_id: id,
            sizes: Sizes::SMALL,
            ..WalOptions::default()
        };
        let wal = Wal::open(fs.clone(), &PathBuf::from("/wal"), options).unwrap();
        let snapshots = SnapshotStore::open(fs, &PathBuf::from("/snapshots")).unwrap();
        let log = LogStore::new(wal.clone());
        if let Some(at) = snapshots.last_log_id() {
            log.reconcile_with_snapshot(&at).unwrap();
        }
        let (state, applied_meta) = rebuild(&super::defragmenter(), &snapshots, Default::default()).unwrap();
        let mut context = context(Arc::new(snapshots));
        context.log = log.clone();
        let forwarded_proposals = context.forwarded_proposals.clone();
        let applied_index = context.applied.subscribe();
        let machine = StateMachine::new(state, applied_meta, context);
        let reader = machine.reader();
        let mut config = self.timing.config().unwrap();
        // There is no `Replica` here, so openraft's own timer starts elections.
        let election = self.timing.election.as_millis() as u64;
        config.election_timeout_min = election * 7 / 20;
        config.election_timeout_max = election * 11 / 20;
        config.enable_pre_vote = Some(true);
        config.max_in_snapshot_log_to_keep = 3;
        let links = || NetworkLinks {
            network: self.network.clone(),
            me: id,
        };
        let raft = Raft::new(id, Arc::new(config), links(), log.clone(), machine)
            .await
            .unwrap();
        raft.runtime_config().elect(self.elect);
        let peer = Peer {
            raft: raft.clone(),
            disk: disk.clone(),
            log: log.clone(),
        };
        self.network.insert(id, peer);
        let read_indexes = ReadIndexBatcher::start(
            raft.clone(),
            Arc::new(VoteRequests(links())),
            self.timing.election / 2,
        );
        Member {
            proposals: ProposalBatcher::start(raft.clone(), &tokio::runtime::Handle::current(), || 0),
            raft,
            reader,
            forwarded_proposals,
            disk,
            read_indexes,
            log,
            wal,
            applied_index,
        }
    }

    /// Simulates a power cut of a member, and restarts it. Of the operations that were not synced, the disk
    /// keeps those for which `keeps` returns true.
    pub async fn lose_power(&mut self, id: u64, keeps: impl FnMut(&DiskOp) -> bool) {
        let member = &self.members[id as usize];
        self.network.remove(id);
        let disk = member.disk.lose_power(keeps);
        // Its disk fails from now on, so the Raft core stops.
        let _ = member.raft.shutdown().await;
        let _ = member.wal.close();
        let restarted = self.open(id, disk).await;
        self.members[id as usize] = restarted;
    }

    pub fn is_leader(&self, id: u64) -> bool {
        self.members[id as usize].raft.is_leader()
    }

    /// Makes a member campaign until it is the leader.
    pub async fn elect(&self, id: u64) {
        let end = Instant::now() + TIMEOUT;
        while !self.is_leader(id) {
            assert!(Instant::now() < end, "member {id} is not elected");
            self.members[id as usize]
                .raft
                .trigger()
                .elect(false)
                .await
                .unwrap();
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Puts `key` through the member. An error means that the outcome is unknown.
    pub async fn put(&self, id: u64, key: &str) -> Result<LogId, String> {
        put(self.members[id as usize].raft.clone(), key.to_string()).await
    }

    /// Puts `key` through the member, and retries until it is acknowledged.
    pub async fn must_put(&self, id: u64, key: &str) -> LogId {
        let end = Instant::now() + TIMEOUT;
        loop {
            match self.put(id, key).await {
                Ok(log_id) => return log_id,
                Err(why) => assert!(Instant::now() < end, "{key} is not acknowledged: {why}"),
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Puts `key` through the current leader.
    pub async fn put_somewhere(&self, key: &str) -> LogId {
        self.put_elsewhere(u64::MAX, key).await
    }

    /// Puts `key` through the current leader, but not through the member `not`.
    pub async fn put_elsewhere(&self, not: u64, key: &str) -> LogId {
        let end = Instant::now() + TIMEOUT;
        loop {
            for id in (0..3).filter(|id| *id != not && self.is_leader(*id)) {
                if let Ok(log_id) = self.put(id, key).await {
                    return log_id;
                }
            }
            assert!(Instant::now() < end, "no member acknowledges {key}");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// The last entry that openraft considers applied. It may still wait for the apply thread.
    pub fn applied(&self, id: u64) -> Option<LogId> {
        let metrics = self.members[id as usize].raft.metrics();
        metrics.borrow_watched().last_applied
    }

    /// Waits until every member has applied `index`, and its reads show the result.
    pub async fn all_applied(&self, index: u64) {
        for id in 0..3 {
            let what = format!("member {id} to apply {index}");
            until(&what, || self.applied(id).is_some_and(|at| at.index >= index)).await;
            let applied_index = &self.members[id as usize].applied_index;
            until(&what, || *applied_index.borrow() >= index).await;
        }
    }

    pub fn holds(&self, id: u64, key: &str) -> bool {
        holds(&self.members[id as usize].reader, key)
    }

    /// The hash of each member's store.
    pub fn hashes(&self) -> Vec<(u32, i64, i64)> {
        let hash = |member: &Member| member.reader.hash_kv(0).unwrap();
        self.members.iter().map(hash).collect()
    }
}

pub fn holds(reader: &Reader, key: &str) -> bool {
    versions(reader, key) == 1
}

/// The version of a key, which is the number of puts.
pub fn versions(reader: &Reader, key: &str) -> i64 {
    let request = RangeRequest {
        key: Bytes::from(key.to_string()),
        ..RangeRequest::default()
    };
    let found = reader.range(&request).unwrap();
    found.kvs.first().map_or(0, |kv| kv.version)
}

pub async fn put(raft: Raft, key: String) -> Result<LogId, String> {
    let op = Op::Put(pontoon_proto::pb::etcdserverpb::PutRequest {
        value: Bytes::from(key.clone()),
        key: Bytes::from(key),
        ..Default::default()
    });
    let write = raft.client_write(super::command(op));
    match tokio::time::timeout(WRITE_LIMIT, write).await {
        Ok(Ok(written)) => Ok(*written.log_id()),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err("timeout".to_string()),
    }
}
