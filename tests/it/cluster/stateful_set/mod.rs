//! With `--statefulset`, the membership follows the number of pods. Each process plays one pod.

mod api_server;
mod authentication;
mod lost_volumes;
mod stored_volume;
mod termination;

use std::ops::Range;

use self::api_server::{ApiServer, RETRY_AFTER_SECONDS};
use super::read_replica::roles;
use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::process::wait_for;

const MAX_VOTERS: usize = 5;
/// The index of the only read replica's pod.
const REPLICA: usize = MAX_VOTERS;

/// Prepares the pods of both StatefulSets, without starting any.
async fn prepare() -> (Cluster, ApiServer) {
    let mut cluster = Cluster::prepare(MAX_VOTERS + 1, &[]).await;
    let api = ApiServer::start(cluster.dir()).await;
    api.set_scale("db-replica", 0, 0);
    cluster.env = vec![
        ("KUBERNETES_SERVICE_HOST", "127.0.0.1".to_string()),
        ("KUBERNETES_SERVICE_PORT", api.port.to_string()),
    ];
    set_flags(&mut cluster, &api, &[]);
    for pod in 0..=MAX_VOTERS {
        let (name, flags): (_, &[&str]) = match pod {
            REPLICA => ("db-replica-0".to_string(), &["--read-replica"]),
            _ => (format!("db-{pod}"), &[]),
        };
        // A peer URL must contain the pod's name, which on one machine only a socket's path can.
        let url = format!("unix://{}/{name}.sock", cluster.dir().display());
        cluster.set_bootstrap_flags(pod, flags);
        let member = &mut cluster.members[pod];
        (member.name, member.listen_peer_url, member.peer_url) = (name, url.clone(), url);
    }
    (cluster, api)
}

/// Gives all pods the chart's flags and `extra`, from their next start on.
fn set_flags(cluster: &mut Cluster, api: &ApiServer, extra: &[&str]) {
    let chart = [
        "--statefulset=db",
        "--read-replica-statefulset=db-replica",
        "--volume-claim-template=data",
        &format!("--service-account-dir={}", api.service_account_dir.display()),
    ];
    cluster.set_flags(&[&chart, extra].concat());
}

/// Starts these pods, each with a volume claim.
fn start(cluster: &mut Cluster, api: &ApiServer, pods: impl IntoIterator<Item = usize>) {
    for pod in pods {
        api.create_claim(&cluster.members[pod].name);
        cluster.spawn(pod);
    }
}

/// Scales the voters up, and waits until all pods serve.
async fn grow(cluster: &mut Cluster, api: &ApiServer, pods: Range<usize>) {
    api.set_scale("db", pods.end, pods.end);
    start(cluster, api, pods);
    cluster.await_ready().await;
}

/// Scales the voters down, and terminates these pods at once.
async fn shrink(cluster: &mut Cluster, api: &ApiServer, pods: Range<usize>) {
    api.set_scale("db", pods.start, pods.end);
    pods.clone().for_each(|pod| cluster.request_stop(pod));
    for pod in pods.clone() {
        assert!(cluster.ends(pod).await.success());
    }
    api.set_scale("db", pods.start, pods.start);
}

async fn await_members(cluster: &Cluster, voters: usize, replicas: usize) {
    let voters = (0..voters).map(|pod| format!("db-{pod} voter"));
    let expected = Vec::from_iter(voters.chain((0..replicas).map(|pod| format!("db-replica-{pod} replica"))));
    wait_for(PATIENCE, &expected.join(", "), || async {
        (roles(cluster, 0).await? == expected).then_some(())
    })
    .await;
}

/// Waits until a pod without a cluster reports a problem that contains `text`, and returns it.
async fn await_problem(cluster: &Cluster, pod: usize, text: &str) -> String {
    wait_for(PATIENCE, text, || async {
        let error = cluster.client(pod).get("key").await.err()?;
        Some(error.message().to_string()).filter(|message| message.contains(text))
    })
    .await
}

