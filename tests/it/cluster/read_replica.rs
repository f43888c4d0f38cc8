//! Read replicas serve the whole API, keep their role, and cannot harm the voters.

use std::sync::Arc;
use std::time::Duration;

use pontoon::client::{Client, Session};
use pontoon::pb::etcdserverpb::{MemberPromoteRequest, MemberRemoveRequest, WatchCreateRequest};
use pontoon::pb::v3lockpb::LockRequest;

use crate::docs::reference::{call_method, methods};
use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::http::get;
use crate::support::process::wait_for;
use crate::support::proxy::Link;

fn client(cluster: &Cluster, member: usize) -> Arc<Client> {
    let endpoints = [cluster.members[member].client_url.clone()];
    Arc::new(Client::new(&endpoints, PATIENCE, PATIENCE).unwrap())
}

/// The sorted members, each as its name and role.
pub(super) async fn roles(cluster: &Cluster, member: usize) -> Option<Vec<String>> {
    let members = cluster.member_list(member).await.ok()?.members;
    let mut roles =
        Vec::from_iter(
            members
                .iter()
                .map(|member| match (member.is_read_replica, member.is_learner) {
                    (true, _) => format!("{} replica", member.name),
                    (false, true) => format!("{} learner", member.name),
                    (false, false) => format!("{} voter", member.name),
                }),
        );
    roles.sort();
    Some(roles)
}

/// Waits until the response of `/readyz?verbose` has this line.
async fn await_readiness(cluster: &Cluster, member: usize, line: &str) {
    wait_for(PATIENCE, line, || async {
        let response = get(&cluster.members[member].client_url, "/readyz?verbose").await;
        response.text().lines().any(|found| found == line).then_some(())
    })
    .await;
}

