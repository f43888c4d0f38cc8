//! Pods never start an empty store, or a second cluster, while a volume may have the data.

use std::process::Command;
use std::time::Duration;

use super::*;
use crate::support::http::{get, post};

fn lose_volume(cluster: &mut Cluster, api: &ApiServer, pod: usize) {
    cluster.kill(pod);
    cluster.wipe(pod);
    api.delete_claim(&cluster.members[pod].name);
}

fn take_snapshot(cluster: &Cluster, pod: usize) {
    let volume = cluster.members[pod].data_dir();
    let copied = Command::new("cp")
        .arg("-a")
        .arg(&volume)
        .arg(volume.with_extension("snapshot"))
        .status();
    assert!(copied.unwrap().success());
}

fn restore_snapshot(cluster: &mut Cluster, pod: usize) {
    cluster.kill(pod);
    cluster.wipe(pod);
    let volume = cluster.members[pod].data_dir();
    std::fs::rename(volume.with_extension("snapshot"), volume).unwrap();
}

/// Sets the value that pod `adviser` reports, restarts all pods, and waits until they serve.
pub(super) async fn recover_as_advised(cluster: &mut Cluster, api: &ApiServer, adviser: usize) -> String {
    let problem = await_problem(cluster, adviser, "recover=").await;
    let value = problem
        .split(' ')
        .find(|word| word.starts_with("recover="))
        .unwrap();
    set_flags(cluster, api, &[&format!("--{value}")]);
    restart_all(cluster).await;
    value.to_string()
}

/// Restarts the running pods, and then every pod that exits, as the kubelet does, until all serve.
pub(super) async fn restart_all(cluster: &mut Cluster) {
    let pods = Vec::from_iter((0..=REPLICA).filter(|pod| cluster.members[*pod].is_running()));
    pods.iter().for_each(|pod| cluster.kill(*pod));
    pods.iter().for_each(|pod| cluster.spawn(*pod));
    let clients = Vec::from_iter(pods.iter().map(|pod| cluster.client(*pod)));
    let voters = pods.iter().filter(|pod| **pod != REPLICA).count();
    let replicas = pods.len() - voters;
    wait_for(2 * PATIENCE, "all pods to serve in their roles", || {
        for &pod in &pods {
            if cluster.has_ended(pod).is_some() {
                cluster.kill(pod);
                cluster.spawn(pod);
            }
        }
        let (clients, url) = (clients.clone(), cluster.members[0].client_url.clone());
        async move {
            for mut client in clients {
                let read = tokio::time::timeout(Duration::from_secs(1), client.get("key"));
                read.await.ok()?.ok()?;
            }
            let list = post(&url, "/v3/cluster/member/list", "{}").await.json();
            let members = list["members"].as_array()?;
            let learners = members
                .iter()
                .filter(|member| member["isLearner"] == true)
                .count();
            (members.len() == voters + replicas && learners == replicas).then_some(())
        }
    })
    .await;
    await_members(cluster, voters, replicas).await;
}

