//! Chooses the connections to close when demands for memory starve. This module has no I/O and no clock.
//!
//! Taking turns does not help against a client that never releases its memory. Connections are closed in two
//! cases, beginning with the largest ones of the client that holds the most:
//!
//! * *Stalled* connections hold a quarter of all memory, and any other connection starves. A connection is stalled
//!   if it has waited for its client for four seconds, and has moved less than 64 KiB in that time. Uploads that
//!   starve behind a stalled finisher count as stalled too, because they cannot free their memory before it does.
//! * One client holds more than half of all memory, and a client starves that would hold less than half as much.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use super::fair_queue::Owner;
use crate::fraction::Fraction;

pub(super) const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// A demand starves after this long, which leaves time to free memory before it is refused.
pub(super) const STARVATION: Duration = Duration::from_secs(4);
const STALL_SAMPLES: u64 = STARVATION.as_secs() / SAMPLE_INTERVAL.as_secs();
const MIN_PROGRESS_BYTES: u64 = 64 << 10;
/// Stalled connections are tolerated up to this share of the memory in use.
const MAX_STALLED: Fraction = Fraction(1, 4);
/// The shortage includes the demands of the stalled clients, so it justifies freeing only this share of
/// their memory.
const MAX_FREED: Fraction = Fraction(1, 2);
/// A client loses connections only above this share, where it holds more than all others together.
const MAX_CLIENT: Fraction = Fraction(1, 2);
/// A starving client may evict the largest one only if it would hold less than this share of that client's memory.
const MAX_CLAIMANT: Fraction = Fraction(1, 2);

/// The state of a connection.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sample {
    pub owner: Owner,
    pub held: u64,
    /// Whether it is waiting for its client to send or to read.
    pub is_transferring: bool,
    /// Whether it has an upload that waits for [a step](super::Ticket::add_step), or is the finisher.
    pub is_stepping: bool,
    /// The bytes that it has transferred since it was opened.
    pub moved: u64,
}

/// For each connection in a transfer, the bytes that it had moved at its last progress, and the samples since.
#[derive(Default)]
pub(super) struct Stalls(BTreeMap<u64, (u64, u64)>);

impl Stalls {
    /// Records one round of samples, and returns the connections to close in order to free `shortage` bytes.
    pub fn victims(&mut self, samples: &[Sample], starving: &[(Owner, u64)], shortage: u64) -> Vec<u64> {
        self.record(samples);
        let mut clients = BTreeMap::<u64, u64>::new();
        for sample in samples {
            *clients.entry(sample.owner.client).or_default() += sample.held;
        }
        let total: u64 = clients.values().sum();
        let mut largest_first = Vec::from_iter(samples);
        largest_first.sort_by_key(|sample| Reverse((clients[&sample.owner.client], sample.held)));

        let is_stalled = |sample: &Sample| {
            let stall = self.0.get(&sample.owner.connection);
            stall.is_some_and(|(_, samples)| *samples >= STALL_SAMPLES)
        };
        let is_finisher_stalled = samples
            .iter()
            .any(|sample| sample.is_stepping && is_stalled(sample));
        let stalled = largest_first.iter().filter(|sample| {
            let mut waiters = starving.iter().map(|(waiter, _)| *waiter);
            let is_blocked =
                is_finisher_stalled && sample.is_stepping && waiters.clone().any(|it| it == sample.owner);
            (is_stalled(sample) || is_blocked) && waiters.any(|it| it != sample.owner)
        });
        let stalled_bytes: u64 = stalled.clone().map(|sample| sample.held).sum();
        if stalled_bytes > MAX_STALLED.of(total) {
            return first_holding(shortage.min(MAX_FREED.of(stalled_bytes)), stalled);
        }
        let held = clients.values().copied().max().unwrap_or(0);
        let has_claim = |(waiter, cost): &(Owner, u64)| {
            clients.get(&waiter.client).unwrap_or(&0) + cost < MAX_CLAIMANT.of(held)
        };
        if !starving.iter().any(has_claim) {
            return Vec::new();
        }
        first_holding(
            shortage.min(held.saturating_sub(MAX_CLIENT.of(total))),
            largest_first.iter(),
        )
    }

