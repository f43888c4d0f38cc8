//! A network of function calls between the members of a [`Cluster`](super::cluster::Cluster), which can be
//! partitioned.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::Stream;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::v2::RaftNetworkV2;
use openraft::network::{RPCOption, RaftNetworkFactory, stream_append_sequential};
use openraft::raft::{AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse};
use parking_lot::Mutex;
use pontoon_store::storage::fs::SimFs;
use tokio::sync::{oneshot, watch};

use crate::raft::log::log_store::LogStore;
use crate::raft::read_index::VoteClient;
use crate::raft::snapshot::{SnapshotFile, SnapshotStore};
use crate::raft::{LogId, Node, Raft, Snapshot, Types, Vote};

/// The requests that are acknowledged without being delivered. All other entries are lost.
#[derive(Clone, Copy)]
pub enum Invented {
    Heartbeats,
    /// Heartbeats, and the entries up to this one.
    AppendsUpTo(LogId),
}

type Requests = BoxStream<'static, AppendEntriesRequest<Types>>;
type Responses<'a> = BoxStream<'a, Result<AppendResult<Types>, RPCError<Types>>>;

/// The running members and the partitioned links.
#[derive(Default)]
pub struct SimNetwork {
    peers: Mutex<BTreeMap<u64, Peer>>,
    cut: Mutex<BTreeSet<(u64, u64)>>,
    /// Whether responses to vote requests are held back.
    hold_vote_responses: watch::Sender<bool>,
    /// Whether vote requests cross partitions.
    vote_requests_pass: AtomicBool,
    /// Whether the commit index is removed from appends.
    hides_commit_index: AtomicBool,
    invented: Mutex<Option<Invented>>,
    /// Receives the requests of the next replication session, in place of its follower.
    interceptor: Mutex<Option<oneshot::Sender<Requests>>>,
    /// The number of vote requests sent so far.
    pub vote_requests: watch::Sender<usize>,
}

impl SimNetwork {
    /// Partitions or heals the link between two members, in both directions.
    pub fn link(&self, a: u64, b: u64, up: bool) {
        let mut cut = self.cut.lock();
        for link in [(a, b), (b, a)] {
            if up {
                cut.remove(&link)
            } else {
                cut.insert(link)
            };
        }
    }

    /// Partitions the link in one direction.
    pub fn silence(&self, from: u64, to: u64) {
        self.cut.lock().insert((from, to));
    }

    /// Whether messages of one member reach another.
    pub fn can_reach(&self, from: u64, by: u64) -> bool {
        self.reach(from, by).is_ok()
    }

    pub fn restore(&self) {
        self.cut.lock().clear();
    }

    /// Lets only vote requests cross partitions.
    pub fn let_vote_requests_pass(&self, cross: bool) {
        self.vote_requests_pass.store(cross, Ordering::Relaxed);
    }

    /// Removes the commit index from appends, or stops doing so.
    pub fn hide_commit_index(&self, keep: bool) {
        self.hides_commit_index.store(keep, Ordering::Relaxed);
    }

    pub fn invent(&self, responses: Option<Invented>) {
        *self.invented.lock() = responses;
    }

    /// Returns the requests of the next replication session, which gets no responses.
    pub async fn intercept_session(&self) -> Requests {
        let (interceptor, requests) = oneshot::channel();
        *self.interceptor.lock() = Some(interceptor);
        requests.await.unwrap()
    }

    /// The running members.
    pub fn rafts(&self) -> Vec<Raft> {
        let peers = self.peers.lock();
        peers.values().map(|peer| peer.raft.clone()).collect()
    }

    /// Holds responses to vote requests back, or releases them.
    pub fn hold_vote_responses(&self, hold: bool) {
        self.hold_vote_responses.send_replace(hold);
    }

    pub fn insert(&self, id: u64, peer: Peer) {
        self.peers.lock().insert(id, peer);
    }

    pub fn remove(&self, id: u64) {
        self.peers.lock().remove(&id);
    }

    fn reach(&self, from: u64, to: u64) -> Result<Peer, Unreachable<Types>> {
        if self.cut.lock().contains(&(from, to)) {
            return Err(Unreachable::from_string("the link is partitioned"));
        }
        let peers = self.peers.lock();
        peers
            .get(&to)
            .cloned()
            .ok_or_else(|| Unreachable::from_string("the member is not running"))
    }
}