async fn await_readiness(cluster: &Cluster, pod: usize, text: &str) {
    wait_for(PATIENCE, text, || async {
        let response = get(&cluster.members[pod].client_url, "/readyz?verbose").await;
        response.text().contains(text).then_some(())
    })
    .await;
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn kept_volumes_survive_the_loss_of_the_last_voter() {
    let (mut cluster, api) = prepare().await;
    grow(&mut cluster, &api, 0..3).await;
    cluster.client(0).put("key", "value").await.unwrap();
    shrink(&mut cluster, &api, 1..3).await;
    lose_volume(&mut cluster, &api, 0);

    start(&mut cluster, &api, [0]);
    await_problem(&cluster, 0, "the volume of db-1 may hold data").await;
    api.set_scale("db", 3, 3);
    start(&mut cluster, &api, 1..3);
    recover_as_advised(&mut cluster, &api, 0).await;
    assert_has_value(&cluster, 0, "value").await;
    wait_for(PATIENCE, "the other survivor to keep its data", || async {
        (1..3).find(|pod| cluster.members[*pod].log().contains("kept old data"))
    })
    .await;
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn lost_majority_is_recovered_once() {
    let (mut cluster, api) = prepare().await;
    grow(&mut cluster, &api, 0..5).await;
    // The surviving leader keeps sending heartbeats to the other survivor.
    cluster
        .pontoon(0, &["move-leader", &member_id(&cluster, 4).await])
        .await;
    cluster.client(4).put("key", "old").await.unwrap();
    (0..3).for_each(|pod| lose_volume(&mut cluster, &api, pod));
    start(&mut cluster, &api, 0..3);
    recover_as_advised(&mut cluster, &api, 0).await;
    assert_has_value(&cluster, 0, "old").await;

    cluster.client(0).put("key", "new").await.unwrap();
    let cluster_id = async |cluster: &Cluster| cluster.status(0).await.header.unwrap().cluster_id;
    let recovered = cluster_id(&cluster).await;
    restart_all(&mut cluster).await;
    assert_eq!(cluster_id(&cluster).await, recovered);
    assert_has_value(&cluster, 4, "new").await;
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn recover_leaves_a_cluster_that_can_have_a_quorum_alone() {
    let (mut cluster, api) = prepare().await;
    grow(&mut cluster, &api, 0..3).await;
    let id = cluster.status(0).await.header.unwrap().cluster_id;
    set_flags(&mut cluster, &api, &[&format!("--recover=db-0/{id:x}")]);
    (0..3).for_each(|pod| cluster.kill(pod));
    cluster.spawn(0);
    cluster.await_logged(0, "the volume of db-1 may hold data").await;
    cluster.spawn(1);
    cluster.spawn(2);
    cluster.await_ready().await;
    assert_eq!(cluster.status(0).await.header.unwrap().cluster_id, id);
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn sole_voter_is_recovered_from_its_read_replica() {
    let (mut cluster, api) = prepare().await;
    api.set_scale("db-replica", 1, 1);
    start(&mut cluster, &api, [REPLICA]);
    grow(&mut cluster, &api, 0..1).await;
    cluster.client(0).put("key", "value").await.unwrap();
    assert_has_value(&cluster, REPLICA, "value").await;

    lose_volume(&mut cluster, &api, 0);
    start(&mut cluster, &api, [0]);
    let value = recover_as_advised(&mut cluster, &api, 0).await;
    assert!(value.starts_with("recover=db-replica-0/"), "{value}");
    assert_has_value(&cluster, 0, "value").await;
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn emptied_volume_starts_no_store_until_its_claim_is_deleted() {
    let (mut cluster, api) = prepare().await;
    grow(&mut cluster, &api, 0..1).await;
    wait_for(PATIENCE, "the record", || async {
        api.has_record("db-0").then_some(())
    })
    .await;
    cluster.kill(0);
    cluster.wipe(0);
    cluster.spawn(0);
    await_problem(&cluster, 0, "the volume claim of db-0 records cluster").await;

    lose_volume(&mut cluster, &api, 0);
    grow(&mut cluster, &api, 0..1).await;
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn pods_of_two_clusters_are_not_ready() {
    let (mut cluster, api) = prepare().await;
    grow(&mut cluster, &api, 0..3).await;
    shrink(&mut cluster, &api, 0..3).await;
    // The other two volumes return later, as from a backup.
    lose_volume(&mut cluster, &api, 0);
    api.delete_claim("db-1");
    api.delete_claim("db-2");
    grow(&mut cluster, &api, 0..1).await;
    await_readiness(&cluster, 0, "[+]single_cluster ok").await;

    grow(&mut cluster, &api, 1..3).await;
    for pod in 0..3 {
        await_readiness(&cluster, pod, "decide which cluster to keep").await;
    }
    lose_volume(&mut cluster, &api, 0);
    start(&mut cluster, &api, [0]);
    cluster.await_ready().await;
    for pod in 0..3 {
        await_readiness(&cluster, pod, "[+]single_cluster ok").await;
    }
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn volumes_of_another_release_run_only_after_they_are_adopted() {
    let (mut cluster, api) = prepare().await;
    grow(&mut cluster, &api, 0..3).await;
    cluster.client(0).put("key", "value").await.unwrap();
    shrink(&mut cluster, &api, 0..3).await;

    cluster.token = "staging/db".to_string();
    api.set_scale("db", 3, 3);
    start(&mut cluster, &api, 0..3);
    await_problem(&cluster, 2, "belongs to another release").await;
    recover_as_advised(&mut cluster, &api, 0).await;
    assert_has_value(&cluster, 2, "value").await;
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn kept_volume_is_not_deleted_after_a_rollback_of_the_remaining_voters() {
    let (mut cluster, api) = prepare().await;
    grow(&mut cluster, &api, 0..3).await;
    shrink(&mut cluster, &api, 0..3).await;
    (0..2).for_each(|pod| take_snapshot(&cluster, pod));
    grow(&mut cluster, &api, 0..3).await;
    for _ in 0..20 {
        cluster
            .client(0)
            .put("key", "only on the third volume")
            .await
            .unwrap();
    }
    shrink(&mut cluster, &api, 2..3).await;

    (0..2).for_each(|pod| restore_snapshot(&mut cluster, pod));
    grow(&mut cluster, &api, 0..2).await;
    grow(&mut cluster, &api, 2..3).await;
    cluster.await_logged(2, "kept old data").await;
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn voter_whose_writes_a_restored_quorum_lacks_stops_and_keeps_them() {
    let (mut cluster, api) = prepare().await;
    grow(&mut cluster, &api, 0..3).await;
    shrink(&mut cluster, &api, 0..3).await;
    (1..3).for_each(|pod| take_snapshot(&cluster, pod));
    grow(&mut cluster, &api, 0..3).await;
    for _ in 0..20 {
        cluster.client(0).put("key", "lost").await.unwrap();
    }
    let old_term = cluster.term(0).await;
    cluster.kill(0);
    (1..3).for_each(|pod| restore_snapshot(&mut cluster, pod));
    // Each start elects a leader, so the restored voters reach a later term than the first one has seen.
    loop {
        grow(&mut cluster, &api, 1..3).await;
        if cluster.term(1).await > old_term + 1 {
            break;
        }
        (1..3).for_each(|pod| cluster.kill(pod));
    }
    cluster.client(1).put("key", "current").await.unwrap();

    cluster.spawn(0);
    assert!(!cluster.ends(0).await.success());
    assert!(
        cluster.members[0]
            .log()
            .contains("was committed, but the leader has")
    );
    cluster.spawn(0);
    assert_has_value(&cluster, 0, "current").await;
    cluster.await_logged(0, "kept old data").await;
}
