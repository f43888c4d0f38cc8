//! The server side of the RPCs between members.
//!
//! Each request names the member and the cluster that it is for, and is refused by any other one
//! ([`Identity::check`]). Exempt are `Identify` and `Join`, by which members discover each other. Membership
//! changes go through a queue to the membership manager (`server/members`).

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use futures::future::ready;
use futures::{Stream, StreamExt, stream};
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, TransferLeaderRequest, VoteRequest};
use pontoon_proto::pb::pontoon::peer;
use pontoon_proto::pb::pontoon::peer::peer_server::{Peer, PeerServer};
use pontoon_transport::tls::keyring::Outsider;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tonic::{Request, Response, Status, Streaming};

use super::network::{MAX_MESSAGE, wire_vote};
use crate::raft::entry::{from_wire_log_id, from_wire_vote, to_wire_log_id, to_wire_vote};
use crate::raft::fatal_error::stopping;
use crate::raft::identity::{Contact, Identity};
use crate::raft::proposals::forward_codec::ForwardResult;
use crate::raft::replica::votes::VoteKind;
use crate::raft::replica::{InboundProbes, Replica};
use crate::raft::snapshot::SnapshotStore;
use crate::raft::{Entry, Role, Types};

/// Requests of one stream that are processed concurrently.
const MAX_CONCURRENT: usize = 64;
/// The default of `--initial-cluster-token`.
const DEFAULT_TOKEN: &str = "etcd-cluster";

/// The data that a member returns from `Identify`.
#[derive(Debug, Clone, Default)]
pub struct PeerInfo {
    /// `--name`.
    pub name: String,
    /// `--initial-advertise-peer-urls`.
    pub peer_urls: Vec<String>,
    /// Whether those URLs are only a guess, which never replaces the ones that the cluster has stored.
    pub are_urls_guessed: bool,
    /// `--initial-cluster-token`.
    pub token: String,
    /// `--initial-cluster`, sorted, as text.
    pub initial_cluster: String,
    /// Hash of the backup that it was restored from; empty if it was not.
    pub restored: String,
    /// The highest feature level that it supports.
    pub feature_level: u32,
    /// Whether it has `--restore-from`.
    pub expects_restore: bool,
    /// A cluster that existed before it had one, or 0. Shared by all clones.
    pub earlier_cluster_id: Arc<AtomicU64>,
    /// The last entry of that cluster's data, if it has set that aside.
    pub earlier_last_entry: Option<peer::LogId>,
    /// Whether it is about to shut down. Shared by all clones.
    pub is_leaving: Arc<AtomicBool>,
}

impl PeerInfo {
    /// Builds the `Identify` response.
    pub fn reply(&self, replica: &Replica) -> peer::IdentifyReply {
        let identity = replica.identity();
        let membership = replica.membership_status();
        let has_data = membership.nodes.contains_key(&identity.member_id());
        let last_entry = replica.log().last_log_id().ok().flatten().filter(|_| has_data);
        let voter_sets = membership.voter_sets.into_iter().map(Vec::from_iter);
        let contact = identity.foreign_cluster().unwrap_or_default();
        peer::IdentifyReply {
            removed: false,
            member_id: identity.member_id(),
            name: self.name.clone(),
            cluster_id: identity.cluster_id(),
            key: identity.cluster_keys().map(|keys| keys.status()),
            initial_cluster: self.initial_cluster.clone(),
            restored: self.restored.clone(),
            sought_by: contact.cluster_id,
            sought_by_member: contact.member(),
            feature_level: self.feature_level,
            position: Some(replica.rollback().position()),
            original_url: String::new(),
            lacks_quorum: !replica.health().has_leader(),
            earlier_cluster_id: self.earlier_cluster_id.load(Ordering::SeqCst),
            expects_restore: self.expects_restore,
            is_leaving: self.is_leaving.load(Ordering::SeqCst),
            last_entry: last_entry.as_ref().map(to_wire_log_id),
            earlier_last_entry: self.earlier_last_entry,
            voter_sets: voter_sets.map(|ids| peer::VoterSet { ids }).collect(),
            peer_urls: Vec::new(),
            sender: None,
            yield_reason: identity.other_clusters().yield_reason().unwrap_or_default(),
        }
    }

