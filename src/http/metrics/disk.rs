//! Disk latencies of the write-ahead log, the snapshots and the applied state.

use super::text::MetricsText;
use crate::journal::Journal;
use crate::metrics::Metrics;

pub fn write(page: &mut MetricsText, metrics: &Metrics, journal: &Journal) {
    page.counter(
        "pontoon_scrubbed_bytes_total",
        "Bytes of the applied state, the snapshot and the log that were verified in the background.",
        metrics.scrubbed_bytes.get(),
    );
    page.gauge(
        "pontoon_repaired",
        "1 if this member has repaired damaged data since it last started.",
        u64::from(journal.first_repair().is_some()),
    );
    for (name, help, histogram) in [
        (
            "etcd_disk_wal_fsync_duration_seconds",
            "Latency of WAL fsync calls.",
            &metrics.wal_syncs,
        ),
        (
            "etcd_disk_wal_write_duration_seconds",
            "Latency of WAL writes, excluding fsync.",
            &metrics.wal_writes,
        ),
        (
            "etcd_disk_backend_commit_duration_seconds",
            "Latency of persisting a batch of applied changes. Requests do not wait for it.",
            &metrics.backend_commits,
        ),
        (
            "etcd_disk_backend_snapshot_duration_seconds",
            "Time taken to send a backup.",
            &metrics.backups,
        ),
        (
            "etcd_disk_backend_defrag_duration_seconds",
            "Time taken to defragment. The member keeps serving during defragmentation.",
            &metrics.defragmentations,
        ),
        (
            "etcd_mvcc_hash_duration_seconds",
            "Time taken to hash the whole store.",
            &metrics.hashes,
        ),
        (
            "etcd_mvcc_hash_rev_duration_seconds",
            "Time taken to hash all keys at a revision.",
            &metrics.revision_hashes,
        ),
        (
            "etcd_snap_fsync_duration_seconds",
            "Latency of snapshot file fsync calls.",
            &metrics.snapshot_syncs,
        ),
        (
            "etcd_snap_db_fsync_duration_seconds",
            "Latency of snapshot file fsync calls. Pontoon has only one kind of snapshot.",
            &metrics.snapshot_syncs,
        ),
        (
            "etcd_debugging_snap_save_total_duration_seconds",
            "Time taken to create a snapshot and sync it to disk.",
            &metrics.snapshots_taken,
        ),
        (
            "etcd_snap_db_save_total_duration_seconds",
            "Time taken to receive a snapshot and sync it to disk.",
            &metrics.snapshots_received,
        ),
    ] {
        page.histogram(name, help, histogram);
    }
    page.counter(
        "etcd_disk_wal_write_bytes_total",
        "Bytes written to the log.",
        metrics.wal_bytes.get(),
    );
}
