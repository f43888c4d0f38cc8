//! The task that changes the membership on the leader. It handles requests one at a time, and between
//! requests it promotes new members that have caught up.

mod join;

use std::time::Duration;

use pontoon_proto::error::Error;
use pontoon_proto::pb::pontoon::command::UpdateMember;
use pontoon_proto::pb::pontoon::command::command::Op;
use pontoon_proto::pb::pontoon::peer;
use pontoon_proto::pb::pontoon::peer::change_members_reply::Result as Outcome;
use pontoon_proto::pb::pontoon::peer::change_members_request::Change as RequestedChange;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::catch_up::{CatchUpTracker, is_incomplete};
use super::checks::{MemberEntry, MemberTable};
use super::{RETRY, Rules, failed_outcome};
use crate::audit::{self, Object};
use crate::raft::identity::random_id;
use crate::raft::membership::{Change, MembershipStatus};
use crate::raft::peer_service::MembershipRequest;
use crate::raft::replica::{ProposeError, Replica};
use crate::raft::{Node, Role};
use crate::server::proposals::encode_system_command;
use crate::server::read_barrier::ReadBarrier;
use crate::tasks::tick;

/// How often the leader checks whether a new member has caught up.
const RECONCILE_INTERVAL: Duration = Duration::from_millis(100);
/// How often a member checks whether it has become the leader of a cluster with an incomplete change.
const IDLE_INTERVAL: Duration = Duration::from_millis(250);

/// Why a request fails.
enum Refusal {
    /// A check rejected the request.
    Error(Error),
    /// The change could not be proposed, or its outcome is unknown.
    Failed(ProposeError),
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        Refusal::Error(error)
    }
}

impl From<ProposeError> for Refusal {
    fn from(error: ProposeError) -> Self {
        Refusal::Failed(error)
    }
}

impl Refusal {
    fn into_outcome(self) -> Outcome {
        match self {
            Refusal::Error(error) => Outcome::Error(error.text().to_string()),
            Refusal::Failed(error) => failed_outcome(error),
        }
    }

    fn into_text(self) -> String {
        match self {
            Refusal::Error(error) => error.text().to_string(),
            Refusal::Failed(ProposeError::NotProposed(why) | ProposeError::Unknown(why)) => why,
            Refusal::Failed(ProposeError::NoSpace(_)) => Error::NoSpace.to_string(),
        }
    }
}

/// The task that changes the membership, on the leader.
pub struct MembershipManager {
    replica: Replica,
    barrier: ReadBarrier,
    rules: Rules,
    catch_up: CatchUpTracker,
}

impl MembershipManager {
    /// Checks changes against `rules`.
    pub fn new(replica: Replica, barrier: ReadBarrier, rules: Rules) -> Self {
        MembershipManager {
            replica,
            barrier,
            rules,
            catch_up: CatchUpTracker::default(),
        }
    }

    /// Handles the requests in `queue`, which succeed only while this member is the leader. Returns when the
    /// last sender is dropped.
    pub async fn run(mut self, mut queue: mpsc::Receiver<MembershipRequest>) {
        let mut due = Instant::now();
        loop {
            tokio::select! {
                request = queue.recv() => match request {
                    Some(request) => {
                        self.handle_request(request).await;
                        due = due.min(self.next_reconcile());
                    }
                    None => return,
                },
                () = sleep_until(due) => {
                    self.reconcile().await;
                    due = self.next_reconcile();
                }
            }
        }
    }

    fn next_reconcile(&self) -> Instant {
        let is_changing = self.replica.is_leader() && is_incomplete(&self.replica.membership_status());
        tick::next(if is_changing {
            RECONCILE_INTERVAL
        } else {
            IDLE_INTERVAL
        })
    }

    async fn handle_request(&self, request: MembershipRequest) {
        let deadline = Instant::now() + self.rules.timeout;
        match request {
            // The client has cancelled the request, so the change must not be applied late.
            MembershipRequest::Change(_, reply_tx) if reply_tx.is_closed() => {}
            MembershipRequest::Join(_, reply_tx) if reply_tx.is_closed() => {}
            MembershipRequest::Change(change, reply_tx) => {
                let outcome = match self.change(change, deadline).await {
                    Ok(changed) => Outcome::Changed(changed),
                    Err(refusal) => refusal.into_outcome(),
                };
                // The client may have cancelled in the meantime, which does not undo the change.
                let _ = reply_tx.send(peer::ChangeMembersReply {
                    result: Some(outcome),
                });
            }
            MembershipRequest::Join(request, reply_tx) => {
                let reply = match self.join(request, deadline).await {
                    Ok(member_id) => peer::JoinReply {
                        cluster_id: self.replica.identity().cluster_id(),
                        member_id,
                        ..Default::default()
                    },
                    Err(refused) => peer::JoinReply {
                        refused,
                        leader_url: self.leader_url(),
                        ..Default::default()
                    },
                };
                let _ = reply_tx.send(reply);
            }
        }
    }

    fn leader_url(&self) -> String {
        let leader = self.replica.leader();
        leader
            .map(|(id, node)| self.replica.peers().url(id, &node))
            .unwrap_or_default()
    }

    /// Confirms leadership with a read barrier, so that the following checks see the latest state.
    async fn confirm_leadership(&self) -> Result<(), Refusal> {
        let not_leading = || ProposeError::NotProposed("this member is not the leader".to_string());
        if !self.replica.is_leader() {
            return Err(not_leading().into());
        }
        self.barrier
            .wait_linearizable()
            .await
            .map_err(|_| not_leading())?;
        Ok(())
    }

