//! Counters and histograms, updated where the events happen.
//!
//! Values that the state machine and Raft already track (revision, sizes, leader) are read at scrape time.
//! This module holds only what would otherwise be lost: requests, failures and durations. All counters exist
//! from startup, so that rates begin at zero. They are lock-free atomics. Their Prometheus names are defined
//! in `http/metrics`.
//!
//! No metrics library is used, because `prometheus-client` can't produce some of etcd's names (counters
//! without `_total`, gauges with it).
//!
//! - [`instruments`]: the counter and histogram types
//! - [`activity`]: recent clients, and samples for charts
//! - [`call_table`]: the methods, keys and errors of those clients
//! - [`trends`]: the growth of the store, and recent fsync times
//! - [`health_checks`]: health check results
//! - [`method_calls`]: client calls
//! - [`peer_traffic`]: traffic between members

pub mod activity;
mod agreement;
pub mod call_table;
mod client_table;
mod health_checks;
pub mod instruments;
pub mod key_name;
pub mod method_calls;
pub mod peer_traffic;
pub mod trends;

use std::collections::BTreeMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use pontoon_proto::pb;

pub use self::client_table::{ClientId, ClientTable, Heaviest};
pub use self::health_checks::HealthChecks;
pub use self::instruments::{Counter, Histogram};
pub use self::method_calls::{GRPC_CODES, MethodCalls};
use self::peer_traffic::PeerTrafficMap;
use crate::traces::Traces;

/// All counters and histograms of a member.
#[derive(Debug)]
pub struct Metrics {
    /// Keyed by the method's path.
    methods: foldhash::HashMap<String, Arc<MethodCalls>>,
    /// Calls by client version, as `[unary, streaming]`.
    versions: ArcSwap<BTreeMap<String, Arc<[Counter; 2]>>>,
    /// Bytes of messages from clients.
    pub client_received_bytes: Counter,
    /// Bytes of messages to clients.
    pub client_sent_bytes: Counter,
    /// Traffic with each of the other members.
    pub peer_traffic: PeerTrafficMap,
    /// Slow request warnings and distributed tracing.
    pub traces: Traces,
    /// Changes of the leader that this member saw.
    pub leader_changes: Counter,
    /// Proposals that timed out, or failed for lack of a leader.
    pub proposals_failed: Counter,
    /// Heartbeats that this member sent as the leader and that timed out.
    pub heartbeats_failed: Counter,
    /// Scheduling delay of the consensus tasks: 1 ms to 8 s.
    pub consensus_delays: Histogram,
    /// Read barriers that timed out.
    pub read_indexes_failed: Counter,
    /// Read index requests that had to be retried.
    pub read_indexes_slow: Counter,
    /// Time to apply a batch of entries: 0.1 ms to 52 s.
    pub applies: Histogram,
    /// Batches that were slow to apply.
    pub applies_slow: Counter,
    /// WAL fsync latency: 1 ms to 8 s.
    pub wal_syncs: Histogram,
    /// WAL write latency, excluding fsync.
    pub wal_writes: Histogram,
    /// Bytes written to the WAL.
    pub wal_bytes: Counter,
    /// Snapshot file fsync latency.
    pub snapshot_syncs: Histogram,
    /// Time to create and sync a snapshot.
    pub snapshots_taken: Histogram,
    /// Time to receive and sync a snapshot: 0.1 s to 51 s.
    pub snapshots_received: Histogram,
    /// Time for the storage engine to commit a batch of applied changes: 1 ms to 8 s.
    pub backend_commits: Histogram,
    /// Time to write a backup: 10 ms to 655 s.
    pub backups: Histogram,
    /// Time to defragment: 0.1 s to 410 s.
    pub defragmentations: Histogram,
    /// Time to hash the whole store: 10 ms to 164 s.
    pub hashes: Histogram,
    /// Time to hash all keys at a revision: 10 ms to 164 s.
    pub revision_hashes: Histogram,
    /// Range operations on the store, from reads that this member served and commands that it applied.
    pub ranges: Counter,
    /// Puts that this member applied.
    pub puts: Counter,
    /// Deletes that this member applied.
    pub deletes: Counter,
    /// Store transactions with more than one range, put or delete.
    pub txns: Counter,
    /// Versions that were reclaimed after a compaction.
    pub versions_reclaimed: Counter,
    /// Bytes that the scrubber has verified.
    pub scrubbed_bytes: Counter,
    /// Recent clients, and samples for charts.
    pub activity: activity::Activity,
    /// Recent changes that the health checks use.
    pub trends: parking_lot::Mutex<trends::Trends>,
    /// When this member last cleared its own NOSPACE alarm.
    pub nospace_cleared: arc_swap::ArcSwapOption<tokio::time::Instant>,
    /// The progress of the divergence check.
    pub agreement: agreement::Agreement,
    /// Events that were queued for clients.
    pub watch_events: Counter,
    /// Leases granted.
    pub leases_granted: Counter,
    /// Leases removed for any reason.
    pub leases_revoked: Counter,
    /// Renewals that this member acknowledged as the leader.
    pub leases_renewed: Counter,
    /// Expired leases that this member revoked as the leader.
    pub leases_expired: Counter,
    /// Requested learner promotions, as `[succeeded, rejected]`.
    pub promotions: [Counter; 2],
    /// Results of the checks of `/livez` and `/readyz`.
    pub checks: HealthChecks,
    /// Successful responses of `/health`.
    pub health_successes: Counter,
    /// Failed responses of `/health`.
    pub health_failures: Counter,
}

