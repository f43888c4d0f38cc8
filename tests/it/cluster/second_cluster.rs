//! Ordinary sequences that create a second cluster alongside the first: one of them yields, or both alert.

use std::process::Command;

use tonic::Code;

use super::cluster_key::password_flag;
use crate::support::cli::{pontoon, recover};
use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::http;
use crate::support::leases::Leases;
use crate::support::process::{spawn_logged, wait_for};
use crate::support::tls::Running;
use crate::support::watcher::{WatchStream, watch_all};
use crate::support::workload::get;

const METRIC: &str = "pontoon_other_cluster";

/// Starts the first member alone, adds two more with `--join`, and writes `key`.
async fn grow_from_one() -> Cluster {
    let mut cluster = Cluster::start(1).await;
    for _ in 0..2 {
        let member = cluster.one_more().await;
        join(&mut cluster, member, 0).await;
    }
    cluster.client(0).put("key", "old").await.unwrap();
    cluster
}

async fn join(cluster: &mut Cluster, member: usize, through: usize) {
    let url = cluster.members[through].client_url.clone();
    cluster.set_bootstrap_flags(member, &["--join", &url]);
    cluster.restart(member).await;
}

/// Waits until a member refuses even a serializable read, for a reason that contains `cause`.
async fn await_refusal(cluster: &Cluster, member: usize, cause: &str) {
    let request = get("key", true);
    let refusal = wait_for(PATIENCE, cause, || async {
        let refusal = cluster.client(member).call(request.clone()).await.err()?;
        refusal.message().contains(cause).then_some(refusal)
    })
    .await;
    assert_eq!(refusal.code(), Code::Unavailable);
    for path in ["/health", "/readyz"] {
        let response = http::get(&cluster.members[member].client_url, path).await;
        assert_eq!(response.status, 503);
        assert!(response.text().contains(cause), "{}", response.text());
    }
}

async fn read(cluster: &Cluster, member: usize) -> Option<String> {
    cluster.await_serving(member).await;
    cluster.client(member).get("key").await.unwrap()
}

/// Stops a cluster of three, and lets the first member bootstrap again with an empty disk.
async fn restart_first_member_empty() -> Cluster {
    let mut cluster = grow_from_one().await;
    (0..3).for_each(|member| cluster.kill(member));
    cluster.wipe(0);
    cluster.restart(0).await;
    cluster
}