    async fn change(
        &self,
        change: RequestedChange,
        deadline: Instant,
    ) -> Result<peer::ChangedMembers, Refusal> {
        self.confirm_leadership().await?;
        let (change, member_id) = match change {
            RequestedChange::Add(add) => {
                self.check_add(&add.peer_urls, add.is_learner).await?;
                let id = random_id();
                let node = Node {
                    name: "".into(),
                    peer_urls: add.peer_urls.into(),
                    role: if add.is_learner {
                        Role::Learner
                    } else {
                        Role::Added
                    },
                };
                let instead_of = None;
                (Change::Add { id, node, instead_of }, id)
            }
            RequestedChange::Remove(remove) => {
                self.check_until_healthy(|members| members.check_remove(remove.id))
                    .await?;
                (Change::Remove(remove.id), 0)
            }
            RequestedChange::Promote(promote) => {
                let status = self.replica.membership_status();
                let checked = self.member_table(&status).check_promote(promote.id, &status);
                self.replica.metrics().promotions[usize::from(checked.is_err())].increment();
                checked?;
                (Change::Promote(promote.id), 0)
            }
            RequestedChange::Update(update) => return self.update(update, deadline).await,
        };
        tracing::info!(?change, "changing the membership");
        let index = self.replica.change_membership(&change, deadline).await?;
        Ok(peer::ChangedMembers { index, member_id })
    }

    async fn update(
        &self,
        update: peer::UpdateMember,
        deadline: Instant,
    ) -> Result<peer::ChangedMembers, Refusal> {
        let op = Op::UpdateMember(UpdateMember {
            id: update.id,
            peer_urls: update.peer_urls,
        });
        self.propose(op, deadline).await?;
        let index = *self.replica.applied().borrow();
        Ok(peer::ChangedMembers { index, member_id: 0 })
    }

    async fn propose(&self, op: Op, deadline: Instant) -> Result<(), Refusal> {
        let proposed = self.replica.proposals().propose(encode_system_command(op));
        let late = |_| ProposeError::Unknown("not committed in time".to_string());
        timeout_at(deadline, proposed).await.map_err(late)??.response?;
        Ok(())
    }

    async fn check_add(&self, peer_urls: &[String], is_learner: bool) -> Result<(), Refusal> {
        self.check_until_healthy(|members| members.check_add(peer_urls, is_learner))
            .await
    }

    /// A new leader has not received any responses yet, so `Unhealthy` is returned only if it persists for an
    /// election timeout.
    async fn check_until_healthy(
        &self,
        check: impl Fn(&MemberTable) -> Result<(), Error>,
    ) -> Result<(), Refusal> {
        let until = Instant::now() + self.replica.timing().patience();
        loop {
            match check(&self.member_table(&self.replica.membership_status())) {
                Err(Error::Unhealthy) if Instant::now() < until => tokio::time::sleep(RETRY).await,
                checked => return Ok(checked?),
            }
        }
    }

    fn member_table(&self, status: &MembershipStatus) -> MemberTable {
        let me = self.replica.identity().member_id();
        // A paused or partitioned member is detected within this time.
        let limit = self.replica.timing().stream_idle();
        let members = self
            .replica
            .reader()
            .members()
            .into_iter()
            .map(|record| MemberEntry {
                is_voter: status.voters.contains(&record.id),
                is_read_replica: status.is_read_replica(record.id),
                is_active: record.id == me
                    || status
                        .since_last_contact
                        .get(&record.id)
                        .is_some_and(|ago| *ago < limit),
                record,
            });
        MemberTable {
            members: members.collect(),
            rules: self.rules,
        }
    }

    /// Promotes members that have caught up, and leaves a joint configuration.
    async fn reconcile(&mut self) {
        if !self.replica.is_leader() {
            self.catch_up.clear();
            return;
        }
        let status = self.replica.membership_status();
        if !status.is_committed {
            return;
        }
        let limit = self.replica.timing().patience();
        let Some(change) = self.catch_up.next_change(&status, Instant::now(), limit) else {
            return;
        };
        tracing::info!(?change, "changing the membership");
        let deadline = Instant::now() + self.rules.timeout;
        let result = self.replica.change_membership(&change, deadline).await;
        match change {
            Change::Promote(id) => record_own_change("Cluster.MemberPromote", Object::of_member(id), &result),
            Change::Replace { old, new } => {
                let object = Object::of_member(new).with("replaces", format!("{old:x}"));
                record_own_change("Cluster.MemberPromote", object, &result);
            }
            Change::Remove(id) => record_own_change("Cluster.MemberRemove", Object::of_member(id), &result),
            Change::Add { .. } | Change::LeaveJoint => {}
        }
        if let Err(error) = result {
            // The next tick or the next leader retries.
            tracing::debug!(?error, ?change, "deferred a membership change");
        }
    }
}

/// Logs a change that no client has requested, unless it had no effect.
fn record_own_change(action: &str, object: Object, result: &Result<u64, ProposeError>) {
    let outcome = match result {
        Ok(_) => audit::Outcome::Ok,
        Err(ProposeError::Unknown(_)) => audit::Outcome::Unknown(None),
        Err(ProposeError::NotProposed(_) | ProposeError::NoSpace(_)) => return,
    };
    audit::record(audit::Event::of_cluster(action, object, outcome));
}