    /// The `Identify` request by which this member announces its cluster and its URLs.
    pub fn announcement(&self, replica: &Replica) -> peer::IdentifyRequest {
        let identity = replica.identity();
        peer::IdentifyRequest {
            token: self.token.clone(),
            name: self.name.clone(),
            cluster_id: identity.cluster_id(),
            member_id: identity.member_id(),
            peer_urls: self.advertised_urls(replica),
            run: identity.run(),
            ..Default::default()
        }
    }

    /// The URLs that this member advertises. An operator may have changed its record with `member update`.
    /// The flag takes precedence only if it has changed since then (see `state/cluster.rs`).
    pub fn advertised_urls(&self, replica: &Replica) -> Vec<String> {
        let me = replica.identity().member_id();
        let mut records = replica.reader().members().into_iter();
        match records.find(|record| record.id == me) {
            Some(own) if self.are_urls_guessed || own.told_peer_urls == self.peer_urls => own.peer_urls,
            None if self.are_urls_guessed
                && let Some(node) = replica.membership_status().nodes.get(&me) =>
            {
                node.peer_urls.to_vec()
            }
            _ => self.peer_urls.clone(),
        }
    }
}

/// A membership change request and its reply channel.
pub enum MembershipRequest {
    /// Forwarded by another member, for its client.
    Change(
        peer::change_members_request::Change,
        oneshot::Sender<peer::ChangeMembersReply>,
    ),
    /// From a process that wants to join.
    Join(peer::JoinRequest, oneshot::Sender<peer::JoinReply>),
}

/// Serves lease times; implemented by the lessor.
#[tonic::async_trait]
pub trait LeaseClock: Send + Sync {
    /// Handles a batch of queries, or refuses them.
    async fn respond(&self, request: peer::LeaseClockRequest) -> peer::LeaseClockReply;
}

/// Reports this member's status and new journal records; implemented by the server.
pub trait StatusSource: Send + Sync {
    fn reply(&self, request: peer::LookRequest) -> peer::LookReply;
}

/// The gRPC service for peer requests.
pub struct PeerService {
    replica: Replica,
    identity: Arc<Identity>,
    info: PeerInfo,
    membership_requests: mpsc::Sender<MembershipRequest>,
    lease_clock: Arc<dyn LeaseClock>,
    /// Runs the lease clock's queries, which must not wait for client connections.
    lease_runtime: Handle,
    status: Arc<dyn StatusSource>,
    /// Runs state reads and slow work, because this service shares a runtime with votes and heartbeats.
    background: Handle,
}

impl PeerService {
    /// The service, ready to be added to a gRPC server. It may run on a different runtime.
    pub fn server(
        replica: Replica,
        info: PeerInfo,
        membership_requests: mpsc::Sender<MembershipRequest>,
        lease_clock: Arc<dyn LeaseClock>,
        lease_runtime: Handle,
        status: Arc<dyn StatusSource>,
    ) -> PeerServer<PeerService> {
        let service = PeerService {
            identity: replica.identity().clone(),
            replica,
            info,
            membership_requests,
            lease_clock,
            lease_runtime,
            status,
            background: Handle::current(),
        };
        PeerServer::new(service)
            .max_decoding_message_size(MAX_MESSAGE)
            .max_encoding_message_size(MAX_MESSAGE)
    }

    /// A member that was added later may have been started without the cluster's token.
    fn knows_token(&self) -> bool {
        let own = self.replica.view().node(self.identity.member_id());
        self.info.token != DEFAULT_TOKEN || own.is_some_and(|node| node.role == Role::Initial)
    }

    async fn run_in_background<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, Status> {
        self.background.spawn(task).await.map_err(stopping)
    }
}

/// Refuses a request for another member or cluster, or from a copy of a running member. Stops this member if
/// the sender has seen more of its log than it has.
fn check_target(replica: &Replica, target: Option<peer::Target>) -> Result<(), Status> {
    replica.identity().check(target)?;
    let target = target.unwrap_or_default();
    replica.duplicates().check_sender(&target)?;
    replica.rollback().check_seen(&target)
}

/// Updates the addresses of a member of this cluster from its request. If the sender is a copy of a running
/// member, returns the URL of the original instead.
async fn update_addresses(replica: &Replica, request: &peer::IdentifyRequest) -> Option<String> {
    let id = request.member_id;
    let is_member = replica.reader().members().iter().any(|member| member.id == id);
    if !is_member || id == replica.identity().member_id() {
        return None;
    }
    replica
        .duplicates()
        .move_member(id, request.run, &request.peer_urls)
        .await
}

