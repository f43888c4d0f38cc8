//! The task that drives the [leadership state machine](crate::raft::leadership): it passes in the state of
//! Raft, and executes the actions.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;

use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use openraft::async_runtime::WatchReceiver;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep_until};

use super::{Replica, probes};
use crate::journal::transitions::{Observation, Transitions};
use crate::journal::{self, Id};
use crate::raft::leadership::{Action, Event, Leader, Local};
use crate::raft::view::next_change;
use crate::raft::view::role;
use crate::raft::{LogId, StoredMembership};

/// Runs until Raft stops.
pub(super) async fn run(replica: Replica) {
    let (replica, health) = (&replica, replica.health());
    let mut transitions = Transitions::default();
    let mut votes = replica.log().vote_writes();
    let mut server_metrics = replica.raft().server_metrics();
    let mut durable_votes = replica.raft().watch_vote_progress();
    let mut data_metrics = replica.raft().data_metrics();
    let mut pre_votes = FuturesUnordered::new();
    // These tasks end with this one.
    let mut tasks = JoinSet::new();
    let mut probes: BTreeMap<u64, AbortHandle> = BTreeMap::new();
    loop {
        replica.peers().set_voter(replica.view().is_voter());
        let local = replica.observe();
        replica.capacity().update(&local.members, &local.voters);
        let (actions, next_poll) = health.poll(local);
        let committed = data_metrics.borrow_and_update().local_committed;
        // The journal shows the loss of a leader before the election that follows.
        replica.journal_transitions(&mut transitions, committed);
        let journal = replica.journal();
        // Calls to Raft fail only if it has stopped. They get their own tasks, as its queue may be full.
        for action in actions {
            let owned = replica.clone();
            match action {
                Action::StartProbes(peer) => {
                    drop(probes.insert(peer, tasks.spawn(probes::run(owned, peer).boxed())))
                }
                Action::StopProbes(peer) => probes.remove(&peer).iter().for_each(AbortHandle::abort),
                Action::Probe => health.send_probes(),
                Action::Heartbeat => {
                    drop(tasks.spawn(async move { drop(owned.raft().trigger().heartbeat().await) }.boxed()))
                }
                Action::SetHeartbeatTimer(is_on) => replica.raft().runtime_config().tick(is_on),
                Action::LinkUp(peer) => {
                    journal.record(journal::Event::LinkUp { peer: Id(peer) });
                    tasks.spawn(
                        async move { drop(owned.raft().trigger().reset_backoff([peer]).await) }.boxed(),
                    );
                }
                Action::LinkDown(peer, why, is_closed) => {
                    journal.record(journal::Event::LinkDown {
                        peer: Id(peer),
                        why,
                        closed: Some(is_closed),
                    });
                    let traffic = replica.metrics().peer_traffic.peer(peer);
                    traffic.inspect(|traffic| traffic.record_probe(None));
                }
                Action::RequestPreVote(voter) => {
                    let response = replica.request_pre_vote(voter);
                    pre_votes.push(response.map(move |it| Event::PreVoteResponse(voter, it)));
                }
                Action::CancelPreVotes => pre_votes.clear(),
                Action::AdoptVote(candidate) => drop(tasks.spawn(owned.adopt_vote(candidate).boxed())),
                Action::Campaign => {
                    tasks.spawn(async move { drop(owned.raft().trigger().elect(false).await) }.boxed());
                }
                Action::Transfer(to, why) => {
                    tasks.spawn(replica.transfers().clone().place_leader(to, why).boxed());
                }
            }
        }
        // A `JoinSet` keeps finished tasks until they are joined.
        while tasks.try_join_next().is_some() {}
        let is_established = matches!(health.leader(), Leader::Established(_));
        // A leader is established by the first acknowledgment of a quorum.
        let awaits_quorum = replica.is_leader() && !is_established;
        // A follower's server metrics change with every request from its leader. A new leader also changes
        // its vote, and a new membership can wait for the next poll.
        let is_following = !replica.is_leader() && is_established;
        tokio::select! {
            biased;
            changed = durable_votes.changed() => if changed.is_err() {
                return;
            },
            Ok(()) = server_metrics.changed(), if !is_following => {}
            _ = votes.changed() => {}
            Some(response) = pre_votes.next() => health.handle(response),
            () = health.wait_for_event() => {}
            () = next_change(replica.raft().data_metrics()), if awaits_quorum => {}
            Ok(()) = data_metrics.changed(), if transitions.awaits_first_commit() => {}
            () = sleep_until(next_poll) => {}
        }
        // A poll is late only if the consensus thread was busy or had no CPU.
        replica.metrics().consensus_delays.observe(next_poll.elapsed());
    }
}