/// Client versions beyond this count, and overlong version strings, are counted together as "other".
const MAX_CLIENT_VERSIONS: usize = 32;
const MAX_VERSION_BYTES: usize = 32;

impl Default for Metrics {
    fn default() -> Self {
        Metrics::new(false)
    }
}

impl Metrics {
    /// Creates zeroed metrics. `extensive` also records call durations.
    pub fn new(extensive: bool) -> Self {
        let ours = |service: &prost_reflect::ServiceDescriptor| service.package_name().starts_with("pontoon");
        let services = pb::REFLECTION.services().filter(|service| !ours(service));
        let methods = services.flat_map(|service| service.methods().collect::<Vec<_>>());
        Metrics {
            methods: methods
                .map(|method| (pb::path(&method), Arc::new(MethodCalls::new(&method, extensive))))
                .collect(),
            versions: ArcSwap::default(),
            client_received_bytes: Counter::default(),
            client_sent_bytes: Counter::default(),
            peer_traffic: PeerTrafficMap::default(),
            traces: Traces::default(),
            leader_changes: Counter::default(),
            proposals_failed: Counter::default(),
            heartbeats_failed: Counter::default(),
            consensus_delays: Histogram::new(1000, 14),
            read_indexes_failed: Counter::default(),
            read_indexes_slow: Counter::default(),
            applies: Histogram::new(100, 20),
            applies_slow: Counter::default(),
            wal_syncs: Histogram::new(1000, 14),
            wal_writes: Histogram::new(1000, 14),
            wal_bytes: Counter::default(),
            snapshot_syncs: Histogram::new(1000, 14),
            snapshots_taken: Histogram::new(1000, 14),
            snapshots_received: Histogram::new(100_000, 10),
            backend_commits: Histogram::new(1000, 14),
            backups: Histogram::new(10_000, 17),
            defragmentations: Histogram::new(100_000, 13),
            hashes: Histogram::new(10_000, 15),
            revision_hashes: Histogram::new(10_000, 15),
            ranges: Counter::default(),
            puts: Counter::default(),
            deletes: Counter::default(),
            txns: Counter::default(),
            versions_reclaimed: Counter::default(),
            scrubbed_bytes: Counter::default(),
            activity: activity::Activity::default(),
            trends: parking_lot::Mutex::default(),
            nospace_cleared: arc_swap::ArcSwapOption::empty(),
            agreement: agreement::Agreement::default(),
            watch_events: Counter::default(),
            leases_granted: Counter::default(),
            leases_revoked: Counter::default(),
            leases_renewed: Counter::default(),
            leases_expired: Counter::default(),
            promotions: Default::default(),
            checks: HealthChecks::default(),
            health_successes: Counter::default(),
            health_failures: Counter::default(),
        }
    }

