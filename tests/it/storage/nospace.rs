//! NOSPACE is raised only when the retained data does not fit, and clears when it fits again.

use std::ops::Range;
use std::time::Duration;

use futures::future::join_all;
use pontoon::internals::free_bytes;
use pontoon::pb::etcdserverpb::auth_client::AuthClient;
use pontoon::pb::etcdserverpb::kv_client::KvClient;
use pontoon::pb::etcdserverpb::request_op::Request;
use pontoon::pb::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleDeleteRequest, CompactionRequest, DeleteRangeRequest, RequestOp, TxnRequest,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::process::wait_for;
use crate::support::proxy::Link;
use crate::support::rpc::{channel, put_request};
use crate::support::{from_env, http, stressed};

const QUOTA_BYTES: usize = 16 << 20;
const QUOTA: &str = "--quota-backend-bytes=16MiB";
const LARGER_QUOTA: &str = "--quota-backend-bytes=64MiB";
const BURST_VALUE_BYTES: usize = 256 << 10;
/// The number of such values that would fill the quota, if they had no overhead.
const WRITES_PER_QUOTA: usize = QUOTA_BYTES / BURST_VALUE_BYTES;
const PENDING: &str = "etcd_server_proposals_pending";
const RECOVERY: Duration = Duration::from_secs(30);

fn kv(cluster: &Cluster) -> KvClient<Channel> {
    KvClient::new(channel(&cluster.members[0].client_url))
}

fn key(number: usize) -> String {
    format!("{number:08}")
}

fn put_op(number: usize, bytes: usize) -> RequestOp {
    let put = put_request(key(number).as_bytes(), &vec![b'v'; bytes]);
    RequestOp {
        request: Some(Request::RequestPut(put)),
    }
}

async fn put(client: &mut KvClient<Channel>, keys: &[usize], bytes: usize) -> Result<(), Status> {
    let success = keys.iter().map(|number| put_op(*number, bytes)).collect();
    client
        .txn(TxnRequest {
            success,
            ..TxnRequest::default()
        })
        .await
        .map(drop)
}

/// Writes new keys until the quota is reached, and returns their number.
async fn fill(cluster: &Cluster) -> usize {
    let mut client = kv(cluster);
    for number in 0..1000 {
        if let Err(refused) = put(&mut client, &[number], 64 << 10).await {
            assert_eq!(refused.code(), Code::ResourceExhausted, "{refused}");
            return number;
        }
    }
    panic!("the quota was never reached");
}

async fn compact(cluster: &Cluster) {
    let revision = cluster.status(0).await.header.unwrap().revision;
    kv(cluster)
        .compact(CompactionRequest {
            revision,
            physical: false,
        })
        .await
        .unwrap();
}

async fn await_writes(cluster: &Cluster) {
    wait_for(RECOVERY, "writes to resume", || async {
        cluster.client(0).put("small", "v").await.ok()
    })
    .await;
}

