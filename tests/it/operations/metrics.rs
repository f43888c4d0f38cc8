//! `/metrics` uses etcd's metric names, and the values reflect the member's activity.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use pontoon::pb::etcdserverpb::cluster_client::ClusterClient;
use pontoon::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use pontoon::pb::etcdserverpb::{
    CompactionRequest, DefragmentRequest, DeleteRangeRequest, HashKvRequest, HashRequest,
    MemberRemoveRequest, RangeRequest, SnapshotRequest,
};

use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::etcd::Etcd;
use crate::support::http::{Answer, ask, get};
use crate::support::leases::Leases;
use crate::support::process::{free_port, wait_for};
use crate::support::proxy::Link;
use crate::support::rpc::{Request, channel};
use crate::support::watcher::{WatchStream, watch_all};

/// Parses a `/metrics` response into samples, keyed by name and labels.
fn samples(answer: &Answer) -> BTreeMap<String, f64> {
    assert_eq!(answer.status, 200);
    assert_eq!(
        answer.header("content-type"),
        Some("text/plain; version=0.0.4; charset=utf-8")
    );
    let text = answer.text();
    let mut samples = BTreeMap::new();
    let mut described = String::new();
    for line in text.lines() {
        if let Some(rest) = line.strip_prefix("# ") {
            described = rest.split(' ').nth(1).unwrap().to_string();
            continue;
        }
        let (name, value) = line
            .rsplit_once(' ')
            .unwrap_or_else(|| panic!("no sample: {line}"));
        assert!(
            name.starts_with(&described),
            "{line} follows the description of {described}"
        );
        let value = value.parse().unwrap_or_else(|_| panic!("no number: {line}"));
        let earlier = samples.insert(name.to_string(), value);
        assert_eq!(earlier, None, "{name} appears twice");
    }
    samples
}

/// The unlabeled samples that etcd's dashboard and alerts query.
const ON_DASHBOARDS: &[&str] = &[
    "etcd_server_has_leader",
    "etcd_server_is_leader",
    "etcd_server_is_learner",
    "etcd_server_leader_changes_seen_total",
    "etcd_server_proposals_committed_total",
    "etcd_server_proposals_applied_total",
    "etcd_server_proposals_pending",
    "etcd_server_proposals_failed_total",
    "etcd_server_read_indexes_failed_total",
    "etcd_server_slow_read_indexes_total",
    "etcd_server_slow_apply_total",
    "etcd_server_apply_duration_seconds_count{op=\"Batch\",success=\"true\",version=\"v3\"}",
    "etcd_server_learner_promote_successes",
    "etcd_server_heartbeat_send_failures_total",
    "etcd_server_quota_backend_bytes",
    "etcd_server_health_success",
    "etcd_server_health_failures",
    "etcd_debugging_mvcc_current_revision",
    "etcd_debugging_mvcc_compact_revision",
    "etcd_debugging_mvcc_keys_total",
    "etcd_mvcc_db_total_size_in_bytes",
    "etcd_mvcc_db_total_size_in_use_in_bytes",
    "etcd_debugging_mvcc_watch_stream_total",
    "etcd_debugging_mvcc_watcher_total",
    "etcd_debugging_mvcc_slow_watcher_total",
    "etcd_debugging_lease_granted_total",
    "etcd_debugging_lease_revoked_total",
    "etcd_disk_wal_fsync_duration_seconds_count",
    "etcd_disk_wal_write_bytes_total",
    "etcd_disk_wal_write_duration_seconds_count",
    "etcd_snap_db_fsync_duration_seconds_count",
    "etcd_disk_backend_commit_duration_seconds_count",
    "etcd_disk_backend_snapshot_duration_seconds_count",
    "etcd_disk_backend_defrag_duration_seconds_count",
    "etcd_mvcc_hash_duration_seconds_count",
    "etcd_mvcc_db_open_read_transactions",
    "etcd_debugging_mvcc_events_total",
    "etcd_debugging_mvcc_pending_events_total",
    "etcd_debugging_mvcc_db_compaction_keys_total",
    "etcd_debugging_mvcc_put_total",
    "etcd_debugging_lease_renewed_total",
    "etcd_debugging_server_lease_expired_total",
    "etcd_mvcc_put_total",
    "etcd_mvcc_range_total",
    "etcd_mvcc_delete_total",
    "etcd_mvcc_txn_total",
    "etcd_network_client_grpc_received_bytes_total",
    "etcd_network_client_grpc_sent_bytes_total",
    "process_resident_memory_bytes",
    "process_virtual_memory_bytes",
    "process_cpu_seconds_total",
    "process_start_time_seconds",
    "process_open_fds",
    "process_max_fds",
    "os_fd_used",
    "os_fd_limit",
];

