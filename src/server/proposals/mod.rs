//! The path of a write, from a client's request to the log. The functions of this file are in its order.
//!
//! A write first acquires the memory for its request ([`crate::grpc::request_body`]), and then passes:
//!
//! | step | limit | when it is reached |
//! |---|---|---|
//! | [`Server::write_as`] estimates the cost and authenticates | memory for a large response | waits |
//! | [`Proposer::submit`] encodes the command | `--max-in-flight`, `--max-request-bytes`, alarms | fails |
//! | [`Proposer::commit_in_window`] | this member's write [`window`] | waits for its client's turn |
//! | [`Proposer::commit_with_retries`] | the request timeout | fails |
//! | [`Proposer::try_commit`], or the leader | the leader's [space](crate::raft::proposals::space) | is retried, or fails |
//! | [`Replica::proposals`] queues it for the log | the log's [backlog](crate::raft::log::backlog) | waits |
//!
//! Three limits apply once the command is in the leader's log. A follower refuses entries that its
//! [disk](crate::raft::resources::disk_space) has no space for. Apply waits while too many changes are
//! [not persisted](crate::raft::apply). Apply also refuses a command whose effect is too large,
//! which is then repeated as a [large command](crate::raft::resources::capacity).
//!
//! **Retries.** A proposal that certainly had no effect is retried until the request times out. That is the
//! case when there is no leader, when the leader changes before the proposal is sent, and when the log
//! continues without it after an election or a connection reset. So clients see either as a slow write, not
//! as an error. A proposal whose outcome is unknown is never retried, as it may have been applied. A member
//! that cannot serve fails requests early ([`Health::limit`](crate::raft::health::Health::limit)).
//!
//! **Forwarding.** A follower sends its commands to the leader in batches ([`forwarder`]). It gets each
//! command's outcome from its own log ([`crate::raft::proposals::forwarded`]). So a client that wrote through
//! a follower can read its write there. If the leader is killed, paused or partitioned, the followers'
//! clients wait for an election, but their requests do not fail. A deposed leader settles its own commands in
//! the same way. If no later leader is elected, the outcome stays unknown and the request times out.

mod awaited;
pub mod forwarder;
pub mod window;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use pontoon_proto::error::Error;
use pontoon_proto::label::Label;
use pontoon_proto::pb::etcdserverpb::AlarmType;
use pontoon_proto::pb::pontoon::command::command::Op;
use pontoon_proto::pb::pontoon::command::reply::Response;
use pontoon_proto::pb::pontoon::command::{Command, Header};
use pontoon_proto::pb::pontoon::peer::Shortage;
use pontoon_store::state::auth::Principal;
use pontoon_store::state::{self, Estimate, ReadSize};
use prost::Message;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::Instant;

use self::awaited::AwaitedOutcome;
use self::forwarder::{PendingProposal, Proposal, run_forwarder};
use self::window::Place;
use super::credentials::{Caller, Credentials};
use super::{MAX_AUTH_ATTEMPTS, Server, audited};
use crate::admission::{Account, Permit, Resource, Ticket};
use crate::metrics::Metrics;
use crate::raft::CommandResult;
use crate::raft::entry::LeaderId;
use crate::raft::proposals::forwarded::ProposalOutcome;
use crate::raft::proposals::space::Growth;
use crate::raft::replica::{LeaderBackoff, ProposeError, Replica};
use crate::traces::{Phase, phase, phase_at};

/// The maximum nesting depth of transactions. The protobuf decoder rejects messages nested more than 100
/// levels deep, and an undecodable command in the log would stop all members permanently.
const MAX_TXN_DEPTH: usize = 32;

/// The capacity of the queue to the forwarder, which is more than the window admits. Further commands wait.
const FORWARD_QUEUE: usize = 16_384;
/// A write stops waiting for space this long before its timeout, so that its outcome is known.
const LAST_ATTEMPT: Duration = Duration::from_secs(1);

/// The identity that apply checks a command's permissions against.
pub enum OnBehalfOf<'a> {
    /// The cluster itself, which is not subject to permissions or to `--max-in-flight`.
    Cluster,
    User(Principal<'a>),
}

