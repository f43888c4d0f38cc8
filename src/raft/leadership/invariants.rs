//! The conditions that hold after every poll.
//!
//! Only debug builds check them, which includes the scripts and the simulator. The inputs come from peers,
//! and a wrong conclusion costs one election, which is cheaper than a crash.

use tokio::time::Instant;

use super::{Action, Leader, Machine};

impl Machine {
    pub(super) fn assert_invariants(&self, now: Instant, actions: &[Action]) {
        assert!(
            !self.links.contains_key(&self.me),
            "a member must not probe itself"
        );
        assert_eq!(
            self.pre_vote.is_some(),
            self.local.may_campaign && self.support(now).until <= now,
            "a voter must run a pre-vote exactly while it supports no member"
        );
        if let Leader::Established(leader) = self.state.leader {
            assert_eq!(Some(leader), self.local.leader, "the leader must match the vote");
            assert!(
                self.pre_vote.is_none(),
                "an established leader must not be challenged"
            );
        }
        for action in actions {
            assert!(self.permits(action), "{action:?} is invalid in {:?}", self.local);
        }
    }

    fn permits(&self, action: &Action) -> bool {
        let is_electing = self.pre_vote.is_some();
        match action {
            Action::StartProbes(peer) | Action::LinkUp(peer) | Action::LinkDown(peer, ..) => {
                self.links.contains_key(peer)
            }
            Action::StopProbes(peer) => !self.links.contains_key(peer),
            Action::RequestPreVote(voter) => is_electing && *voter != self.me && self.local.is_voter(*voter),
            Action::Probe | Action::SetHeartbeatTimer(_) | Action::CancelPreVotes => true,
            Action::Heartbeat => self.is_leader(),
            // A vote never goes back, and a member votes for itself only by campaigning.
            Action::AdoptVote(vote) => {
                is_electing && vote.node_id != self.me && Some(*vote) > self.local.voted_for
            }
            Action::Campaign => is_electing,
            // The successor must remain a voter, however a membership change ends.
            Action::Transfer(to, _) => {
                self.is_leader() && *to != self.me && self.local.voters.iter().all(|set| set.contains(to))
            }
        }
    }
}