#[test(multi_thread)]
async fn read_replica_serves_the_whole_api() {
    let mut cluster = Cluster::start(3).await;
    let replica = cluster.add_read_replica(&[]).await;
    await_readiness(&cluster, replica, "ok").await;
    let client = client(&cluster, replica);

    let watch = WatchCreateRequest {
        key: "key".into(),
        ..WatchCreateRequest::default()
    };
    let mut watcher = client.watch(watch).await.unwrap();
    cluster.client(replica).put("key", "forwarded").await.unwrap();
    let event = watcher.next().await.unwrap().events.remove(0);
    assert_eq!(event.kv.unwrap().value, "forwarded");

    // A read does not return the old value while the entry is still on its way.
    cluster.set_link(replica, Link::Late(Duration::from_millis(200)));
    cluster.client(0).put("key", "latest").await.unwrap();
    assert_eq!(
        cluster.client(replica).get("key").await.unwrap().unwrap(),
        "latest"
    );
    cluster.set_link(replica, Link::Up);

    let session = Session::open(client.clone(), 30).await.unwrap();
    let lease = session.lease();
    assert_eq!(client.lease_keep_alive_once(lease).await.unwrap().ttl, 30);
    let name = "lock".into();
    let lock = client.lock(LockRequest { name, lease }).await.unwrap();
    let key = std::str::from_utf8(&lock.key).unwrap();
    assert!(cluster.client(0).get(key).await.unwrap().is_some());

    for (method, path) in methods() {
        if let Err(status) = call_method(&cluster, replica, &method, &path).await {
            assert!(
                !status.message().contains("not supported for learner"),
                "{method}"
            );
        }
    }
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn read_replica_keeps_its_role_and_has_its_own_limit() {
    let mut cluster = Cluster::start_with(1, &["--max-read-replicas", "2"]).await;
    let first = cluster.add_read_replica(&[]).await;
    let second = cluster.add_read_replica(&[]).await;
    let id = cluster.member_id(first).await;
    let refused = client(&cluster, 0)
        .member_promote(MemberPromoteRequest { id })
        .await;
    assert_eq!(
        refused.unwrap_err().to_string(),
        "pontoon: a read replica cannot be promoted"
    );

    // After losing its disk, it replaces itself although the limit is reached.
    cluster.kill(first);
    cluster.wipe(first);
    cluster.restart(first).await;
    assert_ne!(cluster.member_id(first).await, id);

    let third = cluster.one_more().await;
    let url = cluster.members[second].client_url.clone();
    cluster.set_bootstrap_flags(third, &["--join", &url, "--read-replica"]);
    cluster.spawn(third);
    cluster.await_logged(third, "raise --max-read-replicas").await;
    // Read replicas do not count towards `--max-learners`, which also limits joining voters.
    cluster.kill(third);
    cluster.set_bootstrap_flags(third, &["--join", &url]);
    cluster.restart(third).await;

    cluster.kill(second);
    cluster.set_bootstrap_flags(second, &[]);
    cluster.restart(second).await;
    assert!(
        cluster.members[second]
            .log()
            .contains("keeps the role with which it joined")
    );
    let expected = ["n1 voter", "n2 replica", "n3 replica", "n4 voter"];
    assert_eq!(roles(&cluster, second).await.unwrap(), expected);

    let id = cluster.member_id(second).await;
    client(&cluster, first)
        .member_remove(MemberRemoveRequest { id })
        .await
        .unwrap();
    assert_eq!(cluster.ends(second).await.code(), Some(6));
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn read_replica_without_space_is_unready_and_raises_no_alarm() {
    let mut cluster = Cluster::start(1).await;
    let small = cluster.add_read_replica(&["--quota-backend-bytes", "2MiB"]).await;
    let value = "v".repeat(1 << 20);
    for number in 0..4 {
        cluster
            .client(0)
            .put(&format!("key{number}"), &value)
            .await
            .unwrap();
    }
    let over_quota = "[-]read_replica failed: its data exceeds --quota-backend-bytes";
    await_readiness(&cluster, small, over_quota).await;
    let refused = cluster.client(small).put("key", "value").await.unwrap_err();
    assert!(refused.message().contains("space exceeded"), "{refused}");

    // The reserve grows beyond any disk while the only voter is down, so no other member has room.
    cluster.kill(small);
    let full = cluster.add_read_replica(&[]).await;
    assert!(cluster.terminate(full).await.success());
    cluster.kill(0);
    cluster.set_bootstrap_flags(full, &["--disk-reserve-bytes", "1000TB"]);
    cluster.spawn(full);
    cluster.await_logged(full, "the disk is full").await;
    cluster.restart(0).await;
    await_readiness(&cluster, full, "[-]read_replica failed: its disk is nearly full").await;

    cluster.client(0).put("key", "value").await.unwrap();
    assert_eq!(cluster.status(0).await.errors, [""; 0]);
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn lagging_or_dead_read_replica_is_reported() {
    let mut cluster = Cluster::start(1).await;
    let replica = cluster.add_read_replica(&[]).await;
    let report = cluster.pontoon(0, &["doctor"]).await;
    assert!(report.contains("read replicas are serving: n2"), "{report}");

    cluster.set_link(replica, Link::Hold);
    cluster.client(0).put("key", "value").await.unwrap();
    await_readiness(
        &cluster,
        replica,
        "[-]read_replica failed: it lags behind the voters",
    )
    .await;
    cluster.set_link(replica, Link::Up);
    await_readiness(&cluster, replica, "ok").await;

    cluster.kill(replica);
    let report = cluster.pontoon(0, &["doctor"]).await;
    assert!(report.contains("read replica n2 is unreachable"), "{report}");
    assert!(report.contains("feature level does not rise"), "{report}");
    cluster.client(0).put("key", "value").await.unwrap();
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn unreachable_read_replica_names_its_peer_url() {
    let mut cluster = Cluster::start(1).await;
    let replica = cluster.one_more().await;
    let url = cluster.members[0].client_url.clone();
    cluster.set_bootstrap_flags(replica, &["--read-replica", "--join", &url]);
    cluster.set_link(replica, Link::Cut);
    cluster.spawn(replica);
    let peer_url = &cluster.members[replica].peer_url;
    let advice = format!("to connect to {peer_url}: check that the voters are running");
    cluster.await_logged(replica, &advice).await;

    cluster.set_link(replica, Link::Up);
    cluster.await_serving(replica).await;
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn read_replica_replaces_a_dead_one_at_its_address() {
    let mut cluster = Cluster::start(1).await;
    let replica = cluster.add_read_replica(&[]).await;
    cluster.kill(replica);
    cluster.wipe(replica);
    cluster.members[replica].name = "other".to_string();
    cluster.restart(replica).await;
    assert_eq!(roles(&cluster, 0).await.unwrap(), ["n1 voter", "other replica"]);
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn read_replica_finds_the_cluster_after_all_peer_urls_change() {
    let mut cluster = Cluster::start(1).await;
    let replica = cluster.add_read_replica(&[]).await;
    let client_url = cluster.members[0].client_url.clone();
    for member in [replica, 0] {
        assert!(cluster.terminate(member).await.success());
        cluster.relocate(member).await;
    }
    cluster.members[0].client_url = client_url;
    cluster.set_bootstrap_flags(0, &[]);
    cluster.restart(0).await;
    cluster.restart(replica).await;
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn read_replica_of_a_replaced_cluster_is_named_and_reports_the_next_step() {
    let mut cluster = Cluster::start(1).await;
    let replica = cluster.add_read_replica(&[]).await;
    cluster.kill(0);
    cluster.wipe(0);
    cluster.set_flags(&["--founding-wait", "1m"]);
    cluster.spawn(0);
    cluster
        .await_logged(0, "according to its running member n2")
        .await;

    cluster.kill(0);
    cluster.set_flags(&[]);
    cluster.restart(0).await;
    cluster.await_logged(replica, "found another cluster").await;
}
