//! Needless elections: with the adaptive timeout, short stalls must not keep replacing the leader.

use std::time::Duration;

use super::member::Member;
use super::world::{RECOVERY_LIMIT, World};

const STALL: Duration = Duration::from_millis(400);
const BETWEEN_STALLS: Duration = Duration::from_millis(900);
const LEADER_STALLS: usize = 5;
const MAX_LEADER_CHANGES: usize = 2;
const LEASE_TTL: Duration = Duration::from_secs(2);
/// A new leader restarts the TTL, so the lease may outlast the last change of leader by this many stalls.
const LEASE_STALLS: usize = 3;

impl World {
    /// Stalls all followers, then all members, and then the leader repeatedly.
    pub(super) fn check_elections_during_stalls(&mut self) -> Result<(), String> {
        self.wait_until_problems_resolve()?;
        let earlier_leaders = self.leaders.len();
        self.stall(|is_leader| !is_leader)?;
        self.stall(|_| true)?;
        if self.leaders.len() > earlier_leaders {
            return Err("the leader changed because its followers were stalled".to_string());
        }
        self.abandon_lease(LEASE_TTL)?;
        let (mut stalls, mut last_change) = (0, 0);
        while stalls < LEADER_STALLS || self.clients.has_abandoned_lease(&self.ledger) {
            if stalls >= LEADER_STALLS.max(last_change + LEASE_STALLS) {
                return Err("an abandoned lease still exists after the stalls".to_string());
            }
            let leaders = self.leaders.len();
            self.stall(|is_leader| is_leader)?;
            stalls += 1;
            if self.leaders.len() > leaders {
                last_change = stalls;
            }
            let changes = self.leaders.len() - earlier_leaders;
            if changes > MAX_LEADER_CHANGES {
                return Err(format!("the leader changed {changes} times in {stalls} stalls"));
            }
        }
        Ok(())
    }

    /// A disk counts as slow for about a second after it has recovered, which can still replace the leader.
    fn wait_until_problems_resolve(&mut self) -> Result<(), String> {
        let limit = self.now + RECOVERY_LIMIT;
        let has_problems = |member: &Member| {
            let replica = member.replica();
            replica.is_some_and(|replica| !replica.health().state().problems.is_empty())
        };
        while self.members.iter().any(has_problems) {
            if self.now > limit {
                return Err("a problem is still reported long after the last fault".to_string());
            }
            self.run_for(BETWEEN_STALLS)?;
        }
        Ok(())
    }

    /// `selects` receives whether a member is the leader.
    fn stall(&mut self, selects: fn(bool) -> bool) -> Result<(), String> {
        let leader = self.leader();
        let members = Vec::from_iter((0..self.members.len()).filter(|it| selects(leader == Some(*it))));
        self.record(&format!("stalled {members:?} for {STALL:?}"));
        members.iter().for_each(|member| self.members[*member].pause());
        self.run_for(STALL)?;
        members.iter().for_each(|member| self.members[*member].resume());
        self.run_for(BETWEEN_STALLS)
    }
}