/// Notes a sender that claims to be a member, at a URL that this member does not store. It may have joined or moved
/// while this member was down, and be the only source of the current key.
fn record_if_unknown(replica: &Replica, request: &peer::IdentifyRequest) {
    if let Some(keys) = replica.identity().cluster_keys()
        && let Some(url) = request.peer_urls.first()
        && find_listing(replica, &request.peer_urls).is_none()
        && !replica.reader().is_removed(request.member_id)
    {
        keys.record_unknown_peer(url);
    }
}

/// The member of this cluster that has one of these peer URLs.
fn find_listing(replica: &Replica, peer_urls: &[String]) -> Option<peer::Listing> {
    replica.reader().members().into_iter().find_map(|record| {
        let peer_url = record.peer_urls.into_iter().find(|url| peer_urls.contains(url))?;
        let name = record.name;
        Some(peer::Listing { name, peer_url })
    })
}

type Replies<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl Peer for PeerService {
    async fn identify(
        &self,
        request: Request<peer::IdentifyRequest>,
    ) -> Result<Response<peer::IdentifyReply>, Status> {
        let is_outsider = request.extensions().get::<Outsider>().is_some();
        let request = request.into_inner();
        let is_ours = request.cluster_id != 0 && request.cluster_id == self.identity.cluster_id();
        if !is_ours {
            self.identity.record_foreign_cluster(Contact {
                cluster_id: request.cluster_id,
                member_id: request.member_id,
                name: request.name.clone(),
            });
            self.identity.other_clusters().record(&request, is_outsider);
        }
        // Members that do not share a cluster id yet recognize each other by the token.
        if !is_ours && request.token != self.info.token {
            return Err(Status::failed_precondition("other --initial-cluster-token"));
        }
        if let Some(keys) = self
            .identity
            .cluster_keys()
            .filter(|_| is_ours && request.is_changing_key)
        {
            keys.request_check();
        }
        let sender = (!is_ours).then(|| find_listing(&self.replica, &request.peer_urls));
        let (replica, info) = (self.replica.clone(), self.info.clone());
        let checked = self.run_in_background(async move {
            if !is_ours {
                return Default::default();
            }
            record_if_unknown(&replica, &request);
            // A sender without credentials must not redirect the traffic for a member.
            let original_url = if is_outsider {
                None
            } else {
                update_addresses(&replica, &request).await
            };
            let removed = replica.reader().is_removed(request.member_id);
            (removed, original_url, info.advertised_urls(&replica))
        });
        let (removed, original_url, peer_urls) = checked.await?;
        Ok(Response::new(peer::IdentifyReply {
            removed,
            peer_urls,
            sender: sender.flatten(),
            original_url: original_url.unwrap_or_default(),
            ..self.info.reply(&self.replica)
        }))
    }

    type AppendStream = Replies<peer::AppendReply>;

    async fn append(
        &self,
        request: Request<Streaming<peer::AppendRequest>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        let mut messages = request.into_inner();
        let Some(first) = messages.message().await? else {
            return Err(Status::invalid_argument("append stream without a request"));
        };
        check_target(&self.replica, first.target)?;
        // A read error ends the stream, and the leader opens a new one.
        let rest = messages.scan((), |(), message| ready(message.ok()));
        let replica = self.replica.clone();
        let backlog = replica.log().backlog().clone();
        let replies = stream::once(ready(first))
            .chain(rest)
            .then(move |request| {
                let backlog = backlog.clone();
                // Flow control then slows the leader down to the speed of this member's disk.
                async move {
                    backlog.wait_for_room().await;
                    request
                }
            })
            .map(move |request| {
                replica.record_leader_contact(request.vote);
                let room = replica.disk().reserve_entries(&request.entries);
                let replica = replica.clone();
                async move {
                    let Some(_room) = room else {
                        // The leader backs off before it retries.
                        return Err(Status::unavailable("this member's disk is full"));
                    };
                    let result = append(&replica, request).await?;
                    Ok(append_reply(result, &replica))
                }
            })
            .buffered(MAX_CONCURRENT);
        Ok(Response::new(Box::pin(replies)))
    }

    async fn heartbeat(
        &self,
        request: Request<peer::AppendRequest>,
    ) -> Result<Response<peer::AppendReply>, Status> {
        let request = request.into_inner();
        check_target(&self.replica, request.target)?;
        self.replica.record_leader_contact(request.vote);
        let result = heartbeat(&self.replica, request).await?;
        Ok(Response::new(append_reply(result, &self.replica)))
    }

    async fn vote(&self, request: Request<peer::VoteRequest>) -> Result<Response<peer::VoteReply>, Status> {
        let request = request.into_inner();
        check_target(&self.replica, request.target)?;
        let raft_request = VoteRequest::new(wire_vote(request.vote)?, request.last.map(from_wire_log_id));
        let kind = match (request.pre_vote, request.leadership_transfer) {
            (true, _) => VoteKind::PreVote,
            (false, true) => VoteKind::Transfer,
            (false, false) => VoteKind::Election,
        };
        // What is in the log before the vote reaches the disk before it.
        let last_before = self.replica.log().last_log_id()?;
        let reply = self.replica.handle_vote(&raft_request, kind).await?;
        self.replica
            .peers()
            .record_vote_response(&raft_request, request.pre_vote, &reply);
        Ok(Response::new(peer::VoteReply {
            vote: Some(to_wire_vote(&reply.vote)),
            granted: reply.vote_granted,
            last_is_durable: reply.vote_granted && !request.pre_vote && reply.last_log_id == last_before,
            last: reply.last_log_id.as_ref().map(to_wire_log_id),
            position: Some(self.replica.rollback().position()),
        }))
    }

    async fn confirm_vote(
        &self,
        request: Request<peer::ConfirmVoteRequest>,
    ) -> Result<Response<peer::ConfirmVoteReply>, Status> {
        let peer::ConfirmVoteRequest { target, padding } = request.into_inner();
        check_target(&self.replica, target)?;
        let vote = self.replica.log().vote()?;
        Ok(Response::new(peer::ConfirmVoteReply {
            padding,
            vote: vote.as_ref().map(to_wire_vote),
            disk_is_low: self.replica.disk().is_low(),
        }))
    }

    type ProbeStream = Replies<peer::ProbeReply>;

    async fn probe(
        &self,
        request: Request<Streaming<peer::ProbeRequest>>,
    ) -> Result<Response<Self::ProbeStream>, Status> {
        let replica = self.replica.clone();
        let mut inbound = InboundProbes::new(replica.clone());
        let replies = request.into_inner().map(move |probe| {
            let probe = probe?;
            check_target(&replica, probe.target)?;
            Ok(inbound.respond(probe))
        });
        Ok(Response::new(Box::pin(replies)))
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<peer::SnapshotChunk>>,
    ) -> Result<Response<peer::SnapshotReply>, Status> {
        let mut chunks = request.into_inner();
        let (head, first) = SnapshotStore::receive_head(&mut chunks).await?;
        check_target(&self.replica, head.target)?;
        let vote = self
            .replica
            .installer()
            .install_snapshot(head, first, chunks)
            .await?;
        Ok(Response::new(peer::SnapshotReply {
            vote: Some(to_wire_vote(&vote)),
        }))
    }

    type FetchSnapshotStream = Replies<peer::SnapshotChunk>;

    async fn fetch_snapshot(
        &self,
        request: Request<peer::FetchSnapshotRequest>,
    ) -> Result<Response<Self::FetchSnapshotStream>, Status> {
        let request = request.into_inner();
        check_target(&self.replica, request.target)?;
        // A member that waits for a snapshot has no other way to learn of its removal.
        if self
            .replica
            .reader()
            .is_removed(request.target.unwrap_or_default().sender)
        {
            return Err(Status::permission_denied(
                "the requesting member was removed from the cluster",
            ));
        }
        let replica = self.replica.clone();
        let chunks = self.run_in_background(async move {
            let current = replica.repair().snapshot_for_repair(request.min_index).await?;
            Ok::<_, Status>(current.snapshot.chunks(None, None)?)
        });
        Ok(Response::new(Box::pin(chunks.await??.map(Ok))))
    }

    async fn transfer_leader(
        &self,
        request: Request<peer::TransferLeaderRequest>,
    ) -> Result<Response<peer::TransferLeaderReply>, Status> {
        let request = request.into_inner();
        check_target(&self.replica, request.target)?;
        let raft_request = TransferLeaderRequest::new(
            wire_vote(request.from)?,
            request.to,
            request.last.map(from_wire_log_id),
        );
        let accepted = self.replica.transfers().accept_transfer(raft_request).await;
        let refused = accepted.err().unwrap_or_default();
        Ok(Response::new(peer::TransferLeaderReply { refused }))
    }

    type ForwardStream = Replies<peer::ForwardReply>;

    async fn forward(
        &self,
        request: Request<Streaming<peer::ForwardRequest>>,
    ) -> Result<Response<Self::ForwardStream>, Status> {
        let batches = request.into_inner().scan((), |(), batch| ready(batch.ok()));
        let replica = self.replica.clone();
        // The sender takes a refusal for the outcome of all later batches, so none of them may be proposed.
        let mut checked = Ok(());
        let propose = move |batch: peer::ForwardRequest| {
            if checked.is_ok() {
                checked = check_target(&replica, batch.target);
            }
            let replica = replica.clone();
            let checked = checked.clone();
            async move {
                checked?;
                let (results, committed) = replica.proposals().propose_forwarded(batch).await;
                Ok(peer::ForwardReply {
                    results: results.into_iter().map(ForwardResult::into_wire).collect(),
                    committed: committed.as_ref().map(to_wire_log_id),
                })
            }
        };
        Ok(Response::new(Box::pin(
            batches.map(propose).buffered(MAX_CONCURRENT),
        )))
    }

    async fn fence(
        &self,
        request: Request<peer::FenceRequest>,
    ) -> Result<Response<peer::FenceReply>, Status> {
        let request = request.into_inner();
        check_target(&self.replica, request.target)?;
        let stream = request
            .stream
            .ok_or_else(|| Status::invalid_argument("fence without a stream"))?;
        let last = self.replica.proposals().fence(request.term, stream).await;
        let last = last.ok_or_else(|| Status::aborted("not the leader of that term, or too many fences"))?;
        Ok(Response::new(peer::FenceReply {
            last: Some(to_wire_log_id(&last)),
        }))
    }

    async fn read_index(
        &self,
        request: Request<peer::ReadIndexRequest>,
    ) -> Result<Response<peer::ReadIndexReply>, Status> {
        let request = request.into_inner();
        check_target(&self.replica, request.target)?;
        let vote = request.vote.map(from_wire_vote);
        use peer::read_index_reply::Result as Wire;
        let read_indexes = self.replica.read_indexes();
        let result = match read_indexes.read_index_for(request.asker, vote).await {
            Ok(log_id) => Wire::Index(to_wire_log_id(&log_id)),
            Err(refused) => Wire::Refused(refused.to_string()),
        };
        Ok(Response::new(peer::ReadIndexReply { result: Some(result) }))
    }

    async fn lease_clock(
        &self,
        request: Request<peer::LeaseClockRequest>,
    ) -> Result<Response<peer::LeaseClockReply>, Status> {
        let request = request.into_inner();
        check_target(&self.replica, request.target)?;
        let lease_clock = self.lease_clock.clone();
        let reply = self
            .lease_runtime
            .spawn(async move { lease_clock.respond(request).await });
        Ok(Response::new(reply.await.map_err(stopping)?))
    }

    async fn checksum(
        &self,
        request: Request<peer::ChecksumRequest>,
    ) -> Result<Response<peer::ChecksumReply>, Status> {
        let request = request.into_inner();
        check_target(&self.replica, request.target)?;
        let replica = self.replica.clone();
        let checksum =
            self.run_in_background(async move { replica.agreement().checksum(request.revision).await });
        let checksum = checksum.await?.map_err(Status::failed_precondition)?;
        Ok(Response::new(peer::ChecksumReply {
            hash: checksum.hash,
            compacted: checksum.compacted,
        }))
    }

    async fn digest(
        &self,
        request: Request<peer::DigestRequest>,
    ) -> Result<Response<peer::DigestReply>, Status> {
        let request = request.into_inner();
        check_target(&self.replica, request.target)?;
        Ok(Response::new(
            self.replica.agreement().digest_reply(request).await,
        ))
    }

    async fn look(&self, request: Request<peer::LookRequest>) -> Result<Response<peer::LookReply>, Status> {
        let request = request.into_inner();
        check_target(&self.replica, request.target)?;
        let status = self.status.clone();
        let reply = self.run_in_background(async move { status.reply(request) });
        Ok(Response::new(reply.await?))
    }

    async fn activity(
        &self,
        request: Request<peer::ActivityRequest>,
    ) -> Result<Response<peer::ActivityReply>, Status> {
        let request = request.into_inner();
        check_target(&self.replica, request.target)?;
        let metrics = self.replica.metrics().clone();
        let reply = self.run_in_background(async move { metrics.activity.report(request.max_age_ms) });
        Ok(Response::new(reply.await?))
    }

    async fn join(&self, request: Request<peer::JoinRequest>) -> Result<Response<peer::JoinReply>, Status> {
        let request = request.into_inner();
        // As in etcd, a member that `member add` has announced needs no token.
        let adds_itself = request.add || request.read_replica;
        if request.token != self.info.token && (request.opened || adds_itself && self.knows_token()) {
            return Err(Status::failed_precondition(
                "other --initial-cluster-token: set the one that the cluster's members have",
            ));
        }
        let (reply_tx, reply) = oneshot::channel();
        let queued = MembershipRequest::Join(request, reply_tx);
        self.membership_requests.send(queued).await.map_err(stopping)?;
        Ok(Response::new(reply.await.map_err(stopping)?))
    }

    async fn change_members(
        &self,
        request: Request<peer::ChangeMembersRequest>,
    ) -> Result<Response<peer::ChangeMembersReply>, Status> {
        let request = request.into_inner();
        check_target(&self.replica, request.target)?;
        let change = request
            .change
            .ok_or_else(|| Status::invalid_argument("no change"))?;
        let (reply_tx, reply) = oneshot::channel();
        let queued = MembershipRequest::Change(change, reply_tx);
        self.membership_requests.send(queued).await.map_err(stopping)?;
        Ok(Response::new(reply.await.map_err(stopping)?))
    }
}