impl Replica {
    /// The current state of Raft and of the disk.
    pub(super) fn observe(&self) -> Local {
        let me = self.identity().member_id();
        let (leader, quorum_ack) = (self.view().leader_id(), self.view().last_quorum_ack());
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let voters = membership.get_joint_config();
        let has_vote = |stored: &StoredMembership| stored.voter_ids().any(|id| id == me);
        // A majority of a voter set has the entries up to its median match index. A joint membership needs a
        // majority of both sets (Raft paper, section 6).
        let matched = |id: &u64| {
            let replication = metrics.replication.as_ref()?;
            let log_id = replication.get(id).copied().flatten();
            Some(log_id.map_or(0, |it| it.index))
        };
        let medians = voters.iter().filter_map(|set| {
            let mut indexes: Vec<u64> = set.iter().filter_map(matched).collect();
            indexes.sort_unstable_by(|a, b| b.cmp(a));
            indexes.get(set.len() / 2).copied()
        });
        let replicated = medians.min();
        let is_awaited = |id: &u64| replicated.is_some() && matched(id) == replicated;
        let arriving_bytes = membership.nodes().filter_map(|(id, _)| {
            let bytes = self
                .metrics()
                .peer_traffic
                .peer(*id)?
                .arriving_bytes
                .load(Relaxed);
            (bytes > 0).then_some((*id, bytes))
        });
        Local {
            leader,
            // A log that cannot be read stops the member.
            voted_for: self.log().vote().ok().flatten().map(|vote| vote.leader_id),
            last_log_id: self.log().last_log_id().unwrap_or_default(),
            vote_write: self.log().vote_write(),
            voters: voters.clone(),
            members: membership.nodes().map(|(id, _)| *id).collect(),
            // A voter whose removal is not committed yet may have the only complete log.
            may_campaign: !metrics.state.is_leader()
                && (has_vote(&metrics.membership_config) || has_vote(&metrics.committed_membership_config)),
            committed: metrics.local_committed.map_or(0, |log_id| log_id.index),
            applied: *self.inner.handles.applied.borrow(),
            replicated,
            quorum_ack,
            awaited: membership.voter_ids().filter(is_awaited).collect(),
            // Read after the end of the log, so that a complete message does not count for the next one.
            arriving_bytes: arriving_bytes.collect(),
            log_lag: self.log().backlog().lag(),
            log_blocked_since: self.log().backlog().blocked_since(),
            disk_is_low: self.disk().is_low(),
            disk: self.disk().report(),
            priority: self.leader_priority(),
        }
    }

    fn journal_transitions(&self, transitions: &mut Transitions, committed: Option<LogId>) {
        let metrics = self.raft().server_metrics().borrow_watched().clone();
        let state = self.health().state();
        let membership = metrics.membership_config.membership();
        let names = membership.nodes().map(|(id, node)| (*id, &*node.name));
        let observation = Observation {
            role: role(metrics.state),
            term: metrics.vote.leader_id.term,
            leader: match state.leader {
                Leader::Established(leader) => Some((Id(leader.node_id), leader.term)),
                _ => None,
            },
            committed: committed.map(|entry| (entry.leader_id.term, entry.index)),
            loss_reason: state.loss_reason,
            silence: state.contact_at.map(|at| Instant::now() - at),
            voters: membership.voter_ids().collect(),
            names: names.collect(),
            problems: state.problems,
            unavailable: state.unavailable,
        };
        transitions.record(self.journal(), observation);
    }
}