/// The parts of a member that the network uses.
#[derive(Clone)]
pub struct Peer {
    pub raft: Raft,
    pub disk: SimFs,
    pub log: LogStore,
}

/// One member's view of the network.
pub struct NetworkLinks {
    pub network: Arc<SimNetwork>,
    pub me: u64,
}

impl RaftNetworkFactory<Types> for NetworkLinks {
    type Network = Link;

    async fn new_client(&mut self, target: u64, _: &Node) -> Link {
        Link {
            network: self.network.clone(),
            me: self.me,
            target,
            is_for_heartbeats: false,
        }
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &Node) -> Link {
        Link {
            is_for_heartbeats: true,
            ..self.new_client(target, node).await
        }
    }
}

pub struct Link {
    network: Arc<SimNetwork>,
    me: u64,
    target: u64,
    is_for_heartbeats: bool,
}

impl Link {
    /// Makes the call if the request and the response can pass.
    async fn call<T, E: std::fmt::Display>(
        &self,
        call: impl AsyncFnOnce(Raft) -> Result<T, E>,
    ) -> Result<T, RPCError<Types>> {
        let Peer { raft, .. } = self.network.reach(self.me, self.target)?;
        let response = call(raft).await;
        self.network.reach(self.target, self.me)?;
        response.map_err(|error| RPCError::Unreachable(Unreachable::from_string(error.to_string())))
    }
}

impl RaftNetworkV2<Types> for Link {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        mut request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        if self.network.hides_commit_index.load(Ordering::Relaxed) {
            request.leader_commit = None;
        }
        let invented = *self.network.invented.lock();
        match invented {
            None => self.call(async |raft| raft.append_entries(request).await).await,
            Some(_) if self.is_for_heartbeats => Ok(Ok(request.prev_log_id)),
            Some(Invented::AppendsUpTo(last)) if request.prev_log_id < Some(last) => Ok(Ok(Some(last))),
            Some(_) => Err(Unreachable::from_string("the entries are lost").into()),
        }
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<Responses<'s>, RPCError<Types>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        let interceptor = self
            .network
            .interceptor
            .lock()
            .take_if(|_| !self.is_for_heartbeats);
        let Some(interceptor) = interceptor else {
            return stream_append_sequential(self, input, option);
        };
        assert!(interceptor.send(Box::pin(input)).is_ok());
        Box::pin(std::future::pending())
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.call(async |raft| raft.vote(request).await).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.call(async |raft| raft.pre_vote(request).await).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        _: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let unreachable = |error: String| StreamingError::Unreachable(Unreachable::from_string(error));
        let Peer { raft, disk, .. } = self.network.reach(self.me, self.target)?;
        let sent = copy(&snapshot, disk).map_err(|error| unreachable(error.to_string()))?;
        raft.install_full_snapshot(vote, sent)
            .await
            .map_err(|fatal| unreachable(fatal.to_string()))
    }
}

/// Writes a snapshot to a new directory of the receiver's disk.
fn copy(snapshot: &Snapshot, disk: SimFs) -> std::io::Result<Snapshot> {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let dir = PathBuf::from(format!("/received/{}", NEXT.fetch_add(1, Ordering::Relaxed)));
    SnapshotStore::open(Arc::new(disk), &dir)?.copy(&snapshot.snapshot, &snapshot.meta)
}

/// Vote requests of read-index rounds.
pub struct VoteRequests(pub NetworkLinks);

impl VoteClient for VoteRequests {
    async fn vote_of(&self, id: u64, _: &Node, _: Duration) -> Option<Vote> {
        let NetworkLinks { network, me } = &self.0;
        network.vote_requests.send_modify(|asked| *asked += 1);
        let mut held = network.hold_vote_responses.subscribe();
        held.wait_for(|held| !held).await.ok()?;
        let peer = if network.vote_requests_pass.load(Ordering::Relaxed) {
            network.peers.lock().get(&id)?.clone()
        } else {
            network.reach(*me, id).ok()?
        };
        peer.log.vote().unwrap()
    }

    fn round_trip(&self) -> Duration {
        Duration::ZERO
    }
}
