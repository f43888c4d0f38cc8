//! Traffic between this member and each of its peers.
//!
//! Only current members are counted, regardless of the id that a peer claims, so the metrics page never has
//! more labels than the cluster has members.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use arc_swap::ArcSwap;

use super::{Counter, Histogram};

/// Traffic with one member.
#[derive(Debug)]
pub struct PeerTraffic {
    /// Bytes of requests and responses sent to the peer.
    pub sent_bytes: Counter,
    /// Bytes of requests and responses received from the peer.
    pub received_bytes: Counter,
    /// The bytes that have arrived of its incomplete message.
    pub arriving_bytes: AtomicU64,
    /// Requests to the peer that failed to connect or lost their connection.
    pub sent_failures: Counter,
    /// Requests from the peer that were interrupted.
    pub received_failures: Counter,
    /// Round-trip times of probes: 0.1 ms to 3 s.
    pub round_trips: Histogram,
    /// The last round-trip time, in microseconds.
    last_round_trip: AtomicU64,
    /// Whether the peer responded to the last probe.
    is_active: AtomicBool,
    /// How many times the peer stopped responding.
    pub disconnections: Counter,
    /// Snapshots sent to the peer.
    pub snapshots_sent: SnapshotTransfers,
    /// Snapshots received from the peer.
    pub snapshots_received: SnapshotTransfers,
}

/// Snapshot transfers in one direction.
#[derive(Debug)]
pub struct SnapshotTransfers {
    /// Successful transfers.
    pub succeeded: Counter,
    /// Failed transfers.
    pub failed: Counter,
    /// Durations of successful transfers: 0.1 s to 51 s.
    pub durations: Histogram,
}

impl SnapshotTransfers {
    fn new() -> Self {
        SnapshotTransfers {
            succeeded: Counter::default(),
            failed: Counter::default(),
            durations: Histogram::new(100_000, 10),
        }
    }

    /// Records one transfer.
    pub fn record(&self, arrived: bool, took: Duration) {
        if arrived {
            self.succeeded.increment();
            self.durations.observe(took);
        } else {
            self.failed.increment()
        }
    }
}

impl PeerTraffic {
    fn new() -> Self {
        PeerTraffic {
            sent_bytes: Counter::default(),
            received_bytes: Counter::default(),
            arriving_bytes: AtomicU64::new(0),
            sent_failures: Counter::default(),
            received_failures: Counter::default(),
            round_trips: Histogram::new(100, 16),
            last_round_trip: AtomicU64::new(0),
            is_active: AtomicBool::new(false),
            disconnections: Counter::default(),
            snapshots_sent: SnapshotTransfers::new(),
            snapshots_received: SnapshotTransfers::new(),
        }
    }

    /// Records a probe: its round-trip time, or None if there was no response.
    pub fn record_probe(&self, round_trip: Option<Duration>) {
        if let Some(took) = round_trip {
            self.round_trips.observe(took);
            self.last_round_trip.store(took.as_micros() as u64, Relaxed);
        }
        let responded_before = self.is_active.swap(round_trip.is_some(), Relaxed);
        if responded_before && round_trip.is_none() {
            self.disconnections.increment();
        }
    }

    /// The round-trip time of the last successful probe.
    pub fn last_round_trip(&self) -> Option<Duration> {
        let micros = self.last_round_trip.load(Relaxed);
        (micros > 0).then(|| Duration::from_micros(micros))
    }

    /// Whether the peer responded to the last probe.
    pub fn is_responding(&self) -> bool {
        self.is_active.load(Relaxed)
    }
}

/// Traffic with each of the other members.
#[derive(Debug, Default)]
pub struct PeerTrafficMap {
    others: ArcSwap<BTreeMap<u64, Arc<PeerTraffic>>>,
}

impl PeerTrafficMap {
    /// Sets the other members. The counters of members that remain are kept.
    pub fn set_peers(&self, ids: &BTreeSet<u64>) {
        self.others.rcu(|known| {
            let exchange = |id: &u64| {
                known
                    .get(id)
                    .cloned()
                    .unwrap_or_else(|| Arc::new(PeerTraffic::new()))
            };
            ids.iter()
                .map(|id| (*id, exchange(id)))
                .collect::<BTreeMap<_, _>>()
        });
    }

    /// The traffic with `id`, if that is a member.
    pub fn peer(&self, id: u64) -> Option<Arc<PeerTraffic>> {
        self.others.load().get(&id).cloned()
    }

    /// The traffic with every peer, by id.
    pub fn all(&self) -> Arc<BTreeMap<u64, Arc<PeerTraffic>>> {
        self.others.load_full()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_members_are_counted_and_removed_ones_are_dropped() {
        let traffic = PeerTrafficMap::default();
        traffic.set_peers(&BTreeSet::from([1, 2]));
        traffic.peer(2).unwrap().sent_bytes.add(7);
        assert!(traffic.peer(3).is_none());
        traffic.set_peers(&BTreeSet::from([2, 3]));
        assert_eq!(traffic.peer(2).unwrap().sent_bytes.get(), 7);
        let ids: Vec<u64> = traffic.all().keys().copied().collect();
        assert_eq!(ids, [2, 3]);
    }

    #[test]
    fn a_disconnection_is_counted_once() {
        let exchange = PeerTraffic::new();
        exchange.record_probe(None);
        assert!(!exchange.is_responding());
        for responded in [Some(Duration::from_millis(1)), None, None] {
            exchange.record_probe(responded);
        }
        assert_eq!(exchange.disconnections.get(), 1);
        assert_eq!(
            exchange.round_trips.cumulative().last().map(|(_, count)| *count),
            Some(1)
        );
    }
}