    /// Replaces the default thresholds and tracer.
    pub fn with_traces(self, traces: Traces) -> Self {
        Metrics { traces, ..self }
    }

    /// The calls of the method at `path`, if etcd's API has it.
    pub fn calls(&self, path: &str) -> Option<&Arc<MethodCalls>> {
        self.methods.get(path)
    }

    /// The calls of all methods, sorted by path.
    pub fn all_calls(&self) -> Vec<&MethodCalls> {
        let by_path: BTreeMap<&String, &Arc<MethodCalls>> = self.methods.iter().collect();
        by_path.into_values().map(Arc::as_ref).collect()
    }

    /// The calls of all methods that have ended.
    pub fn handled_calls(&self) -> u64 {
        self.methods
            .values()
            .flat_map(|calls| &calls.handled)
            .map(Counter::get)
            .sum()
    }

    /// Counts one call from a client of `version`.
    pub fn count_version(&self, version: &str, is_unary: bool) {
        let count = |counters: &[Counter; 2]| counters[usize::from(!is_unary)].increment();
        let known = self.versions.load();
        if let Some(counters) = known.get(version) {
            return count(counters);
        }
        let version = if known.len() < MAX_CLIENT_VERSIONS && version.len() <= MAX_VERSION_BYTES {
            version
        } else {
            "other"
        };
        self.versions.rcu(|known| {
            let mut more = BTreeMap::clone(known);
            more.entry(version.to_string()).or_default();
            more
        });
        if let Some(counters) = self.versions.load().get(version) {
            count(counters);
        }
    }

    /// Returns each client version with its counts of unary and streaming calls.
    pub fn versions(&self) -> Vec<(String, [u64; 2])> {
        let versions = self.versions.load();
        let both = |counters: &[Counter; 2]| [counters[0].get(), counters[1].get()];
        versions
            .iter()
            .map(|(version, counters)| (version.clone(), both(counters)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_etcd_methods_are_registered_at_startup() {
        let metrics = Metrics::new(false);
        let calls = metrics.all_calls();
        assert_eq!(calls.len(), 49);
        assert!(
            calls
                .iter()
                .all(|calls| calls.service.starts_with("etcdserverpb.") || calls.service.starts_with("v3"))
        );
        let kind = |path| metrics.calls(path).map(|calls| calls.kind);
        assert_eq!(kind("/etcdserverpb.KV/Put"), Some("unary"));
        assert_eq!(kind("/etcdserverpb.Watch/Watch"), Some("bidi_stream"));
        assert_eq!(kind("/etcdserverpb.Maintenance/Snapshot"), Some("server_stream"));
    }

    #[test]
    fn client_version_labels_are_bounded() {
        let metrics = Metrics::new(false);
        for n in 0..100 {
            metrics.count_version(&format!("v{n}"), true);
            metrics.count_version("3.5.9", false);
        }
        let versions: BTreeMap<_, _> = metrics.versions().into_iter().collect();
        assert_eq!(versions["3.5.9"], [0, 100]);
        metrics.count_version(&"x".repeat(MAX_VERSION_BYTES + 1), true);
        assert_eq!(
            metrics.versions().len(),
            versions.len(),
            "a label that a client chose"
        );
        assert!(versions.len() <= MAX_CLIENT_VERSIONS + 1);
        assert_eq!(versions.values().map(|both| both[0]).sum::<u64>(), 100);
    }
}
