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
pub enum Sickness {
    Crash,
    Pause,
    /// Connections to the member are blocked; its outbound connections work.
    InboundBlocked,
    /// The member's outbound connections are blocked; connections to it work.
    OutboundBlocked,
    /// The member can send, but receives nothing.
    Deaf,
    /// The member is partitioned from one other member. Both are healthy.
    PartialPartition,
    PacketLoss,
    SlowDisk,
    HungDisk,
    /// Every disk is slow, and the member crashes.
    AllDisksSlow,
}

impl Sickness {
    const ALL: [Sickness; 10] = [
        Sickness::Crash,
        Sickness::Pause,
        Sickness::InboundBlocked,
        Sickness::OutboundBlocked,
        Sickness::Deaf,
        Sickness::PartialPartition,
        Sickness::PacketLoss,
        Sickness::SlowDisk,
        Sickness::HungDisk,
        Sickness::AllDisksSlow,
    ];

    /// Half of the seeds have a lasting fault.
    pub fn of_seed(seed: u64) -> Option<Sickness> {
        let rng = &mut StdRng::seed_from_u64(!seed);
        Sickness::ALL
            .get(rng.random_range(0..2 * Sickness::ALL.len()))
            .copied()
    }
}

impl World {
    /// Injects the fault, mostly into the leader, and checks that the healthy members serve while it lasts.
    pub(super) fn check_progress_during(&mut self, sickness: Sickness) -> Result<(), String> {
        let members = self.members.len();
        let leader = self.leader().filter(|_| self.rng.random_ratio(4, 5));
        let sick = leader.unwrap_or_else(|| self.rng.random_range(0..members));
        self.record(&format!("begins: {sickness:?} of m{sick}"));
        self.inject(sickness, sick);
        let is_healthy = |member: &usize| *member != sick || sickness == Sickness::PartialPartition;
        let healthy: Vec<usize> = (0..members).filter(is_healthy).collect();
        // A write, and each step of an election, waits for a sync in progress and for its own.
        let disk_delay = healthy
            .iter()
            .map(|member| self.members[*member].disk_delay)
            .max();
        let disk_time = 2 * disk_delay.unwrap_or_default();
        let mut limit = FIRST_WRITE_LIMIT * self.plan.election + 8 * disk_time;
        for round in 0..ROUNDS {
            if let Some(member) = self.first_without_write(&healthy, limit)? {
                return Err(format!(
                    "m{member} acknowledged no write within {limit:?} in round {round} of {sickness:?} of m{sick}"
                ));
            }
            limit = NEXT_WRITE_LIMIT * self.plan.election + 8 * disk_time;
            // Later rounds overlap with the leadership transfer that the fault causes.
            let next_round = self.now + self.plan.election;
            while self.now < next_round {
                self.step()?;
            }
        }
        self.record(&format!("ends: {sickness:?} of m{sick}"));
        Ok(())
    }

    fn inject(&mut self, sickness: Sickness, sick: usize) {
        let election = self.plan.election;
        let members = self.members.len();
        let others = (0..members).filter(|other| *other != sick);
        match sickness {
            Sickness::Crash => self.kill(sick),
            Sickness::Pause => self.members[sick].pause(),
            Sickness::InboundBlocked => others.for_each(|other| self.network.block_connections(other, sick)),
            Sickness::OutboundBlocked => others.for_each(|other| self.network.block_connections(sick, other)),
            Sickness::Deaf => others.for_each(|other| self.network.set_link(other, sick, false)),
            Sickness::PartialPartition => {
                self.network.block_connections(sick, (sick + 1) % members);
                self.network.block_connections((sick + 1) % members, sick);
            }
            Sickness::PacketLoss => self.lossy = Some(sick),
            Sickness::SlowDisk => self.members[sick].disk_delay = election,
            Sickness::HungDisk => self.members[sick].disk_delay = Duration::from_secs(3600),
            Sickness::AllDisksSlow => {
                others.for_each(|other| self.members[other].disk_delay = election * 2 / 5);
                self.kill(sick);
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
    fn first_without_write(&mut self, members: &[usize], limit: Duration) -> Result<Option<usize>, String> {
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
