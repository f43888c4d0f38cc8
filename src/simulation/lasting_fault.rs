//! Liveness during a fault: one fault lasts until every healthy member has acknowledged several writes and
//! an abandoned lease has expired. Leadership must not flap meanwhile.
//!
//! The other faults overlap and end by themselves, so progress is checked only after them. The faults here
//! begin on a healthy cluster, which determines which members must serve, and how soon.

use std::time::Duration;

use rand::RngExt;

use super::network::SMALL_MTU;
use super::plan::{Fault, LastingFault};
use super::world::World;

/// The time limit for the first write of each healthy member, in election timeouts for a failure
/// that is detected by silence, and otherwise in seconds.
const FIRST_WRITE_LIMIT: u32 = 5;
/// The time limit for each later write.
const NEXT_WRITE_LIMIT: u32 = 3;
const ROUNDS: usize = 3;
const MAX_LEADER_CHANGES: usize = 2;
const SECOND: Duration = Duration::from_secs(1);
/// The link between a flaky follower and its leader stalls for this long, once per period.
const FLAKY_STALL: Duration = Duration::from_millis(2500);
const FLAKY_PERIOD: Duration = Duration::from_secs(6);

impl World {
    /// Injects the fault, mostly into the leader, and checks that the healthy members serve while it lasts.
    pub(super) fn check_progress_during(&mut self, fault: LastingFault) -> Result<(), String> {
        let mut replicas = self.members.iter().filter_map(|member| member.replica());
        if replicas
            .any(|replica| replica.reader().feature_level() < pontoon_store::state::USER_REVISION_LEVEL)
        {
            self.clients.freeze_roles();
        }
        let members = self.members.len();
        let leader = self.leader().filter(|_| self.rng.random_ratio(4, 5));
        let mut target = leader.unwrap_or_else(|| self.rng.random_range(0..members));
        let is_flaky = fault == LastingFault::FlakyFollower;
        if is_flaky && Some(target) == self.leader() {
            target = (target + 1) % self.plan.voters;
        }
        // This lease would outlive a leader that changed with every stall.
        let ttl = if is_flaky {
            FLAKY_PERIOD + 2 * SECOND
        } else {
            2 * SECOND
        };
        self.abandon_lease(ttl)?;
        let reports = self
            .members
            .iter()
            .filter_map(|member| Some(member.replica()?.health().report()));
        let earlier_moves = reports.map(|report| report.moves).max().unwrap_or(0);
        let (began, earlier_leaders) = (self.now, self.leaders.len());

        self.record(&format!("injected {fault:?} on m{target}"));
        self.inject(fault, target);
        let is_healthy = |member: &usize| match fault {
            // Leadership does not move for a read replica that cannot reach it, or during the backoff.
            LastingFault::PartialPartition => {
                (*member < self.plan.voters && earlier_moves == 0)
                    || ![target, (target + 1) % members].contains(member)
            }
            LastingFault::Resets => true,
            _ => *member != target,
        };
        let healthy: Vec<usize> = (0..members).filter(is_healthy).collect();
        // A write, and each step of an election, waits for a sync in progress and for its own.
        let disk_delay = healthy
            .iter()
            .map(|member| self.members[*member].disk_delay)
            .max();
        let disk_time = 2 * disk_delay.unwrap_or_default();
        let unit = match fault {
            LastingFault::Crash | LastingFault::Pause | LastingFault::DnsOutage => self.plan.election,
            _ => SECOND,
        };
        let mut limit = FIRST_WRITE_LIMIT * unit + 8 * disk_time;
        if fault == LastingFault::WrongMtu {
            limit += SECOND / 2 * 2u32.pow(earlier_moves.min(3));
        }
        let expiry_limit = began + limit + ttl + 2 * SECOND;
        let end = began
            + if is_flaky {
                FLAKY_PERIOD * 5 / 2
            } else {
                Duration::ZERO
            };
        for round in 0.. {
            let during = format!("in round {round} of {fault:?} on m{target}");
            let has_lease = self.clients.has_abandoned_lease(&self.ledger);
            if round >= ROUNDS && self.now >= end && !has_lease {
                break;
            }
            if has_lease && self.now > expiry_limit {
                return Err(format!("an abandoned lease of {ttl:?} still exists {during}"));
            }
            if let Some(member) = self.find_stalled_member(&healthy, limit)? {
                return Err(format!(
                    "m{member} acknowledged no write within {limit:?} {during}"
                ));
            }
            limit = NEXT_WRITE_LIMIT * unit + 8 * disk_time;
            // Later rounds overlap with the leadership transfer that the fault causes.
            self.run_for(self.plan.election)?;
            let changes = self.leaders.len() - earlier_leaders;
            if changes > MAX_LEADER_CHANGES {
                return Err(format!("the leader changed {changes} times {during}"));
            }
        }
        self.record(&format!("healed {fault:?} on m{target}"));
        Ok(())
    }