async fn has_alarm(cluster: &Cluster, member: usize) -> bool {
    let id = cluster.member_id(member).await.to_string();
    cluster.pontoon(member, &["alarm", "list"]).await.contains(&id)
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn updates_of_three_quarters_of_the_quota_raise_no_alarm() {
    let seed = from_env("PONTOON_SEED", 1);
    println!("seed {seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    for bytes in [256, 4096] {
        let cluster = Cluster::start_with(1, &[QUOTA]).await;
        let mut client = kv(&cluster);
        // `dbSize` includes about 50 bytes for each version's key and metadata.
        let all: Vec<usize> = (0..QUOTA_BYTES / 4 * 3 / (bytes + 50)).collect();
        let mut keys = all.clone();
        for _ in 0..stressed(12) {
            for batch in keys.chunks(50) {
                put(&mut client, batch, bytes).await.unwrap();
            }
            compact(&cluster).await;
            keys = all.iter().copied().filter(|_| rng.random_ratio(1, 25)).collect();
        }
        assert!(!cluster.members[0].log().contains("NOSPACE"));
    }
}

/// Counts the writes in the store, because one that timed out may have been applied.
async fn assert_within_the_quota(cluster: &Cluster) {
    // An entry that follows all the writes.
    wait_for(RECOVERY, "a delete", || async {
        let delete = DeleteRangeRequest {
            key: "none".into(),
            ..DeleteRangeRequest::default()
        };
        kv(cluster).delete_range(delete).await.ok()
    })
    .await;
    let writes = cluster.status(0).await.header.unwrap().revision - 1;
    let stored = writes as usize * BURST_VALUE_BYTES;
    assert!(
        (QUOTA_BYTES / 2..=QUOTA_BYTES / 10 * 11).contains(&stored),
        "{stored}"
    );
}

fn storing(put: RequestOp) -> TxnRequest {
    TxnRequest {
        success: vec![put],
        ..TxnRequest::default()
    }
}

/// Sends a write for each key at once, and waits until the member has received all of them.
async fn burst(
    cluster: &Cluster,
    member: usize,
    keys: Range<usize>,
    request: impl Fn(RequestOp) -> TxnRequest,
) -> JoinSet<Result<(), Status>> {
    let received = || cluster.metric(member, "etcd_network_client_grpc_received_bytes_total");
    let expected = received().await + (keys.len() * BURST_VALUE_BYTES) as u64;
    let client = KvClient::new(channel(&cluster.members[member].client_url));
    let mut writes = JoinSet::new();
    for number in keys {
        let mut client = client.clone();
        let request = request(put_op(number, BURST_VALUE_BYTES));
        writes.spawn(async move { client.txn(request).await.map(drop) });
    }
    wait_for(PATIENCE, "the writes to arrive", || async {
        (received().await >= expected).then_some(())
    })
    .await;
    writes
}

/// Returns a cluster, its leader and its paused follower. Writes stay in flight until the follower resumes.
async fn start_with_paused_follower() -> (Cluster, usize, usize) {
    let cluster = Cluster::start_with(2, &[QUOTA, "--election-timeout=20000"]).await;
    let leader = cluster.leader().await;
    cluster.client(leader).put("small", "v").await.unwrap();
    cluster.pause(1 - leader);
    (cluster, leader, 1 - leader)
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn burst_of_writes_does_not_exceed_the_quota() {
    let cluster = Cluster::start_with(3, &[QUOTA]).await;
    let bursts = [0, 1, 2].map(|member| burst(&cluster, member, 0..WRITES_PER_QUOTA, storing));
    for writes in join_all(bursts).await {
        writes.join_all().await;
    }
    assert_within_the_quota(&cluster).await;
}

/// The abandoned writes and the later ones would each fit on their own.
#[test(multi_thread)]
#[ignore = "timing"]
async fn abandoned_writes_do_not_exceed_the_quota() {
    const ABANDONED: usize = 12;
    let (cluster, leader, follower) = start_with_paused_follower().await;
    let last = cluster.figure(leader, "last").await.unwrap();
    let abandoned = burst(&cluster, leader, 0..ABANDONED, storing).await;
    wait_for(PATIENCE, "the writes to reach the log", || async {
        (cluster.figure(leader, "last").await? >= last + ABANDONED as u64).then_some(())
    })
    .await;
    drop(abandoned);
    cluster.await_metric(leader, PENDING, 0).await;
    let window = cluster
        .metric(leader, r#"pontoon_admission_used{pool="writes"}"#)
        .await;
    assert!(window as usize > ABANDONED * BURST_VALUE_BYTES, "{window}");

    let writes = burst(&cluster, leader, 0..WRITES_PER_QUOTA - 2, storing).await;
    cluster.resume(follower);
    let mut errors = writes.join_all().await.into_iter().filter_map(Result::err);
    assert!(
        errors.any(|error| error.code() == Code::ResourceExhausted),
        "no write was refused"
    );
    assert_within_the_quota(&cluster).await;
}

/// A transaction is charged for its larger branch, which does not run here.
#[test(multi_thread)]
#[ignore = "timing"]
async fn burst_that_adds_no_data_raises_no_alarm() {
    let (cluster, leader, follower) = start_with_paused_follower().await;
    let writes = burst(&cluster, leader, 0..3 * WRITES_PER_QUOTA, |put| TxnRequest {
        failure: vec![put],
        ..TxnRequest::default()
    })
    .await;
    cluster.resume(follower);
    let results = writes.join_all().await;
    let log = cluster.members[leader].log();
    assert!(!log.contains("NOSPACE"), "{log}");
    assert!(results.iter().flatten().count() > WRITES_PER_QUOTA);
    for error in results.into_iter().filter_map(Result::err) {
        assert_eq!(error.message(), "etcdserver: too many requests");
    }
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn write_that_exceeds_the_quota_by_itself_does_not_stop_others() {
    let cluster = Cluster::start_with(2, &["--quota-backend-bytes=8MiB", "--max-request-bytes=10MiB"]).await;
    for member in 0..2 {
        let refused = cluster
            .client(member)
            .put("large", &"v".repeat(9 << 20))
            .await
            .unwrap_err();
        assert_eq!(refused.message(), "etcdserver: mvcc: database space exceeded");
        cluster.client(member).put("small", "v").await.unwrap();
        assert_eq!(cluster.client(member).get("large").await.unwrap(), None);
    }
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn small_write_passes_the_backlog_of_another_connection() {
    let (cluster, leader, follower) = start_with_paused_follower().await;
    let backlog = burst(&cluster, leader, 0..48, storing).await;
    let mut client = cluster.client(leader);
    let small = tokio::spawn(async move { client.put("small", "w").await });
    cluster.await_metric(leader, PENDING, 49).await;
    cluster.resume(follower);
    let revision = small.await.unwrap().unwrap();
    assert!(revision < 24, "{revision}");
    assert!(backlog.join_all().await.iter().all(Result::is_ok));
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn writes_resume_after_a_delete_and_a_compaction() {
    let cluster = Cluster::start_with(3, &[QUOTA]).await;
    let count = fill(&cluster).await;
    cluster.pontoon(0, &["del", &key(0), &key(count / 2)]).await;
    compact(&cluster).await;
    await_writes(&cluster).await;
    assert!(cluster.client(0).get(&key(count - 1)).await.unwrap().is_some());
    wait_for(RECOVERY, "doctor to report the alarm", || async {
        cluster
            .try_pontoon(0, &["doctor"])
            .await
            .ok()?
            .contains("cleared its NOSPACE alarm")
            .then_some(())
    })
    .await;
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn lagging_member_raises_no_alarm_for_deleted_data() {
    const LAGGING: usize = 2;
    let mut cluster = Cluster::start_with(3, &[LARGER_QUOTA]).await;
    let mut client = kv(&cluster);
    for number in 0..40 {
        put(&mut client, &[number], 512 << 10).await.unwrap();
    }
    cluster.await_serving(LAGGING).await;
    cluster.terminate(LAGGING).await;
    cluster.pontoon(0, &["del", &key(0), &key(40)]).await;
    compact(&cluster).await;

    cluster.set_link(LAGGING, Link::Cut);
    cluster.set_flags(&[QUOTA]);
    cluster.spawn(LAGGING);
    cluster.await_logged(LAGGING, "the quota is nearly reached").await;
    cluster.set_link(LAGGING, Link::Up);
    wait_for(RECOVERY, "a write through the member", || async {
        cluster.client(LAGGING).put("small", "v").await.ok()
    })
    .await;
    let log = cluster.members[LAGGING].log();
    assert!(!log.contains("NOSPACE"), "{log}");
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn alarm_for_one_low_disk_clears_when_the_other_members_are_back() {
    let mut cluster = Cluster::start(3).await;
    restart_with(&mut cluster, 2, &["--disk-reserve-bytes=9000000000000000"]).await;
    cluster.set_flags(&[]);
    cluster.terminate(1).await;
    cluster.await_logged(2, "raised its NOSPACE alarm").await;
    cluster.restart(1).await;
    await_writes(&cluster).await;
}

/// The follower may become the leader, and a member with a full disk cannot receive a snapshot.
#[test(multi_thread)]
#[ignore = "slow"]
async fn follower_with_a_low_disk_retains_the_entries_of_a_lagging_member() {
    const LOW: usize = 3;
    const FULL: usize = 4;
    let mut cluster = Cluster::start(5).await;
    let free = free_bytes(&cluster.members[LOW].data_dir()).unwrap();
    let reserve = format!("--disk-reserve-bytes={}", free / 4 * 5);
    restart_with(&mut cluster, LOW, &[&reserve, "--snapshot-count=20"]).await;
    restart_with(&mut cluster, FULL, &["--disk-reserve-bytes=9000000000000000"]).await;
    cluster.await_logged(FULL, "the disk is nearly full").await;
    let mut client = kv(&cluster);
    for number in 0..56 {
        put(&mut client, &[number], 1 << 20).await.unwrap();
    }
    // The purge that a snapshot allows precedes the next snapshot.
    for _ in 0..2 {
        let last = cluster.figure(0, "last").await.unwrap();
        wait_for(PATIENCE, "another snapshot", || async {
            cluster.client(0).put("small", "v").await.ok()?;
            (cluster.figure(LOW, "snapshot").await? > last).then_some(())
        })
        .await;
    }
    let needed = cluster.figure(FULL, "last").await.unwrap() + 1;
    assert!(
        needed + 40 < cluster.figure(LOW, "last").await.unwrap(),
        "no member lags"
    );
    assert!(cluster.figure(LOW, "first").await.unwrap() <= needed);
}

/// Roles are stored in sled, which does not shrink its files when they are deleted.
#[test(multi_thread)]
#[ignore = "slow"]
async fn waste_in_sled_is_defragmented_automatically() {
    let cluster = Cluster::start_with(1, &[QUOTA]).await;
    let mut auth = AuthClient::new(channel(&cluster.members[0].client_url));
    let names = (0..400).map(|number| key(number).repeat(3000));
    for name in names.clone() {
        auth.role_add(AuthRoleAddRequest { name }).await.unwrap();
    }
    cluster.await_logged(0, "raised its NOSPACE alarm").await;
    for role in names {
        auth.role_delete(AuthRoleDeleteRequest { role }).await.unwrap();
    }
    cluster.await_logged(0, "defragmented from").await;
    await_writes(&cluster).await;
}

/// The member that does clear its alarm restarts last, so the others have had longer to clear theirs.
#[test(multi_thread)]
#[ignore = "slow"]
async fn restart_with_a_larger_quota_clears_only_an_automatic_alarm() {
    const FULL: usize = 0;
    const MANUAL: usize = 1;
    const DISABLED: usize = 2;
    const ENLARGED: usize = 3;
    let mut cluster = Cluster::start_with(4, &[LARGER_QUOTA]).await;
    let mut client = kv(&cluster);
    for number in 0..40 {
        put(&mut client, &[number], 512 << 10).await.unwrap();
    }
    for member in 0..4 {
        restart_with(&mut cluster, member, &[QUOTA]).await;
        cluster.await_logged(member, "raised its NOSPACE alarm").await;
    }

    let id = cluster.member_id(MANUAL).await;
    let activate = format!(r#"{{"action":"ACTIVATE","memberID":"{id}","alarm":"NOSPACE"}}"#);
    let response = http::post(
        &cluster.members[FULL].client_url,
        "/v3/maintenance/alarm",
        &activate,
    )
    .await;
    assert_eq!(response.status, 200);
    restart_with(&mut cluster, MANUAL, &[LARGER_QUOTA]).await;
    restart_with(
        &mut cluster,
        DISABLED,
        &[LARGER_QUOTA, "--auto-recover-space=false"],
    )
    .await;
    restart_with(&mut cluster, ENLARGED, &[LARGER_QUOTA]).await;

    wait_for(RECOVERY, "the alarm to clear", || async {
        (!has_alarm(&cluster, ENLARGED).await).then_some(())
    })
    .await;
    for member in [FULL, MANUAL, DISABLED] {
        assert!(has_alarm(&cluster, member).await, "member {member}");
    }
    let log = cluster.members[FULL].log();
    assert!(
        !log.contains("cleared its") && log.matches("defragmented from").count() <= 1,
        "{log}"
    );
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn alarm_clears_after_its_member_catches_up_from_a_snapshot() {
    const SMALL: usize = 2;
    let mut cluster = Cluster::start_with(3, &["--snapshot-count=20"]).await;
    restart_with(&mut cluster, SMALL, &[QUOTA]).await;
    fill(&cluster).await;
    cluster.await_logged(SMALL, "raised its NOSPACE alarm").await;
    cluster.terminate(SMALL).await;

    // Deletes are accepted during the alarm, and these are large enough to be purged from the log.
    let leader = cluster.leader().await;
    let missed = cluster.figure(leader, "last").await.unwrap() + 10;
    let filler = DeleteRangeRequest {
        key: vec![b'x'; 1 << 20].into(),
        ..DeleteRangeRequest::default()
    };
    while cluster.figure(leader, "first").await.unwrap() < missed {
        kv(&cluster).delete_range(filler.clone()).await.unwrap();
    }
    cluster.set_flags(&[LARGER_QUOTA]);
    cluster.restart(SMALL).await;
    assert!(cluster.figure(SMALL, "first").await.unwrap() >= missed);
    await_writes(&cluster).await;
}

async fn restart_with(cluster: &mut Cluster, member: usize, flags: &[&str]) {
    cluster.terminate(member).await;
    cluster.set_flags(flags);
    cluster.restart(member).await;
}

/// The quota and its alarm do not apply to roles.
#[test(multi_thread)]
#[ignore = "slow"]
async fn roles_do_not_fill_the_disk() {
    let mut cluster = Cluster::prepare(1, &[]).await;
    cluster.limit_disk(0, 128);
    cluster.restart(0).await;
    let mut auth = AuthClient::new(channel(&cluster.members[0].client_url));
    let mut number = 0;
    let refusal = loop {
        number += 1;
        let name = format!("{number:032000}");
        if let Err(refusal) = auth.role_add(AuthRoleAddRequest { name }).await {
            break refusal;
        }
    };
    assert!(refusal.message().contains("database space exceeded"), "{refusal}");
    cluster.kill(0);
    cluster.restart(0).await;
}