async fn assert_has_value(cluster: &Cluster, pod: usize, value: &str) {
    cluster.await_serving(pod).await;
    assert_eq!(
        cluster.client(pod).get("key").await.unwrap().as_deref(),
        Some(value)
    );
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn pod_sends_no_request_until_retry_after_has_passed() {
    let (mut cluster, api) = prepare().await;
    api.set_scale("db", 1, 1);
    api.set_error(Some(http::StatusCode::TOO_MANY_REQUESTS));
    start(&mut cluster, &api, [0]);
    await_problem(&cluster, 0, "429 Too Many Requests").await;
    let [first, second] = wait_for(PATIENCE, "a retry", || async {
        api.failures().first_chunk().copied()
    })
    .await;
    assert!((second - first).as_secs() >= RETRY_AFTER_SECONDS);
    api.set_error(None);
    cluster.await_serving(0).await;
}

#[test(multi_thread)]
async fn voters_follow_the_replica_count_in_both_directions() {
    let (mut cluster, api) = prepare().await;
    grow(&mut cluster, &api, 0..1).await;
    cluster.client(0).put("key", "first").await.unwrap();
    grow(&mut cluster, &api, 1..5).await;
    await_members(&cluster, 5, 0).await;

    // The leader is among the four pods that leave.
    cluster
        .pontoon(0, &["move-leader", &member_id(&cluster, 4).await])
        .await;
    assert_eq!(cluster.leader().await, 4);
    shrink(&mut cluster, &api, 1..5).await;
    await_members(&cluster, 1, 0).await;
    assert_has_value(&cluster, 0, "first").await;
    cluster.client(0).put("key", "second").await.unwrap();

    // The new pods get the volumes of the removed members.
    grow(&mut cluster, &api, 1..3).await;
    await_members(&cluster, 3, 0).await;
    assert_has_value(&cluster, 2, "second").await;
    cluster
        .await_logged(2, "deleted the data of a removed member")
        .await;
    assert!(
        !cluster.members[2]
            .data_dir()
            .join("member/pontoon.old-1")
            .exists()
    );
}

async fn member_id(cluster: &Cluster, pod: usize) -> String {
    let status = cluster.status(pod).await;
    format!("{:x}", status.header.unwrap().member_id)
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn dead_surplus_members_are_removed_and_rejoin_with_their_old_volumes() {
    let (mut cluster, api) = prepare().await;
    api.set_scale("db-replica", 1, 1);
    start(&mut cluster, &api, [REPLICA]);
    grow(&mut cluster, &api, 0..3).await;
    await_members(&cluster, 3, 1).await;
    cluster.client(REPLICA).put("key", "value").await.unwrap();

    cluster.kill(2);
    cluster.kill(REPLICA);
    api.set_scale("db", 2, 2);
    api.set_scale("db-replica", 0, 0);
    await_members(&cluster, 2, 0).await;

    api.set_scale("db", 3, 3);
    api.set_scale("db-replica", 1, 1);
    for pod in [2, REPLICA] {
        // It detects its removal and exits, and the kubelet restarts it.
        cluster.spawn(pod);
        assert!(cluster.ends(pod).await.success());
        cluster.spawn(pod);
        assert_has_value(&cluster, pod, "value").await;
    }
    await_members(&cluster, 3, 1).await;
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn first_pod_that_loses_its_volume_during_a_scale_down_gets_the_data() {
    let (mut cluster, api) = prepare().await;
    grow(&mut cluster, &api, 0..3).await;
    cluster.client(0).put("key", "value").await.unwrap();
    cluster.kill(0);
    cluster.wipe(0);
    api.set_scale("db", 1, 3);
    cluster.spawn(0);
    shrink(&mut cluster, &api, 1..3).await;
    assert_has_value(&cluster, 0, "value").await;
    await_members(&cluster, 1, 0).await;
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn cluster_that_was_scaled_to_zero_restarts_without_the_api_server() {
    let (mut cluster, api) = prepare().await;
    grow(&mut cluster, &api, 0..3).await;
    cluster.client(0).put("key", "value").await.unwrap();
    shrink(&mut cluster, &api, 0..3).await;

    api.stop();
    grow(&mut cluster, &api, 0..3).await;
    await_members(&cluster, 3, 0).await;
    assert_has_value(&cluster, 2, "value").await;
    assert!(cluster.terminate(2).await.success());
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn new_pod_reports_what_it_waits_for_and_follows_a_changed_count() {
    let (mut cluster, api) = prepare().await;
    cluster.spawn(0);
    await_problem(&cluster, 0, "allow the service account to get statefulsets/scale").await;
    api.set_scale("db", 3, 1);
    await_problem(&cluster, 0, "waiting for db-1").await;
    api.set_scale("db", 1, 1);
    await_members(&cluster, 1, 0).await;
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn orphaned_read_replica_stays_a_member() {
    let (mut cluster, api) = prepare().await;
    api.set_scale("db-replica", 1, 1);
    start(&mut cluster, &api, [REPLICA]);
    grow(&mut cluster, &api, 0..3).await;
    api.orphan("db-replica");
    // The second removal shows that the leader has finished a pass without the set.
    shrink(&mut cluster, &api, 2..3).await;
    shrink(&mut cluster, &api, 1..2).await;
    await_members(&cluster, 1, 1).await;
}