    fn record(&mut self, samples: &[Sample]) {
        let transfers = samples.iter().filter(|sample| sample.is_transferring);
        let stalls = transfers.map(|sample| {
            let stall = match self.0.get(&sample.owner.connection) {
                Some(&(moved, count)) if sample.moved < moved + MIN_PROGRESS_BYTES => (moved, count + 1),
                _ => (sample.moved, 0),
            };
            (sample.owner.connection, stall)
        });
        self.0 = stalls.collect();
    }
}

/// The first connections that hold `bytes` together, or else all of them.
fn first_holding<'a>(mut bytes: u64, samples: impl Iterator<Item = &'a &'a Sample>) -> Vec<u64> {
    let mut victims = Vec::new();
    for sample in samples {
        if bytes == 0 {
            break;
        }
        bytes = bytes.saturating_sub(sample.held);
        victims.push(sample.owner.connection);
    }
    victims
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Connection 12 belongs to client 1.
    fn owner(connection: u64) -> Owner {
        let client = connection / 10;
        Owner { client, connection }
    }

    /// Each connection is given with its memory, and with whether it is stalled.
    fn victims(connections: &[(u64, u64, bool)], starving: &[u64], shortage: u64) -> Vec<u64> {
        let starving = Vec::from_iter(starving.iter().map(|id| (owner(*id), 1)));
        let mut stalls = Stalls::default();
        let round = |number| {
            let samples = connections.iter().map(|&(id, held, is_stalled)| Sample {
                owner: owner(id),
                held,
                is_transferring: true,
                is_stepping: false,
                moved: number * if is_stalled { 1000 } else { MIN_PROGRESS_BYTES },
            });
            stalls.victims(&Vec::from_iter(samples), &starving, shortage)
        };
        (0..=STALL_SAMPLES).map(round).last().unwrap()
    }

    #[test]
    fn stalled_connections_of_the_heaviest_client_are_closed_first() {
        let connections = [
            (11, 10, true),
            (12, 20, true),
            (13, 30, false),
            (21, 40, true),
            (31, 70, false),
        ];
        assert_eq!(victims(&connections, &[13], 1), [12]);
        assert_eq!(victims(&connections, &[31], 100), [12, 11, 21]);
        assert!(victims(&connections, &[], 100).is_empty());
    }

    #[test]
    fn half_of_many_stalled_clients_are_closed_at_once() {
        let mut connections = Vec::from_iter((1..=100).map(|client| (10 * client, 5, true)));
        connections.extend([(2000, 9, false), (2010, 1, true)]);
        let victims = victims(&connections, &[2000], u64::MAX);
        assert!(victims.len() == 50 && victims.iter().all(|id| *id < 2000));
    }

    #[test]
    fn uploads_are_closed_only_if_they_starve_behind_a_stalled_finisher() {
        // Connection 0 is the finisher, and the last one waits for something other than a step.
        let starving = Vec::from_iter((1..=9).map(|id| (owner(id), 1)));
        for (progress, expected) in [(0, &[0, 1, 2, 3][..]), (MIN_PROGRESS_BYTES, &[])] {
            let mut stalls = Stalls::default();
            let round = |number| {
                let samples = (0..=9).map(|id| Sample {
                    owner: owner(id),
                    held: if id == 0 || id == 9 { 20 } else { 10 },
                    is_transferring: id == 0,
                    is_stepping: id != 9,
                    moved: number * progress,
                });
                stalls.victims(&Vec::from_iter(samples), &starving, 100)
            };
            assert_eq!((0..=STALL_SAMPLES).map(round).last().unwrap(), expected);
        }
    }

    #[test]
    fn client_with_most_of_the_memory_yields_only_to_a_much_lighter_one() {
        let connections = [(11, 30, false), (12, 40, false), (21, 10, false)];
        assert_eq!(victims(&connections, &[21], 100), [12]);
        assert!(victims(&connections, &[11], 100).is_empty());
        assert!(victims(&[(11, 60, false), (21, 40, false)], &[21], 100).is_empty());
    }

    #[test]
    fn paused_backup_and_lone_connection_stay_open() {
        assert!(victims(&[(11, 2, true), (12, 80, false)], &[12], 100).is_empty());
        assert!(victims(&[(11, 2, true), (21, 80, false)], &[21], 100).is_empty());
        assert!(victims(&[(11, 80, true)], &[11], 100).is_empty());
    }
}
