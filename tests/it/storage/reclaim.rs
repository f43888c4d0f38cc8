//! Space is reclaimed and NOSPACE clears without an operator, despite restarts and replaced members.

use std::time::Duration;

use pontoon::pb::etcdserverpb::alarm_request::AlarmAction;
use pontoon::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use pontoon::pb::etcdserverpb::{AlarmRequest, AlarmType, RangeRequest};

use super::memory::{Keys, LARGE_TXNS, count, kv};
use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::process::wait_for;
use crate::support::rpc::{channel, everything};

const RECOVERY: Duration = Duration::from_secs(30);

pub async fn compact(cluster: &Cluster, member: usize) {
    let revision = cluster.status(member).await.header.unwrap().revision;
    cluster.client(member).compact(revision).await.unwrap();
}

pub async fn await_writes(cluster: &Cluster, member: usize) {
    wait_for(RECOVERY, "writes to resume", || async {
        cluster.client(member).put("small", "v").await.ok()
    })
    .await;
}

/// Starts three members, and kills the last one while its NOSPACE alarm is active. Returns its ID.
async fn start_with_alarm_of_dead_member() -> (Cluster, u64) {
    let mut cluster = Cluster::start(3).await;
    let member_id = cluster.member_id(2).await;
    let request = AlarmRequest {
        action: AlarmAction::Activate.into(),
        member_id,
        alarm: AlarmType::Nospace.into(),
    };
    MaintenanceClient::new(channel(&cluster.members[0].client_url))
        .alarm(request)
        .await
        .unwrap();
    cluster.client(0).put("small", "v").await.unwrap_err();
    cluster.kill(2);
    (cluster, member_id)
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn nospace_clears_after_its_member_is_removed() {
    let (cluster, id) = start_with_alarm_of_dead_member().await;
    wait_for(PATIENCE, "the removal", || async {
        cluster
            .try_pontoon(0, &["member", "remove", &format!("{id:x}")])
            .await
            .ok()
    })
    .await;
    await_writes(&cluster, 0).await;
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn nospace_clears_after_its_member_is_wiped_and_rejoins() {
    let (mut cluster, _) = start_with_alarm_of_dead_member().await;
    cluster.wipe(2);
    cluster.restart(2).await;
    await_writes(&cluster, 0).await;
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn nospace_clears_after_tiny_values_are_deleted_and_compacted() {
    let cluster = Cluster::start_with(1, &[LARGE_TXNS, "--quota-backend-bytes=16MiB"]).await;
    let keys = Keys::default();
    let refusal = keys.put(&mut kv(&cluster, 0), 0..1_000_000).await.unwrap_err();
    assert!(refusal.message().contains("space exceeded"), "{refusal}");
    // A refused transaction may leave room for smaller ones.
    while keys.put(&mut kv(&cluster, 0), 0..10).await.is_ok() {}
    // A request that times out is still applied.
    let _ = keys.delete(&mut kv(&cluster, 0), 0..1_000_000).await;
    assert_eq!(count(&cluster, 0).await, 0);
    compact(&cluster, 0).await;
    await_writes(&cluster, 0).await;
    keys.put(&mut kv(&cluster, 0), 0..50_000).await.unwrap();
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn member_that_restarts_within_the_retention_still_compacts() {
    let mut cluster = Cluster::start_with(1, &["--auto-compaction-retention=6s"]).await;
    let revision = cluster.client(0).put("key", "old").await.unwrap();
    cluster.client(0).put("key", "new").await.unwrap();
    let mut is_readable = Vec::new();
    for _ in 0..5 {
        cluster.kill(0);
        cluster.restart(0).await;
        tokio::time::sleep(Duration::from_millis(1500)).await;
        is_readable.push(
            kv(&cluster, 0)
                .range(RangeRequest {
                    revision,
                    ..everything()
                })
                .await
                .is_ok(),
        );
    }
    assert!(is_readable[0] && !is_readable[4], "{is_readable:?}");
}