/// Passes a heartbeat to Raft, unless Raft is busy saving its vote for this leader. A new leader accepts no
/// writes before a quorum has responded, so waiting would add a sync to every failover.
async fn heartbeat(replica: &Replica, request: peer::AppendRequest) -> Result<AppendResult<Types>, Status> {
    let leader = wire_vote(request.vote)?;
    let write = replica.log().vote_write();
    if request.entries.is_empty() && write.is_some_and(|write| write.synced.is_none() && write.vote == leader)
    {
        return Ok(Ok(request.prev.map(from_wire_log_id)));
    }
    append(replica, request).await
}

/// Passes a request to Raft when it is first polled.
async fn append(replica: &Replica, request: peer::AppendRequest) -> Result<AppendResult<Types>, Status> {
    let request = append_request(request)?;
    let prev = request.prev_log_id;
    let log_ids = request.entries.iter().map(|entry| entry.log_id);
    replica
        .rollback()
        .check_leader(&request.vote, prev.into_iter().chain(log_ids))?;
    // openraft handles no message while it saves a vote. If the leader kept appending meanwhile, the target
    // of a leadership transfer would lose its election.
    if let Some(write) = replica.log().vote_write()
        && write.synced.is_none()
        && write.vote.leader_id > request.vote.leader_id
    {
        return Ok(Err(AppendError::HigherVote(write.vote)));
    }
    replica.agreement().provenance().record_append(&request);
    replica.raft().append_entries(request).await.map_err(stopping)
}

fn append_request(message: peer::AppendRequest) -> Result<AppendEntriesRequest<Types>, Status> {
    let entries = Entry::decode_all(message.entries.into_iter());
    Ok(AppendEntriesRequest {
        vote: message
            .vote
            .map(from_wire_vote)
            .ok_or_else(|| Status::invalid_argument("append without a vote"))?,
        prev_log_id: message.prev.map(from_wire_log_id),
        entries: entries.map_err(|error| Status::invalid_argument(error.to_string()))?,
        leader_commit: message.committed.map(from_wire_log_id),
    })
}

fn append_reply(result: AppendResult<Types>, replica: &Replica) -> peer::AppendReply {
    use peer::append_reply::Result as Wire;
    let result = match result {
        Ok(last) => Wire::Appended(peer::Appended {
            last: last.as_ref().map(to_wire_log_id),
        }),
        Err(AppendError::Conflict { log_id, .. }) => Wire::Conflict(to_wire_log_id(&log_id)),
        Err(AppendError::HigherVote(vote)) => Wire::HigherVote(to_wire_vote(&vote)),
    };
    peer::AppendReply {
        result: Some(result),
        position: Some(replica.rollback().position()),
    }
}
