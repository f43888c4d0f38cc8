//! The applied state: sizes, revisions, caches, alarms, watches and leases.

use pontoon_proto::pb::etcdserverpb::AlarmType;

use super::text::MetricsText;
use crate::metrics::Metrics;
use crate::server::Server;

pub fn write(page: &mut MetricsText, server: &Server) {
    sizes(page, server);
    caches(page, server);
    alarms(page, server);
    watches(page, server);
    leases(page, server.metrics());
    page.counter(
        "pontoon_bulk_read_pauses_total",
        "Number of times bulk reads were paused for exceeding --bulk-read-cpu-percent.",
        server.long_work().throttle().pauses(),
    );
}

fn sizes(page: &mut MetricsText, server: &Server) {
    let reader = server.reader();
    page.gauge(
        "etcd_debugging_mvcc_current_revision",
        "Revision of the store.",
        reader.revision(),
    );
    page.gauge(
        "etcd_debugging_mvcc_compact_revision",
        "Revision below which history is compacted.",
        reader.compacted(),
    );
    page.gauge(
        "etcd_debugging_mvcc_keys_total",
        "Number of keys.",
        reader.key_count(),
    );
    // etcd's alert divides the size by the quota, so it would always fire for 0.
    let quota = match server.quota_guard().quota() {
        0 => -1,
        bytes => i128::from(bytes),
    };
    page.gauge(
        "etcd_server_quota_backend_bytes",
        "Database size quota, or -1 if there is none.",
        quota,
    );
    // Export both of the names that etcd has used for this metric.
    for name in [
        "etcd_mvcc_db_total_size_in_bytes",
        "etcd_debugging_mvcc_db_total_size_in_bytes",
    ] {
        page.gauge(name, "Size of the database on disk.", reader.size());
    }
    page.gauge(
        "etcd_disk_defrag_inflight",
        "Whether the store is being defragmented.",
        u8::from(server.replica().housekeeping().is_defragmenting()),
    );
    page.gauge(
        "etcd_debugging_auth_revision",
        "Revision of the auth store (users and roles).",
        reader.auth().revision(),
    );
    page.gauge(
        "etcd_mvcc_db_total_size_in_use_in_bytes",
        "Estimated size of the database after a defragmentation.",
        reader.size_in_use(),
    );
    page.gauge(
        "etcd_mvcc_db_open_read_transactions",
        "Open read views of the store. Data visible to a view is not reclaimed.",
        reader.open_views(),
    );
    page.counter(
        "etcd_debugging_mvcc_db_compaction_keys_total",
        "Versions of keys that were reclaimed after a compaction.",
        server.metrics().versions_reclaimed.get(),
    );
}

fn caches(page: &mut MetricsText, server: &Server) {
    let name = "pontoon_cache_bytes";
    let help =
        "Size of a cache in bytes: of log entries, recent versions, older pairs, large ranges, or events.";
    page.head("gauge", name, help);
    let store = server.reader().cache_usage();
    for (cache, bytes) in [
        ("log", server.replica().wal().cached_bytes()),
        ("recent", store.recent),
        ("pairs", store.pairs),
        ("ranges", store.ranges),
        ("events", store.events),
    ] {
        page.sample(name, &[("cache", cache)], bytes);
    }
}

fn alarms(page: &mut MetricsText, server: &Server) {
    page.head(
        "gauge",
        "pontoon_alarm",
        "Whether an alarm of this type is raised, by any member.",
    );
    for alarm in [AlarmType::Nospace, AlarmType::Corrupt] {
        let is_raised = u8::from(server.reader().has_alarm(alarm));
        page.sample("pontoon_alarm", &[("type", alarm.as_str_name())], is_raised);
    }
    page.gauge(
        "pontoon_damaged_versions",
        "Versions of keys that are damaged on this member, and for which it has found no copy.",
        server.reader().store().placeholder_count() as u64,
    );
    let agreement = &server.metrics().agreement;
    page.gauge(
        "pontoon_diverged",
        "1 if this member's data differs from that of other voters and has no majority, or was replaced for \
         that reason in the last 10 minutes.",
        u8::from(server.replica().agreement().mismatch().is_some() || agreement.was_recently_repaired()),
    );
    page.gauge(
        "pontoon_other_cluster",
        "1 if another cluster lists this member's peer URL, or responds at the URL of one of its peers.",
        u8::from(
            server
                .replica()
                .identity()
                .other_clusters()
                .description()
                .is_some(),
        ),
    );
    page.gauge(
        "pontoon_digest_checked_index",
        "Last log index at which a majority of the voters had the same data as this member.",
        agreement.checked_index(),
    );
}

fn watches(page: &mut MetricsText, server: &Server) {
    let counts = server.watches().counts();
    page.gauge(
        "etcd_debugging_mvcc_watch_stream_total",
        "Open watch streams.",
        counts.streams,
    );
    page.gauge("etcd_debugging_mvcc_watcher_total", "Watchers.", counts.watchers);
    page.gauge(
        "etcd_debugging_mvcc_slow_watcher_total",
        "Watchers that lag behind and are catching up.",
        counts.unsynced,
    );
    page.gauge(
        "etcd_debugging_mvcc_pending_events_total",
        "Events waiting to be sent to watchers.",
        counts.pending,
    );
    page.counter(
        "etcd_debugging_mvcc_events_total",
        "Events sent to watchers.",
        server.metrics().watch_events.get(),
    );
}

fn leases(page: &mut MetricsText, metrics: &Metrics) {
    for (name, help, counter) in [
        (
            "etcd_debugging_lease_granted_total",
            "Leases granted.",
            &metrics.leases_granted,
        ),
        (
            "etcd_debugging_lease_revoked_total",
            "Leases that were revoked by clients or expired.",
            &metrics.leases_revoked,
        ),
        (
            "etcd_debugging_lease_renewed_total",
            "Lease renewals handled by this member as leader.",
            &metrics.leases_renewed,
        ),
        (
            "etcd_debugging_server_lease_expired_total",
            "Expired leases revoked by this member as leader.",
            &metrics.leases_expired,
        ),
    ] {
        page.counter(name, help, counter.get());
    }
}
