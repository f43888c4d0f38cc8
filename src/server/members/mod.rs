//! Cluster membership: membership changes, and the address of each member.
//!
//! **Changes.** Any member accepts a request and forwards it to the leader. There the [`manager`] executes
//! requests one at a time, so each is checked against the outcome of the previous one. The checks are etcd's
//! (`--strict-reconfig-check`): a change must leave a majority of members that have started and are
//! reachable. Each change is one log entry ([`crate::raft::membership`]), so a leader that crashes leaves no
//! partial change.
//!
//! **Promotion.** The manager also promotes a new member to voter once it has caught up, and completes any
//! pending joint membership. The membership records the role for which a member was added, so the next
//! leader's manager can continue. Catching up is measured in rounds (Raft thesis §4.2.1, [`catch_up`]):
//! within an election timeout, the new member must receive all entries that the leader had when the round
//! began.
//!
//! **Member ids and disks.** etcd's MemberAdd returns an id before the new member's process exists. Only one
//! disk may use that id, as a member that lost its votes could vote twice in a term. So the first process
//! that starts with an empty directory at one of the new member's URLs *claims* the id with a command in the
//! log, using a random number that it stores in its directory. If that disk is lost, the next process at that
//! URL has a different number. It joins under a new id, which takes over the vote of the old id
//! ([`crate::raft::Role::Replacing`]).
//!
//! **Addresses.** Each member publishes its peer URLs, and the others connect to them. A member that has lost
//! its leader queries every address from the membership and from its configuration, and announces its own
//! current URLs in the same request ([`addresses`]). This lets members find each other after one or all of
//! them have moved, and lets a member detect that it was removed while it was down.
//!
//! [`checks`] validates a change with pure functions. Once the members authenticate each other, a process needs
//! their key to join. It gets that at a stored URL, or for a [`join_token`]. [`key_change`] waits for a new key.

pub mod addresses;
mod catch_up;
mod checks;
pub mod join_token;
pub mod key_change;
pub mod manager;

use std::time::Duration;

use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::Member;
use pontoon_proto::pb::pontoon::command::MemberRecord;
use pontoon_proto::pb::pontoon::peer;
use pontoon_proto::pb::pontoon::peer::change_members_reply::Result as Outcome;
use pontoon_proto::pb::pontoon::peer::change_members_request::Change as RequestedChange;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

use crate::journal::event::TransferReason;
pub use crate::raft::network::cluster_keys::ClusterKeys;
use crate::raft::peer_service::MembershipRequest;
use crate::raft::replica::{ProposeError, Replica};

/// The maximum number of requests queued for the manager. Senders wait while the queue is full.
const QUEUE_CAPACITY: usize = 64;
/// How long a member may take to identify itself.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// A rejected change is retried when the leader changes, or after this delay.
const RETRY: Duration = Duration::from_millis(20);

/// The member list for clients, ordered by id.
pub fn list(replica: &Replica) -> Vec<Member> {
    let membership = replica.membership_status();
    let member = |record: MemberRecord| Member {
        id: record.id,
        name: record.name,
        peer_ur_ls: record.peer_urls,
        client_ur_ls: record.client_urls,
        is_learner: record.is_learner,
        is_read_replica: membership.is_read_replica(record.id),
    };
    replica.reader().members().into_iter().map(member).collect()
}

/// Limits on membership changes.
#[derive(Debug, Clone, Copy)]
pub struct Rules {
    /// `--strict-reconfig-check`.
    pub strict: bool,
    /// `--max-learners`.
    pub max_learners: usize,
    /// `--max-read-replicas`.
    pub max_read_replicas: usize,
    /// The total time limit for a change.
    pub timeout: Duration,
}

/// Changes the membership, through the leader. Cheap to clone.
#[derive(Clone)]
pub struct Members {
    replica: Replica,
    requests: mpsc::Sender<MembershipRequest>,
    timeout: Duration,
}

impl Members {
    /// `requests` is the queue of this member's manager, which is used while this member is the leader.
    pub fn new(replica: Replica, requests: mpsc::Sender<MembershipRequest>, timeout: Duration) -> Self {
        Members {
            replica,
            requests,
            timeout,
        }
    }

