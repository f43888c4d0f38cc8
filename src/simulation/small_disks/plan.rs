//! Derives a run with small disks from its seed.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::writers::Load;
use super::{SCALE, SEGMENT_BYTES};
use crate::raft::log::purge;
use crate::simulation::plan::{DiskPlan, Fault, Omissions, Plan, Planned, random_fault};

/// The default of `--max-request-bytes`, scaled.
const MAX_REQUEST_BYTES: usize = (1536 << 10) / SCALE;
/// The default of `--max-txn-ops`.
const MAX_PUTS: usize = 128;
/// From values that are smaller than their tombstones to those that waste half of a segment, or exceed one.
const VALUE_BYTES: [usize; 8] = [40, 250, 1000, 1000, 4000, 9000, 16_400, MAX_REQUEST_BYTES];

/// Clients fill the disks, and an operator frees space.
#[derive(Debug, Clone)]
pub struct Round {
    pub load: Load,
    /// Their times count from when the disks are full.
    pub faults: Vec<Planned>,
    /// The time from then to the delete.
    pub operator_delay: Duration,
    pub deleted_percent: u32,
}

impl DiskPlan {
    /// A real volume of up to 2 GiB has 128 segments. Fewer stand for a volume that also holds other files.
    pub fn small(segments: u64, sled_factor: u64) -> DiskPlan {
        DiskPlan {
            bytes: segments * SEGMENT_BYTES,
            sled_factor,
            is_small: true,
        }
    }
}

impl Plan {
    pub fn with_small_disks(seed: u64, omitted: &Omissions) -> Plan {
        let rng = &mut StdRng::seed_from_u64(seed);
        let members = if rng.random_ratio(3, 5) { 1 } else { 3 };
        let value_bytes = choose(&VALUE_BYTES, rng);
        // The cost of a run grows with the number of its keys and members.
        let segments = match (members, value_bytes) {
            (1, 1000..) => choose(&[48, 64, 128, 128, 128, 256], rng),
            (1, 250..) | (_, 1000..) => choose(&[48, 48, 64, 128], rng),
            _ => 48,
        };
        let has_default_timing = rng.random_ratio(1, 8);
        let mut faults = Faults {
            members,
            count: 0,
            has_destroyed_a_copy: false,
        };
        let rounds = (0..choose(&[1, 1, 1, 1, 1, 1, 1, 2], rng)).map(|number| Round {
            load: random_load(value_bytes, rng),
            faults: faults.random(0..4000, rng),
            operator_delay: Duration::from_millis(rng.random_range(0..3000)),
            // A later round deletes more, because the range of the earlier one has only its own new keys.
            deleted_percent: if number == 0 {
                choose(&[50, 50, 75, 100], rng)
            } else {
                100
            },
        });
        let plan = Plan {
            seed,
            members,
            voters: members,
            rounds: rounds.collect(),
            faults: faults.random(1000..4000, rng),
            disk: DiskPlan::small(segments, rng.random_range(2..=4)),
            segment_bytes: SEGMENT_BYTES,
            // Most of a run is spent waiting for the alarm to clear, which long ticks and rare heartbeats make cheap.
            tick: Duration::from_millis(rng.random_range(10..=20)),
            election: Duration::from_secs(if has_default_timing { 1 } else { 3 }),
            has_default_timing,
            reuses_addresses: false,
            max_delay_ms: rng.random_range(1..=20),
            snapshot_count: choose(&[0, 0, 0, 50], rng),
            disk_delay: Duration::from_millis(choose(&[0, 5, 60], rng)),
            kept_entries: choose(&[5, purge::Limits::default().kept], rng),
            keep_revisions: rng.random_ratio(1, 4).then(|| rng.random_range(1..20)),
            clients: BTreeSet::new(),
            outdated: BTreeSet::new(),
            flags: Vec::new(),
            length: Duration::ZERO,
            lasting_fault: None,
        };
        plan.without(omitted)
    }
}

fn random_load(value_bytes: usize, rng: &mut StdRng) -> Load {
    let is_burst = rng.random();
    let request_bytes = choose(&[MAX_REQUEST_BYTES / 3, MAX_REQUEST_BYTES], rng);
    Load {
        writers: if is_burst { choose(&[4, 8, 16, 40], rng) } else { 1 },
        // Keys take space in a request too.
        puts: (request_bytes / (value_bytes + 20)).clamp(1, MAX_PUTS),
        value_bytes,
        varies: rng.random_ratio(1, 4),
        overwrites: rng.random_ratio(1, 4),
        pause: Duration::from_millis(if is_burst { 0 } else { rng.random_range(0..30) }),
    }
}

/// Chooses and numbers the faults of a run.
struct Faults {
    members: usize,
    count: usize,
    has_destroyed_a_copy: bool,
}

impl Faults {
    fn random(&mut self, at_ms: Range<u64>, rng: &mut StdRng) -> Vec<Planned> {
        let faults = (0..rng.random_range(0..=2)).map(|_| {
            let fault = self.random_fault(rng);
            self.count += 1;
            Planned {
                number: self.count,
                at: Duration::from_millis(rng.random_range(at_ms.clone())),
                duration: fault.duration(Duration::from_millis(rng.random_range(20..3000))),
                fault,
                targets_leader: rng.random(),
            }
        });
        let mut faults: Vec<Planned> = faults.collect();
        faults.sort_by_key(|planned| planned.at);
        faults
    }

    /// Half of the faults are those that a single member survives. Most of them are restarts, which need space.
    fn random_fault(&mut self, rng: &mut StdRng) -> Fault {
        if self.members > 1 && rng.random() {
            let fault = random_fault(self.members, rng);
            let is_second_loss = fault.may_destroy_a_copy() && self.has_destroyed_a_copy;
            // The guarantees hold only if nothing else fills the disk.
            if !is_second_loss && !matches!(fault, Fault::FullDisk(..)) {
                self.has_destroyed_a_copy |= fault.may_destroy_a_copy();
                return fault;
            }
        }
        let member = rng.random_range(0..self.members);
        match rng.random_range(0..8) {
            0 => Fault::Kill(member),
            1 => Fault::KillWhileWriting(member, rng.random_range(0..100)),
            2 => Fault::PowerCut(vec![member]),
            3 => Fault::PowerCut((0..self.members).collect()),
            4 => Fault::PowerCutWhileWriting(member, rng.random_range(0..100)),
            5 => Fault::Restart(member),
            6 => Fault::SlowDisk(member, rng.random_range(5..500)),
            _ => Fault::Defragment(member),
        }
    }
}

fn choose<T: Copy>(choices: &[T], rng: &mut StdRng) -> T {
    choices[rng.random_range(0..choices.len())]
}
