//! The largest requests on a member with the smallest memory limit, where a few copies of them matter.

use futures::future::join_all;
use serde_json::json;

use super::site::unconfined;
use super::slow_uploads::{VALUE_BYTES, json_put};
use crate::support::cluster::Cluster;
use crate::support::http;

const LIMIT_BYTES: u64 = 64 << 20;
/// Above this share, the member considers its memory exhausted.
const MAX_PERCENT: u64 = 82;

/// There is no cgroup, because the kernel's record of the peak is exact only without one.
async fn start() -> Cluster {
    unconfined(
        1,
        &[&format!("--memory-limit={LIMIT_BYTES}"), "--max-txn-ops=100000"],
    )
    .await
}

fn assert_within_limit(cluster: &Cluster) {
    assert_peak_below(cluster, LIMIT_BYTES);
}

fn assert_peak_below(cluster: &Cluster, limit: u64) {
    let peak = cluster.members[0].peak_anonymous_bytes().unwrap();
    println!("anonymous memory peaked at {} MiB", peak >> 20);
    assert!(peak < limit * MAX_PERCENT / 100);
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn bursts_of_json_puts_with_a_length_stay_within_memory() {
    let cluster = start().await;
    let (url, put) = (&cluster.members[0].client_url, json_put());
    for _ in 0..4 {
        let answers = join_all((0..50).map(|_| http::post(url, "/v3/kv/put", &put))).await;
        let statuses = Vec::from_iter(answers.iter().map(|answer| answer.status));
        assert!(statuses.contains(&200), "{statuses:?}");
        assert!(
            statuses.iter().all(|status| [200, 429].contains(status)),
            "{statuses:?}"
        );
    }
    assert_within_limit(&cluster);
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn json_transactions_that_fit_are_accepted() {
    for (limit_mib, sizes) in [(64, &[26_000, 20_000][..]), (128, &[40_000; 4])] {
        let limit = format!("--memory-limit={limit_mib}MiB");
        let cluster = unconfined(1, &[&limit, "--max-txn-ops=100000"]).await;
        for size in sizes {
            let put = |number| json!({"request_put": {"key": format!("{number:08}"), "value": "dg=="}});
            let txn = json!({"success": Vec::from_iter((0..*size).map(put))});
            let answer = http::post(&cluster.members[0].client_url, "/v3/kv/txn", &txn.to_string()).await;
            assert_eq!(answer.status, 200, "{size} at {limit_mib} MiB: {}", answer.text());
        }
        assert_peak_below(&cluster, limit_mib << 20);
    }
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn replay_of_the_largest_puts_stays_within_memory() {
    let mut cluster = start().await;
    // Just too little for a snapshot.
    for _ in 0..40 {
        cluster
            .client(0)
            .put("key", &"v".repeat(VALUE_BYTES))
            .await
            .unwrap();
    }
    cluster.kill(0);
    std::fs::remove_dir_all(cluster.members[0].own_path("state")).unwrap();
    cluster.restart(0).await;
    assert_within_limit(&cluster);
}
