//! Journals changes of role, term, leader and membership, and signals a prolonged loss of the leader
//! ([`Replica::wait_leader_lost`]).
//!
//! openraft may report a leader that is long gone, or from before a restart. The journal shows a leader only
//! while this member has contact with it ([`Replica::has_quorum_contact`]) and [supports](super::support) it.
//! So `leader-lost`, minus the silence that it reports, marks the moment at which clients began to wait.

use std::collections::BTreeSet;
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use tokio::time::Instant;

use crate::journal::event::{LeaderLossReason, Role};
use crate::journal::{Event, Id};
use crate::raft::entry::{LeaderId, leader_id};
use crate::raft::replica::{Replica, next_change};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How many election timeouts after the loss of contact, which itself takes one, the leader is declared lost.
const EXTRA_TIMEOUTS: u32 = 2;

/// The state that the journal shows.
#[derive(Default)]
struct LastReported {
    role: Option<Role>,
    term: u64,
    /// The leader and its term.
    leader: Option<(u64, u64)>,
    /// The last leader that was lost, and its term.
    lost: Option<(u64, u64)>,
    /// Voters and learners.
    members: (BTreeSet<u64>, BTreeSet<u64>),
}

/// The current state.
struct Observation {
    role: Role,
    term: u64,
    leader: Option<(u64, u64)>,
    members: (BTreeSet<u64>, BTreeSet<u64>),
    names: Vec<(u64, String)>,
    has_contact: bool,
    since_last_contact: Option<Duration>,
}

/// The journal's name for a role.
pub fn role(state: ServerState) -> Role {
    match state {
        ServerState::Learner => Role::Learner,
        ServerState::Follower => Role::Follower,
        ServerState::Candidate => Role::Candidate,
        ServerState::Leader => Role::Leader,
        ServerState::Shutdown => Role::Stopped,
    }
}

/// Runs until it is dropped.
pub async fn run(replica: Replica) {
    let mut reported = LastReported::default();
    let mut votes = replica.log().vote_writes();
    let mut links = replica.health().links_changed();
    let mut without_leader = Duration::ZERO;
    let mut observed_at = Instant::now();
    loop {
        let current = observe(&replica);
        // Time in which the process was paused does not count: the cluster may have had a leader all along.
        let elapsed = std::mem::replace(&mut observed_at, Instant::now()).elapsed();
        without_leader += elapsed.min(2 * POLL_INTERVAL);
        if current.has_contact {
            without_leader = Duration::ZERO;
        }
        reported.journal_changes(&replica, current);
        let is_lost = without_leader >= EXTRA_TIMEOUTS * replica.timing().election;
        let lost = &replica.inner.leadership.leader_lost;
        lost.send_if_modified(|lost| std::mem::replace(lost, is_lost) != is_lost);
        let mut wake_at = Instant::now() + POLL_INTERVAL;
        if reported.leader.is_some() {
            wake_at = wake_at.min(
                replica
                    .support()
                    .until
                    .max(observed_at + Duration::from_millis(1)),
            );
        }
        tokio::select! {
            biased;
            () = next_change(replica.raft().server_metrics()) => {}
            _ = votes.changed() => {}
            _ = links.changed() => {}
            () = tokio::time::sleep_until(wake_at) => {}
        }
    }
}

fn observe(replica: &Replica) -> Observation {
    let metrics = replica.raft().server_metrics().borrow_watched().clone();
    let membership = metrics.membership_config.membership();
    let voters: BTreeSet<u64> = membership.voter_ids().collect();
    let learners = membership
        .nodes()
        .map(|(id, _)| *id)
        .filter(|id| !voters.contains(id))
        .collect();
    let term = metrics.vote.leader_id.term;
    let has_contact = replica.has_quorum_contact();
    Observation {
        role: role(metrics.state),
        term,
        leader: replica
            .leader_id()
            .filter(|_| has_contact && !replica.support().has_ended())
            .map(|leader| (leader.node_id, leader.term)),
        members: (voters, learners),
        names: membership
            .nodes()
            .map(|(id, node)| (*id, node.name.clone()))
            .collect(),
        has_contact,
        since_last_contact: replica.since_last_contact(),
    }
}

impl LastReported {
    fn journal_changes(&mut self, replica: &Replica, current: Observation) {
        let journal = &replica.metrics().journal;
        if self.members != current.members {
            journal.set_member_names(current.names.clone());
            let ids = |ids: &BTreeSet<u64>| ids.iter().copied().map(Id).collect();
            journal.record(Event::Membership {
                voters: ids(&current.members.0),
                learners: ids(&current.members.1),
            });
            self.members = current.members.clone();
        }
        if let Some((leader, term)) = self.leader
            && self.leader != current.leader
        {
            journal.record(Event::LeaderLost {
                leader: Id(leader),
                term,
                why: loss_reason(replica, leader_id(term, leader), &current),
                silent_ms: current.since_last_contact.unwrap_or_default().as_millis() as u64,
            });
            self.lost = self.leader;
            self.leader = None;
        }
        if self.term != current.term {
            journal.record(Event::Term {
                from: self.term,
                to: current.term,
            });
            self.term = current.term;
        }
        if self.role != Some(current.role) {
            if let Some(from) = self.role {
                journal.record(Event::Role {
                    from,
                    to: current.role,
                    term: current.term,
                });
            }
            self.role = Some(current.role);
        }
        if let Some((leader, term)) = current.leader
            && self.leader.is_none()
        {
            let leader = Id(leader);
            journal.record(if self.lost == current.leader {
                Event::LeaderBack { leader, term }
            } else {
                Event::LeaderElected { leader, term }
            });
            self.leader = current.leader;
        }
    }
}

fn loss_reason(replica: &Replica, leader: LeaderId, current: &Observation) -> LeaderLossReason {
    if leader.node_id == replica.identity().member_id() {
        return if replica.is_leader() && !current.has_contact {
            LeaderLossReason::NoMajority
        } else {
            LeaderLossReason::SteppedDown
        };
    }
    let now = Instant::now();
    match replica.support_for_leader(leader, now) {
        (_, LeaderLossReason::Silent) if current.has_contact => LeaderLossReason::Superseded,
        (_, LeaderLossReason::Silent) => LeaderLossReason::Silent,
        (until, reason) if until <= now => reason,
        _ => LeaderLossReason::Superseded,
    }
}