    pub(super) fn abandon_lease(&mut self, ttl: Duration) -> Result<(), String> {
        let limit = self.now + 30 * SECOND;
        loop {
            let mut grant = self.spawn(self.clients.abandon_lease(ttl));
            match self.wait(limit, &mut grant)? {
                Some(Ok(())) => return Ok(()),
                Some(Err(_)) => {}
                None => return Err("a healthy cluster granted no lease".to_string()),
            }
        }
    }

    fn inject(&mut self, fault: LastingFault, target: usize) {
        let election = self.plan.election;
        let members = self.members.len();
        let others = (0..members).filter(|other| *other != target);
        match fault {
            LastingFault::Crash => self.kill(target),
            LastingFault::Pause => self.members[target].pause(),
            LastingFault::InboundBlocked => {
                others.for_each(|other| self.network.block_connections(other, target))
            }
            LastingFault::OutboundBlocked => {
                others.for_each(|other| self.network.block_connections(target, other))
            }
            LastingFault::ReceiveBlocked => {
                others.for_each(|other| self.network.set_link(other, target, false))
            }
            LastingFault::PartialPartition => {
                self.network.block_connections(target, (target + 1) % members);
                self.network.block_connections((target + 1) % members, target);
            }
            LastingFault::PacketLoss | LastingFault::FlakyFollower | LastingFault::Resets => {
                self.intermittent = Some((fault, target, self.now));
            }
            LastingFault::DnsOutage => {
                self.network
                    .faults
                    .send_modify(|faults| faults.refuses_new = true);
                self.kill(target);
            }
            LastingFault::WrongMtu => {
                self.begin(&Fault::SmallMtu(target));
                drop(self.spawn(self.clients.put_value(target, "large", &[0; 2 * SMALL_MTU])));
            }
            LastingFault::SlowDisk => self.members[target].disk_delay = election,
            LastingFault::HungDisk => self.members[target].disk_delay = Duration::from_hours(1),
            LastingFault::AllDisksSlow => {
                others.for_each(|other| self.members[other].disk_delay = election * 2 / 5);
                self.kill(target);
            }
        }
    }

    /// Advances a fault that comes and goes.
    pub(super) fn vary_intermittent_fault(&mut self) {
        let Some((fault, target, began)) = self.intermittent else {
            return;
        };
        let others = (0..self.members.len()).filter(|other| *other != target);
        match fault {
            // TCP stalls until it has retransmitted a lost packet.
            LastingFault::PacketLoss if self.interval_elapsed(self.plan.election / 5) => {
                others.for_each(|other| self.network.set_link(target, other, self.rng.random_ratio(4, 5)));
            }
            LastingFault::Resets if self.interval_elapsed(SECOND) => self.network.reset_connections(target),
            LastingFault::FlakyFollower if self.interval_elapsed(SECOND / 10) => {
                let phase = (self.now - began).as_millis() % FLAKY_PERIOD.as_millis();
                if phase >= FLAKY_STALL.as_millis() {
                    self.network.restore();
                } else if let Some(leader) = self.leader().filter(|leader| phase < 100 && *leader != target) {
                    self.network.set_link(target, leader, false);
                    self.network.set_link(leader, target, false);
                }
            }
            _ => {}
        }
    }

    /// Writes through each of these members, with retries. Returns a member that acknowledges no write within
    /// `limit`.
    fn find_stalled_member(&mut self, members: &[usize], limit: Duration) -> Result<Option<usize>, String> {
        let deadline = self.now + limit;
        let put =
            |world: &World, member: usize| world.spawn(world.clients.put(member, &format!("last/{member}")));
        let puts: Vec<_> = members
            .iter()
            .map(|member| (*member, put(self, *member)))
            .collect();
        for (member, mut attempt) in puts {
            loop {
                match self.wait(deadline, &mut attempt)? {
                    Some(Ok(())) => break,
                    Some(Err(_)) => attempt = put(self, member),
                    None => return Ok(Some(member)),
                }
            }
        }
        Ok(None)
    }
}