#[test(multi_thread)]
async fn first_member_that_restarts_empty_yields_and_rejoins() {
    let mut cluster = restart_first_member_empty().await;
    let mut watcher = WatchStream::open(&cluster.members[0].client_url).await.unwrap();
    watcher.create(watch_all(0)).await;
    (1..3).for_each(|member| cluster.spawn(member));

    await_refusal(&cluster, 0, "lists this member's name and peer URL").await;
    assert_eq!(watcher.next().await.unwrap_err().code(), Code::Unavailable);
    assert_eq!(read(&cluster, 1).await.unwrap(), "old");
    cluster.await_metric(1, METRIC, 1).await;

    cluster.kill(0);
    cluster.wipe(0);
    join(&mut cluster, 0, 1).await;
    assert_eq!(read(&cluster, 0).await.unwrap(), "old");
    cluster.await_metric(1, METRIC, 0).await;
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn yielding_member_admits_nobody_and_resumes_with_its_keys_and_leases() {
    let mut cluster = restart_first_member_empty().await;
    cluster.client(0).put("key", "new").await.unwrap();
    let mut leases = Leases::new(&cluster.members[0].client_url);
    let lease = leases.grant(0, 10).await.unwrap().id;
    (1..3).for_each(|member| cluster.spawn(member));
    await_refusal(&cluster, 0, "another cluster").await;

    let newcomer = cluster.one_more().await;
    let url = cluster.members[0].peer_url.clone();
    cluster.set_bootstrap_flags(newcomer, &["--join", &url]);
    cluster.spawn(newcomer);
    // This is logged after five seconds, and the evidence lasts for five more, so the lease's TTL passes.
    cluster.await_logged(newcomer, "admits no others").await;
    (1..4).for_each(|member| cluster.kill(member));
    assert_eq!(read(&cluster, 0).await.unwrap(), "new");
    assert!(leases.times(lease, false).await.unwrap().ttl > 0);
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn members_that_ran_alone_refuse_to_serve_separate_stores() {
    let mut cluster = Cluster::prepare(3, &[]).await;
    for member in 0..3 {
        cluster.set_bootstrap_flags(member, &[]);
        cluster.restart(member).await;
        cluster
            .client(member)
            .put("key", &member.to_string())
            .await
            .unwrap();
        cluster.kill(member);
    }
    let (all, first) = (cluster.initial_cluster(), cluster.members[0].client_url.clone());
    cluster.set_bootstrap_flags(0, &["--initial-cluster", &all]);
    cluster.set_bootstrap_flags(1, &["--initial-cluster", &all]);
    cluster.set_bootstrap_flags(2, &["--join", &first]);
    cluster.restart(0).await;
    (1..3).for_each(|member| cluster.spawn(member));
    for member in 0..2 {
        await_refusal(
            &cluster,
            member,
            "is in this member's --initial-cluster or --join",
        )
        .await;
    }

    cluster.kill(0);
    cluster.set_bootstrap_flags(0, &[]);
    cluster.restart(0).await;
    await_refusal(&cluster, 2, "is in this member's --initial-cluster or --join").await;
    cluster.kill(1);
    cluster.wipe(1);
    join(&mut cluster, 1, 0).await;
    assert_eq!(read(&cluster, 1).await.unwrap(), "0");
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn recovered_member_waits_for_its_old_quorum_to_stop_and_then_both_alert() {
    let mut cluster = grow_from_one().await;
    cluster.terminate(0).await;
    assert!(recover(&cluster.members[0].data_dir(), &[]).status.success());
    cluster.await_serving(1).await;
    for _ in 0..2 {
        cluster.kill(0);
        cluster.spawn(0);
        await_refusal(&cluster, 0, "is still running").await;
        assert_eq!(cluster.members[0].log().matches("ready to serve").count(), 1);
    }
    cluster.client(1).put("key", "discarded").await.unwrap();

    (1..3).for_each(|member| cluster.kill(member));
    assert_eq!(read(&cluster, 0).await.unwrap(), "old");
    cluster.kill(0);
    (1..3).for_each(|member| cluster.spawn(member));
    assert_eq!(read(&cluster, 1).await.unwrap(), "discarded");
    cluster.restart(0).await;
    for member in 0..2 {
        cluster.await_metric(member, METRIC, 1).await;
        let report = cluster.try_pontoon(member, &["doctor"]).await.unwrap_err();
        assert!(report.contains("Choose the cluster to keep"), "{report}");
        cluster.client(member).put("key", "both serve").await.unwrap();
    }
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn members_that_are_each_recovered_do_not_all_serve() {
    let mut cluster = Cluster::start(3).await;
    (0..3).for_each(|member| cluster.kill(member));
    for member in &cluster.members[..2] {
        assert!(recover(&member.data_dir(), &[]).status.success());
    }
    cluster.restart(0).await;
    cluster.spawn(1);
    await_refusal(&cluster, 1, "is in this member's --initial-cluster").await;
    cluster.await_metric(0, METRIC, 1).await;
    cluster.client(0).put("key", "served").await.unwrap();
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn members_that_are_each_restored_alone_do_not_serve() {
    let mut cluster = Cluster::start(2).await;
    let backup = cluster.dir().join("backup.db");
    let backup = backup.to_str().unwrap();
    cluster.pontoon(0, &["snapshot", "save", backup]).await;
    (0..2).for_each(|member| cluster.kill(member));
    for number in 0..2 {
        cluster.wipe(number);
        let member = &cluster.members[number];
        let alone = format!("--initial-cluster={}={}", member.name, member.peer_url);
        let dir = format!("--data-dir={}", member.data_dir().display());
        let restored = pontoon(&[
            "snapshot",
            "restore",
            backup,
            "--name",
            &member.name,
            &alone,
            &dir,
        ]);
        assert!(restored.status.success());
        cluster.spawn(number);
    }
    for member in 0..2 {
        await_refusal(&cluster, member, "is in this member's --initial-cluster").await;
    }
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn empty_member_that_guesses_its_url_yields() {
    let mut cluster = grow_from_one().await;
    (0..3).for_each(|member| cluster.kill(member));
    cluster.wipe(0);
    let first = &cluster.members[0];
    let mut command = Command::new(&first.binary);
    command.args(["serve", "--name", &first.name, "--founding-wait=0"]);
    command.args(["--listen-client-urls", &first.client_url, "--listen-peer-urls"]);
    command.arg(first.listen_peer_url.replace("127.0.0.1", "0.0.0.0"));
    // This keeps the member from dialing its host name.
    command.arg(format!(
        "--initial-cluster={}={}",
        first.name, first.listen_peer_url
    ));
    command.arg("--data-dir").arg(first.data_dir());
    let _first = Running(spawn_logged(&mut command, &first.log_file()), first.log_file());
    cluster.await_serving(0).await;
    (1..3).for_each(|member| cluster.spawn(member));
    await_refusal(&cluster, 0, "lists this member").await;
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn empty_member_with_a_root_password_yields() {
    let mut cluster = grow_from_one().await;
    (0..3).for_each(|member| cluster.kill(member));
    cluster.wipe(0);
    cluster.set_bootstrap_flags(0, &[&password_flag(&cluster), "--bcrypt-cost=4"]);
    cluster.spawn(0);
    wait_for(PATIENCE, "the second start", || async {
        (cluster.members[0].log().matches("ready to serve").count() == 2).then_some(())
    })
    .await;
    (1..3).for_each(|member| cluster.spawn(member));
    await_refusal(&cluster, 0, "lists this member's name and peer URL").await;
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn empty_member_yields_together_with_its_read_replica() {
    let mut cluster = restart_first_member_empty().await;
    let replica = cluster.add_read_replica(&[]).await;
    (1..3).for_each(|member| cluster.spawn(member));
    for member in [0, replica] {
        await_refusal(&cluster, member, "lists this member's name and peer URL").await;
    }
    (1..3).for_each(|member| cluster.kill(member));
    cluster.await_serving(0).await;
    assert_eq!(read(&cluster, replica).await, None);
}
