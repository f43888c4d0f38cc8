//! Chooses the connections to close when memory is short. This module has no I/O and no clock.
//!
//! A connection is *stalled* if it has waited for its client for five seconds, and has moved less than 64 KiB
//! or an eighth of its memory in that time. A stall alone does no harm, so stalled connections are closed only
//! during a shortage, largest first.
//!
//! Watches and idle connections never release their memory, so taking turns does not help against them. A client
//! that holds more than half of the pool therefore loses connections if another client *starves*.

use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Five seconds of samples.
const STALL_SAMPLES: u128 = 5000 / super::monitor::INTERVAL.as_millis();
const MIN_PROGRESS_BYTES: u64 = 64 << 10;

/// The state of a connection.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sample {
    pub id: u64,
    pub client: u64,
    pub held: u64,
    /// Whether it is waiting for its client to send or to read.
    pub is_transferring: bool,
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
    pub fn victims(&mut self, samples: &[Sample], shortage: u64) -> Vec<u64> {
        let mut earlier = std::mem::take(&mut self.0);
        let mut stalled = Vec::new();
        for &sample in samples.iter().filter(|sample| sample.is_transferring) {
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
        largest(stalled, shortage)
    }
}

/// Returns the connections to close for the `starving` clients and their demands. Only a client that would hold
/// less than half of the pool has a claim.
pub(super) fn excess_holders(samples: &[Sample], starving: &[(u64, u64)], capacity: u64) -> Vec<u64> {
    let mut held = BTreeMap::<u64, u64>::new();
    for sample in samples {
        *held.entry(sample.client).or_default() += sample.held;
    }
    let claims = starving
        .iter()
        .filter(|(client, cost)| held.get(client).unwrap_or(&0) + cost < capacity / 2);
    let Some(wanted) = claims.map(|(_, cost)| *cost).max() else {
        return Vec::new();
    };
    let Some((heaviest, amount)) = held.iter().max_by_key(|(_, amount)| **amount) else {
        return Vec::new();
    };
    // A quarter is left free, so that the next request does not starve as well.
    let shortage = (held.values().sum::<u64>() + wanted).saturating_sub(capacity / 4 * 3);
    let own = samples.iter().filter(|sample| sample.client == *heaviest);
    largest(
        own.copied().collect(),
        shortage.min(amount.saturating_sub(capacity / 2)),
    )
}

/// The fewest connections that hold `bytes` together, or else all of them.
fn largest(mut samples: Vec<Sample>, mut bytes: u64) -> Vec<u64> {
    samples.sort_by_key(|sample| Reverse(sample.held));
    let mut victims = Vec::new();
    for sample in samples {
        if bytes == 0 {
            break;
        }
        bytes = bytes.saturating_sub(sample.held);
        victims.push(sample.id);
    }
    victims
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
            let samples = samples.map(|(id, held, moved)| Sample {
                id,
                client: id,
                held,
                is_transferring: true,
                moved,
            });
            victims = stalls.victims(&samples, shortage);
        }
        victims
    }

    #[test]
    fn largest_stalled_connections_are_closed_until_the_shortage_ends() {
        assert_eq!(victims_after(20, MIB, 1), [2]);
        assert_eq!(victims_after(20, MIB, 100 * MIB), [2, 1]);
    }

    #[test]
    fn only_a_client_with_most_of_the_pool_yields_to_a_modest_one() {
        let samples = [(1, 30), (2, 40), (3, 15)].map(|(id, held)| Sample {
            id,
            client: 7,
            held,
            is_transferring: false,
            moved: 0,
        });
        assert_eq!(excess_holders(&samples, &[(8, 10)], 100), [2]);
        assert!(excess_holders(&samples, &[(7, 10), (8, 60)], 100).is_empty());
        assert!(excess_holders(&samples, &[(8, 80)], 170).is_empty());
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
