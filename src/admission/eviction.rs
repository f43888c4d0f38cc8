//! Chooses the connections to close when memory is short. This module has no I/O and no clock.
//!
//! A connection is *stalled* if it has waited for its client for five seconds, and has moved less than 64 KiB
//! or an eighth of its memory in that time. A stall alone does no harm, so stalled connections are closed only
//! during a shortage, largest first.

use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Five seconds of samples.
const STALL_SAMPLES: u128 = 5000 / super::MONITOR_INTERVAL.as_millis();
const MIN_PROGRESS_BYTES: u64 = 64 << 10;

/// A connection that is waiting for its client to send or to read.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sample {
    pub id: u64,
    pub held: u64,
    /// The bytes that it has transferred since it was opened.
    pub moved: u64,
}

#[derive(Default)]
pub(super) struct Stalls(BTreeMap<u64, Stall>);

struct Stall {
    moved_before: u64,
    samples: u128,
}

impl Stalls {
    /// Records one round of samples, and returns the connections to close in order to free `shortage` bytes.
    pub fn victims(&mut self, samples: impl Iterator<Item = Sample>, mut shortage: u64) -> Vec<u64> {
        let mut earlier = std::mem::take(&mut self.0);
        let mut stalled = Vec::new();
        for sample in samples {
            let progress = MIN_PROGRESS_BYTES.max(sample.held / 8);
            let stall = match earlier.remove(&sample.id) {
                Some(stall) if sample.moved < stall.moved_before + progress => Stall {
                    samples: stall.samples + 1,
                    ..stall
                },
                _ => Stall {
                    moved_before: sample.moved,
                    samples: 0,
                },
            };
            if stall.samples >= STALL_SAMPLES {
                stalled.push(sample);
            }
            self.0.insert(sample.id, stall);
        }
        stalled.sort_by_key(|sample| Reverse(sample.held));
        let mut victims = Vec::new();
        for sample in stalled {
            if shortage == 0 {
                break;
            }
            shortage = shortage.saturating_sub(sample.held);
            victims.push(sample.id);
        }
        victims
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Connection 1 holds 1 MiB and 2 holds 2 MiB, and both are stuck. 3 holds 80 MiB.
    fn victims_after(rounds: u64, bytes_per_round: u64, shortage: u64) -> Vec<u64> {
        let mut stalls = Stalls::default();
        let mut victims = Vec::new();
        for round in 0..=rounds {
            let samples = [
                (1, MIB, 0),
                (2, 2 * MIB, 0),
                (3, 80 * MIB, round * bytes_per_round),
            ];
            let samples = samples.map(|(id, held, moved)| Sample { id, held, moved });
            victims = stalls.victims(samples.into_iter(), shortage);
        }
        victims
    }

    #[test]
    fn largest_stalled_connections_are_closed_until_the_shortage_ends() {
        assert_eq!(victims_after(20, MIB, 1), [2]);
        assert_eq!(victims_after(20, MIB, 100 * MIB), [2, 1]);
    }

    #[test]
    fn trickle_does_not_protect_a_large_holder() {
        assert_eq!(victims_after(20, 64 << 10, 1), [3]);
    }

    #[test]
    fn short_or_harmless_stall_closes_nothing() {
        assert!(victims_after(19, 0, MIB).is_empty());
        assert!(victims_after(100, 0, 0).is_empty());
    }
}
