//! Liveness during a fault: one fault lasts until every healthy member has acknowledged several writes.
//!
//! The other faults overlap and end by themselves, so progress is checked only after them. The faults here
//! begin on a healthy cluster, which determines which members must serve, and how soon.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::world::World;

/// The time limit for the first write of each healthy member, in election timeouts.
const FIRST_WRITE_LIMIT: u32 = 5;
/// The time limit for each later write.
const NEXT_WRITE_LIMIT: u32 = 3;
const ROUNDS: usize = 3;

/// A lasting fault. All but the last affect one member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LastingFault {
    Crash,
    Pause,
    /// Connections to the member are blocked; its outbound connections work.
    InboundBlocked,
    /// The member's outbound connections are blocked; connections to it work.
    OutboundBlocked,
    /// The member can send, but receives nothing.
    ReceiveBlocked,
    /// The member is partitioned from one other member. Both are healthy.
    PartialPartition,
    PacketLoss,
    SlowDisk,
    HungDisk,
    /// Every disk is slow, and the member crashes.
    AllDisksSlow,
}

impl LastingFault {
    const ALL: [LastingFault; 10] = [
        LastingFault::Crash,
        LastingFault::Pause,
        LastingFault::InboundBlocked,
        LastingFault::OutboundBlocked,
        LastingFault::ReceiveBlocked,
        LastingFault::PartialPartition,
        LastingFault::PacketLoss,
        LastingFault::SlowDisk,
        LastingFault::HungDisk,
        LastingFault::AllDisksSlow,
    ];

    /// Half of the seeds have a lasting fault.
    pub fn from_seed(seed: u64) -> Option<LastingFault> {
        let rng = &mut StdRng::seed_from_u64(!seed);
        LastingFault::ALL
            .get(rng.random_range(0..2 * LastingFault::ALL.len()))
            .copied()
    }
}

impl World {
    /// Injects the fault, mostly into the leader, and checks that the healthy members serve while it lasts.
    pub(super) fn check_progress_during(&mut self, fault: LastingFault) -> Result<(), String> {
        let mut replicas = self.members.iter().filter_map(|member| member.replica());
        if replicas.any(|replica| replica.reader().feature_level() < crate::state::USER_REVISION_LEVEL) {
            self.clients.freeze_roles();
        }
        let members = self.members.len();
        let leader = self.leader().filter(|_| self.rng.random_ratio(4, 5));
        let target = leader.unwrap_or_else(|| self.rng.random_range(0..members));
        self.record(&format!("injected {fault:?} on m{target}"));
        self.inject(fault, target);
        let is_healthy = |member: &usize| match fault {
            // Leadership does not move for a read replica that cannot reach the leader.
            LastingFault::PartialPartition => {
                *member < self.plan.voters || ![target, (target + 1) % members].contains(member)
            }
            _ => *member != target,
        };
        let healthy: Vec<usize> = (0..members).filter(is_healthy).collect();
        // A write, and each step of an election, waits for a sync in progress and for its own.
        let disk_delay = healthy
            .iter()
            .map(|member| self.members[*member].disk_delay)
            .max();
        let disk_time = 2 * disk_delay.unwrap_or_default();
        let mut limit = FIRST_WRITE_LIMIT * self.plan.election + 8 * disk_time;
        for round in 0..ROUNDS {
            if let Some(member) = self.find_stalled_member(&healthy, limit)? {
                return Err(format!(
                    "m{member} acknowledged no write within {limit:?} in round {round} of {fault:?} on \
                     m{target}"
                ));
            }
            limit = NEXT_WRITE_LIMIT * self.plan.election + 8 * disk_time;
            // Later rounds overlap with the leadership transfer that the fault causes.
            let next_round = self.now + self.plan.election;
            while self.now < next_round {
                self.step()?;
            }
        }
        self.record(&format!("healed {fault:?} on m{target}"));
        Ok(())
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
            LastingFault::PacketLoss => self.lossy = Some(target),
            LastingFault::SlowDisk => self.members[target].disk_delay = election,
            LastingFault::HungDisk => self.members[target].disk_delay = Duration::from_secs(3600),
            LastingFault::AllDisksSlow => {
                others.for_each(|other| self.members[other].disk_delay = election * 2 / 5);
                self.kill(target);
            }
        }
    }

    /// Blocks a random fifth of the lossy member's links, as TCP stalls until it has retransmitted a packet.
    pub(super) fn lose_packets(&mut self, lossy: usize) {
        for other in (0..self.members.len()).filter(|other| *other != lossy) {
            self.network.set_link(lossy, other, self.rng.random_ratio(4, 5));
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