    /// Makes a change, and waits until it is applied on this member. Returns the id of the member that was
    /// added, if any.
    pub async fn change(&self, change: RequestedChange) -> Result<u64, Error> {
        let deadline = Instant::now() + self.timeout;
        let me = self.replica.identity().member_id();
        let removes_self = matches!(&change, RequestedChange::Remove(remove) if remove.id == me);
        loop {
            match timeout_at(deadline, self.change_once(&change, deadline)).await {
                Err(_) => return Err(Error::Timeout),
                // A follower may never receive the entry that removes it.
                Ok(Outcome::Changed(changed)) if removes_self => return Ok(changed.member_id),
                Ok(Outcome::Changed(changed)) => return self.applied(changed, deadline).await,
                Ok(Outcome::Error(text)) => return Err(Error::parse(&text).unwrap_or(Error::Timeout)),
                Ok(Outcome::Unknown(why)) => {
                    tracing::debug!(%why, "a membership change's outcome is unknown");
                    return Err(Error::TimeoutConnectionLost);
                }
                Ok(Outcome::NotProposed(_)) if Instant::now() + RETRY < deadline => {
                    // Either way, the next attempt looks up the leader again.
                    let _ = tokio::time::timeout(RETRY, self.replica.wait_leader_change()).await;
                }
                Ok(Outcome::NotProposed(_)) => return Err(Error::NoLeader),
            }
        }
    }

    /// Transfers leadership to a voter. Only the leader can, and the request is not forwarded.
    pub async fn move_leader(&self, to: u64) -> Result<(), Error> {
        if !self.replica.is_leader() {
            return Err(Error::NotLeader);
        }
        let status = self.replica.membership_status();
        if !status.voters.contains(&to) {
            return Err(Error::BadLeaderTransferee);
        }
        if to == self.replica.identity().member_id() {
            return Ok(());
        }
        self.replica
            .transfers()
            .transfer_leader(to, TransferReason::Requested, self.timeout)
            .await;
        if self.replica.leader().is_some_and(|(leader, _)| leader == to) {
            Ok(())
        } else {
            Err(Error::TimeoutLeaderTransfer)
        }
    }

    async fn change_once(&self, change: &RequestedChange, deadline: Instant) -> Outcome {
        if self.replica.is_leader() {
            let (reply_tx, reply) = oneshot::channel();
            let gone = || Outcome::Unknown("this member is stopping".to_string());
            return match self
                .requests
                .send(MembershipRequest::Change(change.clone(), reply_tx))
                .await
            {
                Ok(()) => reply.await.ok().and_then(|r| r.result).unwrap_or_else(gone),
                Err(_) => Outcome::NotProposed("this member is stopping".to_string()),
            };
        }
        let Some((leader, node)) = self.replica.leader() else {
            return Outcome::NotProposed("no leader is known".to_string());
        };
        let left = deadline.saturating_duration_since(Instant::now());
        let reply = self
            .replica
            .forward_membership_change(leader, &node, change.clone(), left);
        match reply.await {
            Ok(reply) => reply
                .result
                .unwrap_or_else(|| Outcome::Unknown("the leader's response is empty".to_string())),
            Err(error) => failed_outcome(error),
        }
    }

    /// Waits until the change is applied on this member, as the client may list the members next.
    async fn applied(&self, changed: peer::ChangedMembers, deadline: Instant) -> Result<u64, Error> {
        let mut applied = self.replica.applied();
        match timeout_at(deadline, applied.wait_for(|applied| *applied >= changed.index)).await {
            Ok(Ok(_)) => Ok(changed.member_id),
            Ok(Err(_)) => Err(Error::Stopped),
            Err(_) => Err(Error::TimeoutWaitAppliedIndex),
        }
    }
}

/// The queue of requests to the manager.
pub fn request_queue() -> (mpsc::Sender<MembershipRequest>, mpsc::Receiver<MembershipRequest>) {
    mpsc::channel(QUEUE_CAPACITY)
}

fn failed_outcome(error: ProposeError) -> Outcome {
    match error {
        ProposeError::NotProposed(why) => Outcome::NotProposed(why),
        ProposeError::NoSpace(_) => Outcome::NotProposed(Error::NoSpace.to_string()),
        ProposeError::Unknown(why) => Outcome::Unknown(why),
    }
}