#[test(multi_thread)]
async fn alarm_gauge_is_set_while_the_alarm_is_raised() {
    let cluster = Cluster::start(1).await;
    let url = &cluster.members[0].client_url;
    let alarm = async || {
        let page = samples(&get(url, "/metrics").await);
        ["NOSPACE", "CORRUPT"].map(|kind| page[&format!("pontoon_alarm{{type=\"{kind}\"}}")])
    };
    assert_eq!(alarm().await, [0.0, 0.0]);
    for (action, raised) in [("ACTIVATE", 1.0), ("DEACTIVATE", 0.0)] {
        let request = format!(r#"{{"action":"{action}","memberID":"1","alarm":"NOSPACE"}}"#);
        let answer = ask(url, "POST", "/v3/maintenance/alarm", &[], request.as_bytes()).await;
        assert_eq!(answer.status, 200, "{}", answer.text());
        assert_eq!(alarm().await, [raised, 0.0], "{action}");
    }
}

#[test(multi_thread)]
async fn metrics_have_etcd_names_and_track_requests() {
    let port = free_port();
    let metrics_url = format!("http://127.0.0.1:{port}");
    let flags = ["--listen-metrics-urls", &metrics_url, "--metrics", "extensive"];
    let cluster = Cluster::start_with(1, &flags).await;
    let url = &cluster.members[0].client_url;
    let before = samples(&get(url, "/metrics").await);
    for name in ON_DASHBOARDS {
        assert!(before.contains_key(*name), "{name} is missing");
    }
    let client = cluster.client(0);
    for n in 0..10 {
        let mut client = client.clone();
        client.put(&format!("k{n}"), "value").await.unwrap();
    }
    // The metrics port serves them too, but no client APIs.
    let after = samples(&get(&metrics_url, "/metrics").await);
    assert_eq!(get(&metrics_url, "/health").await.status, 200);
    assert_eq!(get(&metrics_url, "/kv/k1").await.status, 404);
    assert_eq!(get(&metrics_url, "/v3/kv/range").await.status, 404);
    let grew = |name: &str| after[name] - before[name];
    let put = r#"grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary""#;
    for (name, by) in [
        ("etcd_mvcc_put_total".to_string(), 10.0),
        ("etcd_debugging_mvcc_put_total".to_string(), 10.0),
        ("etcd_debugging_mvcc_current_revision".to_string(), 10.0),
        ("etcd_debugging_mvcc_keys_total".to_string(), 10.0),
        (format!("grpc_server_started_total{{{put}}}"), 10.0),
        (format!("grpc_server_msg_received_total{{{put}}}"), 10.0),
        (format!("grpc_server_msg_sent_total{{{put}}}"), 10.0),
        (
            format!(r#"grpc_server_handled_total{{grpc_code="OK",{put}}}"#),
            10.0,
        ),
        (format!("grpc_server_handling_seconds_count{{{put}}}"), 10.0),
        ("etcd_server_has_leader".to_string(), 0.0),
    ] {
        assert!((grew(&name) - by).abs() < 0.5, "{name} grew by {}", grew(&name));
    }
    for name in [
        "etcd_network_client_grpc_sent_bytes_total",
        "etcd_server_proposals_applied_total",
        "etcd_server_apply_duration_seconds_count{op=\"Batch\",success=\"true\",version=\"v3\"}",
        "etcd_disk_wal_fsync_duration_seconds_count",
        "etcd_disk_wal_write_bytes_total",
    ] {
        // A write can be acknowledged before its duration is recorded.
        wait_for(PATIENCE, name, || async {
            (samples(&get(&metrics_url, "/metrics").await)[name] - before[name] > 9.0).then_some(())
        })
        .await;
    }
    assert!(after["etcd_server_has_leader"] > 0.5);
    if cfg!(target_os = "linux") {
        assert!(after["process_resident_memory_bytes"] > 1e6);
    }
    let unknown = r#"etcd_server_client_requests_total{client_api_version="unknown",type="unary"}"#;
    assert!(after[unknown] > 9.0);
    assert!(after.contains_key(r#"etcd_cluster_version{cluster_version="3.5"}"#));
    assert!(
        after
            .keys()
            .any(|name| name.starts_with("etcd_server_version{server_version=\"3.5."))
    );
}

/// Returns a member's samples.
async fn page(cluster: &Cluster, member: usize) -> BTreeMap<String, f64> {
    samples(&get(&cluster.members[member].client_url, "/metrics").await)
}

/// Waits until one of a member's samples satisfies `wanted`.
async fn await_sample(cluster: &Cluster, member: usize, name: &str, wanted: impl Fn(f64) -> bool) -> f64 {
    let what = format!("{name} of {}", cluster.members[member].name);
    wait_for(PATIENCE, &what, || async {
        let value = page(cluster, member).await.get(name).copied();
        value.filter(|value| wanted(*value))
    })
    .await
}

/// Returns the name and type of each metric on a page.
fn described(page: &str) -> BTreeMap<String, String> {
    let types = page.lines().filter_map(|line| line.strip_prefix("# TYPE "));
    let pair = |line: &str| {
        let (name, kind) = line.split_once(' ').unwrap();
        (name.to_string(), kind.to_string())
    };
    types.map(pair).collect()
}

/// etcd metrics that Pontoon does not export, with the reason.
const NOT_EXPORTED: &[(&str, &str)] = &[
    ("etcd_server_go_version", "Pontoon is not written in Go"),
    ("etcd_debugging_store_", "the v2 API is not served"),
    ("etcd_grpc_proxy_", "etcd's gRPC proxy is a separate program"),
    (
        "etcd_debugging_disk_backend_commit_",
        "these are the phases of a bbolt commit",
    ),
    (
        "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds",
        "space is reclaimed in the background, without pausing writes",
    ),
    (
        "etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds",
        "the index is compacted incrementally",
    ),
    (
        "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds",
        "reclamation is interleaved with commits, so its duration does not reflect its cost",
    ),
    (
        "etcd_debugging_mvcc_db_compaction_last",
        "etcd_debugging_mvcc_compact_revision shows when a compaction happened",
    ),
    (
        "etcd_debugging_mvcc_total_put_size_in_bytes",
        "etcd_network_client_grpc_received_bytes_total and etcd_disk_wal_write_bytes_total cover it",
    ),
    (
        "etcd_debugging_lease_ttl_total",
        "clients choose the TTLs, and pontoon lease list shows each lease",
    ),
    (
        "etcd_debugging_snap_save_marshalling_duration_seconds",
        "a snapshot is written as it is encoded, in one step",
    ),
    (
        "etcd_server_snapshot_apply_in_progress_total",
        "etcd_network_snapshot_receive_success counts received snapshots",
    ),
];

/// Metrics whose type differs from etcd's, with the reason.
const OTHER_KINDS: &[(&str, &str)] = &[(
    "etcd_disk_wal_write_bytes_total",
    "it only grows, so it is a counter; etcd declares a gauge",
)];

#[test(multi_thread)]
#[ignore = "needs etcd"]
async fn every_etcd_metric_is_exported_or_has_a_listed_reason() {
    let cluster = Cluster::start(1).await;
    let ours = described(&get(&cluster.members[0].client_url, "/metrics").await.text());
    let reason = |name: &str| {
        let known = NOT_EXPORTED.iter().find(|(absent, _)| name.starts_with(absent));
        known.map(|(_, why)| *why)
    };
    let exported_anyway: Vec<&String> = ours.keys().filter(|name| reason(name).is_some()).collect();
    assert!(exported_anyway.is_empty(), "{exported_anyway:?}");
    for etcd in Etcd::one_of_each_version().await {
        let theirs = described(&get(&etcd.endpoint, "/metrics").await.text());
        let is_etcds = |name: &&String| name.starts_with("etcd_") || name.starts_with("grpc_");
        assert!(
            theirs.keys().filter(is_etcds).count() > 50,
            "etcd {}",
            etcd.version
        );
        let mut missing = BTreeSet::new();
        for (name, kind) in theirs.iter().filter(|(name, _)| is_etcds(name)) {
            match (ours.get(name), reason(name)) {
                (Some(our_kind), _) => {
                    let may_differ = OTHER_KINDS.iter().any(|(other, _)| other == name);
                    assert!(
                        our_kind == kind || may_differ,
                        "{name} is a {our_kind}, etcd has a {kind}"
                    );
                }
                (None, Some(why)) => println!("etcd {} has {name}: {why}", etcd.version),
                (None, None) => drop(missing.insert(name)),
            }
        }
        assert!(missing.is_empty(), "etcd {} has {missing:#?}", etcd.version);
    }
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn peer_metrics_count_traffic_and_drop_removed_members() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let ids = ids(&cluster).await;
    for member in 0..3 {
        for other in (0..3).filter(|other| *other != member) {
            let me = &ids[member];
            let peer = &ids[other];
            for name in [
                format!("etcd_network_peer_sent_bytes_total{{To=\"{peer}\"}}"),
                format!("etcd_network_peer_received_bytes_total{{From=\"{peer}\"}}"),
                format!("etcd_network_peer_round_trip_time_seconds_count{{To=\"{peer}\"}}"),
                format!("etcd_network_active_peers{{Local=\"{me}\",Remote=\"{peer}\"}}"),
            ] {
                await_sample(&cluster, member, &name, |value| value > 0.0).await;
            }
        }
    }
    // Writes count as bytes sent by the leader and as bytes received by the followers.
    let gone = (leader + 1) % 3;
    let to = format!("etcd_network_peer_sent_bytes_total{{To=\"{}\"}}", ids[gone]);
    let from = format!(
        "etcd_network_peer_received_bytes_total{{From=\"{}\"}}",
        ids[leader]
    );
    let sent = page(&cluster, leader).await[&to];
    let received = page(&cluster, gone).await[&from];
    let value = "x".repeat(100_000);
    for _ in 0..5 {
        cluster.client(leader).put("key", &value).await.unwrap();
    }
    await_sample(&cluster, leader, &to, |now| now > sent + 500_000.0).await;
    await_sample(&cluster, gone, &from, |now| now > received + 500_000.0).await;

    cluster.kill(gone);
    let me = &ids[leader];
    let peer = &ids[gone];
    let pair = format!("{{Local=\"{me}\",Remote=\"{peer}\"}}");
    let active = format!("etcd_network_active_peers{pair}");
    await_sample(&cluster, leader, &active, |active| active < 0.5).await;
    // Probes and heartbeats run on separate timers, so these counters rise in no fixed order.
    for name in [
        format!("etcd_network_disconnected_peers_total{pair}"),
        format!("etcd_network_peer_sent_failures_total{{To=\"{peer}\"}}"),
        "etcd_server_heartbeat_send_failures_total".to_string(),
    ] {
        await_sample(&cluster, leader, &name, |count| count > 0.5).await;
    }

    let remove = MemberRemoveRequest {
        id: u64::from_str_radix(peer, 16).unwrap(),
    };
    let mut client = ClusterClient::new(channel(&cluster.members[leader].client_url));
    client.member_remove(remove).await.unwrap();
    wait_for(PATIENCE, "the removed member to leave the page", || async {
        let page = get(&cluster.members[leader].client_url, "/metrics").await.text();
        (!page.contains(peer.as_str())).then_some(())
    })
    .await;
}

/// Returns the member IDs in hex.
async fn ids(cluster: &Cluster) -> Vec<String> {
    let mut ids = Vec::new();
    for member in 0..cluster.members.len() {
        let status = cluster.status(member).await;
        ids.push(format!("{:x}", status.header.unwrap().member_id));
    }
    ids
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn lease_expiry_is_counted_only_on_the_leader() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let mut leases = Leases::new(&cluster.members[leader].client_url);
    for (id, ttl) in [(1, 600), (2, 600), (3, 1)] {
        leases.grant(id, ttl).await.unwrap();
    }
    leases.keep_alive(&[1, 2]).await.unwrap();
    leases.revoke(1).await.unwrap();
    await_sample(
        &cluster,
        leader,
        "etcd_debugging_server_lease_expired_total",
        |n| n > 0.5,
    )
    .await;
    let page_of_leader = page(&cluster, leader).await;
    let count = |name: &str| page_of_leader[name] as u64;
    assert_eq!(count("etcd_debugging_server_lease_expired_total"), 1);
    assert_eq!(count("etcd_debugging_lease_renewed_total"), 2);
    // Every member counts grants and revocations, but only the leader counts expiries.
    for member in 0..3 {
        await_sample(&cluster, member, "etcd_debugging_lease_revoked_total", |n| {
            n > 1.5
        })
        .await;
        let page = page(&cluster, member).await;
        assert_eq!(page["etcd_debugging_lease_granted_total"] as u64, 3);
        assert_eq!(page["etcd_debugging_lease_revoked_total"] as u64, 2);
    }
    let follower = page(&cluster, (leader + 1) % 3).await;
    assert_eq!(follower["etcd_debugging_server_lease_expired_total"] as u64, 0);
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn deleted_keys_are_not_counted() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.client(0);
    for key in ["a", "b", "c"] {
        client.put(key, "").await.unwrap();
    }
    let delete = DeleteRangeRequest {
        key: "a".into(),
        range_end: "c".into(),
        prev_kv: false,
    };
    client.call(Request::Delete(delete)).await.unwrap();
    client.put("a", "again").await.unwrap();
    assert_eq!(
        page(&cluster, 0).await["etcd_debugging_mvcc_keys_total"] as u64,
        2
    );
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn cache_gauges_report_cached_bytes() {
    let cluster = Cluster::start(1).await;
    cluster.client(0).put("key", &"v".repeat(100_000)).await.unwrap();
    let page = page(&cluster, 0).await;
    let copies = |cache| page[&format!("pontoon_cache_bytes{{cache=\"{cache}\"}}")] as u64 / 100_000;
    assert_eq!(["log", "recent", "pairs", "ranges"].map(copies), [1, 1, 0, 0]);
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn caches_stay_within_their_budget() {
    for budget in [0, 512 << 10] {
        let mut cluster = Cluster::start_with(3, &["--cache-bytes", &budget.to_string()]).await;
        let value = "v".repeat(20_000);
        let mut client = cluster.client(0);
        for number in 0..60 {
            client.put(&format!("key{number}"), &value).await.unwrap();
        }
        // The budget also applies to a state that is reopened or rebuilt.
        cluster.kill(1);
        cluster.restart(1).await;
        cluster.kill(2);
        cluster.wipe(2);
        cluster.restart(2).await;
        for member in 0..3 {
            let mut client = cluster.client(member);
            for number in 0..60 {
                assert_eq!(client.get(&format!("key{number}")).await.unwrap().unwrap(), value);
            }
            wait_for(PATIENCE, "persisted data to be evicted", || async {
                let page = page(&cluster, member).await;
                let caches = page
                    .iter()
                    .filter(|(name, _)| name.starts_with("pontoon_cache_bytes"));
                (caches.map(|(_, bytes)| *bytes as u64).sum::<u64>() <= budget).then_some(())
            })
            .await;
        }
    }
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn writes_evict_cached_data_that_is_no_longer_read() {
    const BUDGET: u32 = 256 << 10;
    let cluster = Cluster::start_with(1, &["--cache-bytes", &BUDGET.to_string()]).await;
    let client = cluster.client(0);
    let put_keys = async || {
        let puts = (0..200).map(|number| {
            let mut client = client.clone();
            async move { client.put(&format!("a{number}"), "v").await.unwrap() }
        });
        futures::future::join_all(puts).await;
    };
    let gauge = |cache: &str| format!("pontoon_cache_bytes{{cache=\"{cache}\"}}");
    let cached = async || {
        let page = page(&cluster, 0).await;
        ["pairs", "ranges"].map(|cache| page[&gauge(cache)] as u64)
    };
    put_keys().await;
    // A large value displaces those keys from the `recent` cache, so that a range reads them from disk.
    let large = "v".repeat(BUDGET as usize);
    client.clone().put("large", &large).await.unwrap();
    wait_for(PATIENCE, "a range to fill both caches", || async {
        let range = RangeRequest {
            key: "a".into(),
            range_end: "b".into(),
            ..RangeRequest::default()
        };
        client.clone().call(Request::Range(range)).await.unwrap();
        (!cached().await.contains(&0)).then_some(())
    })
    .await;
    wait_for(PATIENCE, "writes to empty both caches", || async {
        put_keys().await;
        (cached().await == [0, 0]).then_some(())
    })
    .await;
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn store_operations_are_counted_and_timed() {
    let cluster = Cluster::start(1).await;
    let url = cluster.members[0].client_url.clone();
    let mut stream = WatchStream::open(&url).await.unwrap();
    stream.create(watch_all(0)).await;
    let mut client = cluster.client(0);
    let mut last = 0;
    for n in 0..20 {
        last = client.put("key", &n.to_string()).await.unwrap();
    }
    stream.events(20).await;
    let compact = CompactionRequest {
        revision: last,
        physical: false,
    };
    client.call(Request::Compact(compact)).await.unwrap();
    let mut maintenance = MaintenanceClient::new(channel(&url));
    maintenance.hash(HashRequest {}).await.unwrap();
    let hash_kv = HashKvRequest { revision: 0 };
    maintenance.hash_kv(hash_kv).await.unwrap();
    maintenance.defragment(DefragmentRequest {}).await.unwrap();
    let mut backup = maintenance
        .snapshot(SnapshotRequest {})
        .await
        .unwrap()
        .into_inner();
    while backup.message().await.unwrap().is_some() {}

    await_sample(&cluster, 0, "etcd_debugging_mvcc_db_compaction_keys_total", |n| {
        n > 18.5
    })
    .await;
    let page = page(&cluster, 0).await;
    for (name, least) in [
        ("etcd_debugging_mvcc_events_total", 20),
        ("etcd_disk_backend_commit_duration_seconds_count", 1),
        ("etcd_disk_backend_defrag_duration_seconds_count", 1),
        ("etcd_disk_backend_snapshot_duration_seconds_count", 1),
        ("etcd_mvcc_hash_duration_seconds_count", 1),
        ("etcd_mvcc_hash_rev_duration_seconds_count", 1),
    ] {
        assert!(page[name] as u64 >= least, "{name} is {}", page[name]);
    }
    assert_eq!(page["etcd_debugging_mvcc_pending_events_total"] as u64, 0);
    assert_eq!(page["etcd_disk_defrag_inflight"] as u64, 0);
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn snapshot_for_a_partitioned_member_is_delayed() {
    /// More entries than the log retains before a snapshot.
    const ENTRIES: usize = 13_000;
    /// The number of failed heartbeats to wait for.
    const HEARTBEATS: f64 = 40.0;
    /// After each delay of this length, the leader attempts the transfer anyway.
    const DELAY_SECONDS: u64 = 10;
    let cluster = Cluster::start_with(3, &["--snapshot-count=1000", "--election-timeout=10000"]).await;
    let leader = cluster.leader().await;
    let behind = (leader + 1) % 3;
    cluster.set_link(behind, Link::Cut);
    let writers = (0..64).map(|writer| {
        let mut client = cluster.client(leader);
        async move {
            for n in 0..=ENTRIES / 64 {
                client
                    .put(&format!("key {writer}"), &n.to_string())
                    .await
                    .unwrap();
            }
        }
    });
    let delayed = "delayed a snapshot for an unreachable member";
    let mut before_first_delay = Instant::now();
    let mut is_delayed = || {
        let now = Instant::now();
        let is_logged = cluster.members[leader].log().contains(delayed);
        if !is_logged {
            before_first_delay = now;
        }
        is_logged
    };
    // The first delay usually begins before the writes end.
    let mut writes = futures::future::join_all(writers);
    while tokio::time::timeout(Duration::from_millis(200), &mut writes)
        .await
        .is_err()
    {
        is_delayed();
    }
    wait_for(PATIENCE, "a snapshot to be delayed", || {
        std::future::ready(is_delayed().then_some(()))
    })
    .await;
    let failures = "etcd_server_heartbeat_send_failures_total";
    let before = page(&cluster, leader).await[failures];
    await_sample(&cluster, leader, failures, |now| now > before + HEARTBEATS).await;
    let log = cluster.members[leader].log();
    // A busy machine can only lengthen the delays, and so reduce the counts.
    let expired = (before_first_delay.elapsed().as_secs() / DELAY_SECONDS) as usize;
    let attempts = log.matches("sending a snapshot").count();
    let delays = log.matches(delayed).count();
    assert!(
        attempts <= expired && delays <= expired + 1,
        "{attempts} attempts and {delays} delays, but at most {expired} delays can have expired"
    );

    cluster.set_link(behind, Link::Up);
    let sent = format!(
        "etcd_network_snapshot_send_success{{To=\"{}\"}}",
        ids(&cluster).await[behind]
    );
    await_sample(&cluster, leader, &sent, |sent| sent > 0.5).await;
    await_sample(
        &cluster,
        behind,
        "etcd_snap_db_save_total_duration_seconds_count",
        |n| n > 0.5,
    )
    .await;
    let revision = "etcd_debugging_mvcc_current_revision";
    let now = page(&cluster, leader).await[revision];
    await_sample(&cluster, behind, revision, |there| there >= now).await;
}

/// `etcdDatabaseQuotaLowSpace` fires if the size is more than 95% of the quota.
#[test]
#[ignore = "gate"]
async fn disabled_quota_does_not_fire_etcds_quota_alert() {
    let cluster = Cluster::start_with(1, &["--quota-backend-bytes=-1"]).await;
    let samples = samples(&get(&cluster.members[0].client_url, "/metrics").await);
    let quota = samples["etcd_server_quota_backend_bytes"];
    let percent = samples["etcd_mvcc_db_total_size_in_bytes"] / quota * 100.0;
    assert!(percent <= 95.0, "{percent}%");
    assert_eq!(quota, -1.0);
}