/// The client of a write, and the write's expected cost.
#[derive(Clone, Copy)]
pub struct Writer<'a> {
    pub account: &'a Account,
    pub estimate: &'a Estimate,
    pub label: Option<&'a Label>,
}

/// Limits on proposals.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// `--max-request-bytes`: size of one encoded command.
    pub request_bytes: usize,
    /// `--max-txn-ops`.
    pub txn_ops: u32,
    /// The maximum number of requests in flight. Further requests are rejected.
    pub in_flight: usize,
    /// How long a request may take, with all its retries.
    pub timeout: Duration,
}

/// Proposes commands. Cheap to clone.
#[derive(Clone)]
pub struct Proposer {
    replica: Replica,
    limits: Limits,
    in_flight: Arc<Semaphore>,
    forward: mpsc::Sender<PendingProposal>,
    metrics: Arc<Metrics>,
}

impl Proposer {
    /// Starts the task that forwards commands, which ends when the last clone is dropped.
    pub fn new(replica: Replica, limits: Limits, metrics: Arc<Metrics>) -> Self {
        let (forward, queue) = mpsc::channel(FORWARD_QUEUE);
        tokio::spawn(run_forwarder(replica.clone(), queue));
        Proposer {
            replica,
            limits,
            in_flight: Arc::new(Semaphore::new(limits.in_flight)),
            forward,
            metrics,
        }
    }

    /// The number of proposals in flight.
    pub fn in_flight(&self) -> usize {
        self.limits
            .in_flight
            .saturating_sub(self.in_flight.available_permits())
    }

    /// The configured limits.
    pub fn limits(&self) -> Limits {
        self.limits
    }

    /// Proposes a command on behalf of the cluster itself: not subject to permissions.
    pub async fn propose(&self, op: Op) -> Result<Response, Error> {
        let change = audited::describe(&op);
        let result = self.submit(OnBehalfOf::Cluster, None, op).await;
        audited::record_own(change, &result);
        result
    }

    /// Like [`Proposer::propose`], for a follower that may be unable to apply the command. Makes one attempt,
    /// and returns the leader's response.
    pub async fn propose_without_applying(&self, op: Op) -> Result<Response, Error> {
        let change = audited::describe(&op);
        let command = self.encode(op, self.header(OnBehalfOf::Cluster, None))?;
        let result = match tokio::time::timeout(self.limits.timeout, self.replica.forward_one(command)).await
        {
            Ok(Ok(reply)) => reply.response,
            Ok(Err(ProposeError::NotProposed(_))) => Err(Error::NoLeader),
            Ok(Err(ProposeError::NoSpace(_))) => Err(Error::NoSpace),
            Ok(Err(ProposeError::Unknown(_))) | Err(_) => Err(Error::Timeout),
        };
        audited::record_own(change, &result);
        result
    }
}

impl Server {
    /// Writes through the log on behalf of a client. If users or roles change meanwhile, its credentials are
    /// checked again.
    pub async fn write_as(&self, credentials: &Credentials, op: Op) -> Result<Response, Error> {
        self.long_work.throttle().note_other_request();
        if let Some((_, object)) = audited::describe(&op) {
            credentials.ticket.audit().add_change(object);
        }
        let label = credentials.label.as_deref().map(str::parse::<Label>);
        let label = label.transpose().map_err(|_| Error::InvalidLabel)?;
        let account = credentials.ticket.account();
        let estimate = &match self.reader().quick_estimate(&op) {
            Some(estimate) => estimate,
            None => Box::pin(measure_write(self, account, op.clone())).await?,
        };
        if estimate.loaded_bytes > Ticket::SMALL_BYTES {
            // The values exist as structs, and the smaller ones are also copied into the response.
            let bytes = estimate.loaded_bytes + estimate.loaded_bytes.min(ReadSize::Long.max_bytes());
            Box::pin(credentials.ticket.reserve_response(bytes)).await?;
        }
        self.quota_guard.check_growth(growth(estimate))?;
        if matches!(op, Op::Auth(_)) {
            self.quota_guard.check_auth_growth(growth(estimate))?;
        }
        let writer = Some(Writer {
            account,
            estimate,
            label: label.as_ref(),
        });
        if !self.reader().is_auth_enabled() {
            let anonymous = Caller::default();
            return self
                .proposer
                .submit(OnBehalfOf::User(anonymous.principal()), writer, op)
                .await;
        }
        for _ in 0..MAX_AUTH_ATTEMPTS {
            let caller = self.authenticator.identify(credentials).await?;
            let identity = OnBehalfOf::User(caller.principal());
            match self.proposer.submit(identity, writer, op.clone()).await {
                // The member that rejected the write may have applied more entries than this one.
                Err(Error::AuthOldRevision) => Box::pin(self.barrier.wait_linearizable()).await?,
                response => return response,
            }
        }
        Err(Error::AuthOldRevision)
    }
}

impl Proposer {
    /// Proposes a command, and waits until it is applied on this member.
    pub async fn submit(
        &self,
        identity: OnBehalfOf<'_>,
        writer: Option<Writer<'_>>,
        op: Op,
    ) -> Result<Response, Error> {
        let header = self.header(identity, writer);
        let counted = self.in_flight.try_acquire();
        if counted.is_err() && !header.system {
            self.metrics.proposals_failed.increment();
            return Err(Error::TooManyRequests);
        }
        let proposal = Proposal {
            id: header.id,
            command: self.encode(op, header)?,
            growth: writer.map_or_else(Growth::default, |writer| growth(writer.estimate)),
            is_large: false,
        };
        let response = match self.commit_in_window(&proposal, writer).await {
            Err(Error::EffectTooLarge(_)) => Box::pin(self.repeat_as_large(proposal, writer)).await,
            response => response,
        };
        let failed = |error: &Error| {
            error.outcome_unknown() || matches!(error, Error::NoLeader | Error::TooManyRequests)
        };
        if response.as_ref().is_err_and(failed) {
            self.metrics.proposals_failed.increment();
        }
        response
    }

    fn header(&self, identity: OnBehalfOf<'_>, writer: Option<Writer<'_>>) -> Header {
        let (system, user, auth_revision) = match identity {
            OnBehalfOf::Cluster => (true, "", 0),
            OnBehalfOf::User(principal) => (false, principal.user, principal.revision),
        };
        let label = writer.and_then(|writer| writer.label);
        let account = writer.map(|writer| writer.account);
        let named = account.filter(|account| account.common_name().is_some());
        Header {
            id: rand::random(),
            max_txn_ops: self.limits.txn_ops,
            system,
            user: user.to_string(),
            auth_revision,
            client: account.map_or("", Account::name).to_string(),
            address: named.map_or("", Account::address).to_string(),
            label: label.map(Label::to_string).unwrap_or_default(),
            ..Header::default()
        }
    }

    /// Encodes a command, unless it is too deep, too large, or blocked by an alarm. The checks are in etcd's
    /// order.
    fn encode(&self, op: Op, header: Header) -> Result<Bytes, Error> {
        if state::nesting_depth(&op) > MAX_TXN_DEPTH {
            return Err(Error::TooManyOps);
        }
        let command = Command {
            header: Some(header),
            op: Some(op),
        };
        if command.encoded_len() > self.limits.request_bytes {
            return Err(Error::RequestTooLarge);
        }
        // Apply checks alarms too, but a full disk has no space to log commands that apply will reject.
        if let Some(op) = &command.op {
            self.replica.reader().admit(op)?;
        }
        Ok(command.encode_to_vec().into())
    }

    /// Takes a place in the window, and keeps it until the command is applied or has timed out.
    async fn commit_in_window(
        &self,
        proposal: &Proposal,
        writer: Option<Writer<'_>>,
    ) -> Result<Response, Error> {
        let mut place = Place {
            replica: &self.replica,
            timeout: self.limits.timeout,
            permit: None,
            is_in_flight: false,
        };
        if let Some(writer) = writer {
            let cost = window::cost(proposal.command.len(), writer.estimate);
            place.permit = match writer.account.try_acquire(Resource::Writes, cost) {
                // Boxed to keep the future of every write small.
                None => Some(Box::pin(self.wait_for_window(writer, cost)).await?),
                permit => permit,
            };
        }
        let began = Instant::now();
        let deadline = began + self.limits.timeout;
        let response = {
            let attempts = pin!(self.commit_with_retries(proposal, began, &mut place.is_in_flight));
            self.replica.health().limit(deadline, attempts).await
        };
        match response {
            Ok(response) => response,
            Err(_) if place.is_in_flight => Err(Error::Timeout),
            Err(_) => Err(Error::NoLeader),
        }
    }

    /// Retries for as long as the command is definitely not proposed.
    async fn commit_with_retries(
        &self,
        proposal: &Proposal,
        began: Instant,
        is_in_flight: &mut bool,
    ) -> Result<Response, Error> {
        let mut now = began;
        let mut backoff = LeaderBackoff::default();
        loop {
            *is_in_flight = true;
            let outcome = self.try_commit(proposal.clone(), now).await;
            *is_in_flight = false;
            match outcome {
                Ok(reply) => return reply.response,
                Err(ProposeError::Unknown(why)) => {
                    tracing::debug!(%why, "a proposal's outcome is unknown");
                    return Err(Error::TimeoutConnectionLost);
                }
                Err(ProposeError::NotProposed(_)) => {}
                Err(ProposeError::NoSpace(shortage)) => {
                    let is_late = began.elapsed() + LAST_ATTEMPT >= self.limits.timeout;
                    match shortage {
                        Shortage::Busy if proposal.is_large => return Err(Error::TooManyRequests),
                        _ if proposal.growth != Growth::default() && self.has_no_space() => {
                            return Err(Error::NoSpace);
                        }
                        Shortage::Busy | Shortage::Full if !is_late => {}
                        Shortage::Busy => return Err(Error::TooManyRequests),
                        Shortage::Full | Shortage::TooLarge => return Err(Error::NoSpace),
                    }
                }
            }
            let waiting = phase(Phase::WaitLeader);
            Box::pin(backoff.wait(&self.replica)).await;
            drop(waiting);
            now = Instant::now();
        }
    }

    /// Makes one attempt: directly if this member is the leader, and otherwise through the leader.
    async fn try_commit(&self, proposal: Proposal, now: Instant) -> ProposalOutcome {
        if let Some(why) = self.replica.health().unavailable() {
            return Err(ProposeError::NotProposed(why.to_string()));
        }
        let own_term = self.replica.own_term();
        let phase = phase_at(
            if own_term.is_some() {
                Phase::Commit
            } else {
                Phase::Forward
            },
            now,
        );
        let outcome = match own_term {
            Some(leader) => self.propose_as(leader, proposal).await,
            None => self.forward(proposal, phase.traceparent()).await,
        };
        if let Ok(CommandResult {
            committed_at: Some(committed_at),
            ..
        }) = outcome
        {
            phase.switch_at(Phase::Apply, committed_at);
        }
        outcome
    }

    /// Appends a command to this member's log. If a later leader discards its entry, the log settles the
    /// outcome, as for a forwarded command.
    async fn propose_as(&self, leader: LeaderId, proposal: Proposal) -> ProposalOutcome {
        let (request, outcome_tx) = AwaitedOutcome::new(self.replica.forwarded_proposals(), proposal.id);
        if !request.forwarded.register(proposal.id, leader, outcome_tx) {
            return request.wait().await;
        }
        let proposals = self.replica.proposals();
        let charge = proposals
            .space()
            .charge(proposal.growth)
            .map_err(ProposeError::NoSpace)?;
        let outcome = if proposal.is_large {
            Box::pin(proposals.propose_large(leader, proposal.command)).await
        } else {
            proposals.propose_as(leader, proposal.command).await
        };
        drop(charge);
        match outcome {
            Err(ProposeError::Unknown(_)) => request.wait().await,
            outcome => outcome,
        }
    }

    async fn forward(&self, proposal: Proposal, traceparent: Option<String>) -> ProposalOutcome {
        let (request, outcome_tx) = AwaitedOutcome::new(self.replica.forwarded_proposals(), proposal.id);
        let stopped = || ProposeError::NotProposed("this member is stopping".to_string());
        self.forward
            .send(PendingProposal {
                proposal,
                traceparent,
                outcome_tx,
            })
            .await
            .map_err(|_| stopped())?;
        request.wait().await
    }

    // Most writes need none of the following.

    async fn wait_for_window(
        &self,
        Writer {
            account, estimate, ..
        }: Writer<'_>,
        cost: u64,
    ) -> Result<Permit, Error> {
        let turn = pin!(account.acquire(Resource::Writes, cost, window::weight(cost, estimate)));
        let health = self.replica.health();
        match health.limit(Instant::now() + self.limits.timeout, turn).await {
            Ok(_) if growth(estimate).stored > 0 && self.has_no_space() => Err(Error::NoSpace),
            Ok(permit) => permit,
            Err(_) if health.has_leader() && health.unavailable().is_none() => {
                Err(account.refuse(Resource::Writes))
            }
            Err(_) => Err(Error::NoLeader),
        }
    }

    fn has_no_space(&self) -> bool {
        self.replica.reader().has_alarm(AlarmType::Nospace)
    }

    /// Retries until no other large command is in flight. The write leaves the window between attempts, so
    /// that small ones do not wait for its turn.
    async fn repeat_as_large(
        &self,
        mut proposal: Proposal,
        writer: Option<Writer<'_>>,
    ) -> Result<Response, Error> {
        // With the same ID, a late response to the refused entry would count for this one.
        proposal.id = rand::random();
        let mut command = Command::decode(proposal.command).expect("this member encoded the command");
        command.header.get_or_insert_default().id = proposal.id;
        proposal.command = command.encode_to_vec().into();
        proposal.is_large = true;
        drop(command);
        let deadline = Instant::now() + self.limits.timeout;
        let mut backoff = LeaderBackoff::default();
        loop {
            match self.commit_in_window(&proposal, writer).await {
                Err(Error::TooManyRequests) if Instant::now() < deadline => backoff.wait(&self.replica).await,
                response => return response,
            }
        }
    }
}

/// Estimates a write that copies or returns many stored values.
async fn measure_write(server: &Server, account: &Account, op: Op) -> Result<Estimate, Error> {
    let reader = server.reader().clone();
    let measure = async move { reader.estimate(&op) };
    server.long_work.read(account, ReadSize::Long, measure).await
}

/// The growth that the leader may refuse. Tombstones are exempt, because deletes must remain possible.
pub fn growth(estimate: &Estimate) -> Growth {
    Growth {
        stored: estimate.stored_bytes - estimate.tombstone_bytes,
        memory: estimate.footprint,
    }
}

/// Encodes a command that only this member may propose, as the leader: not subject to permissions.
pub(crate) fn encode_system_command(op: Op) -> Bytes {
    let header = Header {
        id: rand::random(),
        system: true,
        ..Header::default()
    };
    let command = Command {
        header: Some(header),
        op: Some(op),
    };
    command.encode_to_vec().into()
}

#[cfg(test)]
mod tests {
    use pontoon_proto::pb::etcdserverpb::request_op::Request;
    use pontoon_proto::pb::etcdserverpb::{PutRequest, RequestOp, TxnRequest};

    use super::*;

    /// A put within `depth` nested transactions.
    fn nested(depth: usize) -> Op {
        let op = |request| RequestOp {
            request: Some(request),
        };
        let txn = |success| TxnRequest {
            success: vec![success],
            ..TxnRequest::default()
        };
        let put = txn(op(Request::RequestPut(PutRequest::default())));
        Op::Txn((0..depth).fold(put, |inner, _| txn(op(Request::RequestTxn(inner)))))
    }

    #[test]
    fn command_at_maximum_depth_decodes() {
        let command = Command {
            header: Some(Header::default()),
            op: Some(nested(MAX_TXN_DEPTH)),
        };
        assert_eq!(command.op.as_ref().map(state::nesting_depth), Some(MAX_TXN_DEPTH));
        assert_eq!(Command::decode(&command.encode_to_vec()[..]), Ok(command));
    }
}
