//! Enabling and disabling authentication, and changing the key.

use super::*;
use crate::support::proxy::Link;

#[test(multi_thread)]
#[ignore = "timing"]
async fn enabling_authentication_and_changing_the_key_fail_no_request() {
    let cluster = Cluster::start_with(3, &["--bcrypt-cost=4"]).await;
    let term = cluster.term(0).await;
    let load = Load::start(&cluster, 0..3);
    load.await_progress().await;
    enable(&cluster, 1).await;
    for member in [0, 1, 2, 0, 1, 2] {
        load.await_progress().await;
        change_key(&cluster, member).await;
    }
    load.await_progress().await;
    assert_eq!(load.finish(&cluster).await, Vec::<String>::new());
    let header = root(&cluster, 0).members(true).await.unwrap().header.unwrap();
    assert_eq!(header.raft_term, term, "there was an election");
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn removed_member_is_locked_out_and_finds_out_that_it_was_removed() {
    let mut cluster = start(3).await;
    let old = stored_key(&cluster, 2);
    cluster.kill(2);
    await_value(&cluster, 0).await;
    assert!(accepts_key(&cluster, 0, &old).await);
    as_root(&cluster, 0, &["member", "remove", "n3"]).await;
    for member in 0..2 {
        wait_for(PATIENCE, "the old key to be refused", || async {
            (!accepts_key(&cluster, member, &old).await).then_some(())
        })
        .await;
    }
    cluster.spawn(2);
    cluster.ends(2).await;
    assert!(cluster.members[2].log().contains("was removed from"));
    assert!(stored_key(&cluster, 2) == old);
    await_protected(&cluster, 1).await;
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn leader_that_removes_itself_does_not_get_the_next_key() {
    let mut cluster = start(3).await;
    let leader = wait_for(PATIENCE, "a leader", || async {
        let is_leader = async |member| cluster.metric(member, "etcd_server_is_leader").await == 1;
        futures::future::join_all((0..3).map(is_leader))
            .await
            .iter()
            .position(|is_leader| *is_leader)
    })
    .await;
    let name = cluster.members[leader].name.clone();
    as_root(&cluster, leader, &["member", "remove", &name]).await;
    cluster.ends(leader).await;
    let old = stored_key(&cluster, leader);
    for member in (0..3).filter(|member| *member != leader) {
        wait_for(PATIENCE, "the old key to be refused", || async {
            (!accepts_key(&cluster, member, &old).await).then_some(())
        })
        .await;
        await_protected(&cluster, member).await;
    }
}

/// As in a rolling restart that introduces credentials. The peers cannot reach the member while it creates the key.
#[test(multi_thread)]
#[ignore = "gate"]
async fn first_member_that_needs_a_key_announces_it_until_its_peers_have_it() {
    let mut cluster = Cluster::start_with(3, &["--bcrypt-cost=4"]).await;
    cluster.await_metric(0, "pontoon_feature_level", 8).await;
    cluster.terminate(0).await;
    cluster.await_ready().await;
    cluster.set_link(0, Link::Cut);
    cluster.set_flags(&["--bcrypt-cost=4", &password_flag(&cluster)]);
    cluster.spawn(0);
    cluster.await_logged(0, "created a cluster key").await;
    // By now, the requests that it sent before it had the key have been handled.
    cluster.await_logged(0, "cannot serve requests").await;
    cluster.set_link(0, Link::Up);
    for peer in [1, 2] {
        cluster.await_logged(peer, "received the cluster key").await;
    }
    put_value(&cluster, 0).await;
}

/// The second time, the returning member is needed for the quorum, and only a follower has the key.
#[test(multi_thread)]
#[ignore = "gate"]
async fn member_that_was_down_gets_the_first_key_and_later_ones() {
    let mut cluster = Cluster::start_with(3, &["--bcrypt-cost=4"]).await;
    // The level needs all members.
    cluster.await_metric(0, "pontoon_feature_level", 8).await;
    cluster.kill(2);
    cluster.await_ready().await;
    assert_eq!(enable(&cluster, 0).await, "Authentication Enabled\n");
    put_value(&cluster, 0).await;
    await_protected(&cluster, 1).await;
    cluster.spawn(2);
    await_protected(&cluster, 2).await;

    let old = stored_key(&cluster, 2);
    cluster.kill(2);
    await_value(&cluster, 0).await;
    change_key(&cluster, 0).await;
    change_key(&cluster, 1).await;
    cluster.kill(0);
    cluster.spawn(2);
    await_protected(&cluster, 2).await;
    assert!(!accepts_key(&cluster, 2, &old).await);
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn members_that_lost_their_keys_stay_closed_and_agree_on_a_new_one() {
    let mut cluster = start(3).await;
    for member in 0..3 {
        await_value(&cluster, member).await;
        assert!(cluster.terminate(member).await.success());
        cluster.spawn(member);
    }
    await_value(&cluster, 2).await;
    (0..3).for_each(|member| cluster.kill(member));
    std::fs::remove_file(cluster.members[0].own_path("cluster-keys")).unwrap();
    for member in &cluster.members[1..] {
        std::fs::write(member.own_path("cluster-keys"), "damaged").unwrap();
    }
    // Each creates a key of its own, as two leaders could.
    for member in 0..3 {
        let created = |cluster: &Cluster| {
            cluster.members[member]
                .log()
                .matches("created a cluster key")
                .count()
        };
        let before = created(&cluster);
        cluster.spawn(member);
        assert!(
            wait_for(PATIENCE, "a response", || async {
                let code = call_private_method(peer_channel(&cluster, member, None)).await;
                (code != Code::Unavailable).then_some(code == Code::Unauthenticated)
            })
            .await
        );
        wait_for(PATIENCE, "a key", || async {
            (created(&cluster) > before).then_some(())
        })
        .await;
        cluster.kill(member);
    }
    (0..3).for_each(|member| cluster.spawn(member));
    for member in 0..3 {
        await_protected(&cluster, member).await;
    }
    wait_for(PATIENCE, "one key", || async {
        (1..3)
            .all(|member| stored_key(&cluster, member) == stored_key(&cluster, 0))
            .then_some(())
    })
    .await;
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn auth_disable_reopens_the_cluster_until_auth_enable() {
    let mut cluster = start(2).await;
    as_root(&cluster, 0, &["auth", "disable"]).await;
    let new = cluster.add_read_replica(&[]).await;
    let refused = cluster.try_pontoon(0, &["member", "token"]).await.unwrap_err();
    assert!(refused.contains("needs only --join"), "{refused}");
    cluster.pontoon(0, &["auth", "enable"]).await;
    for member in 0..=new {
        await_protected(&cluster, member).await;
    }
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn open_peer_port_is_reported_with_the_member_that_holds_the_level() {
    let mut cluster = Cluster::prepare(3, &["--bcrypt-cost=4"]).await;
    cluster.members[1].env = vec![("PONTOON_MAX_FEATURE_LEVEL".to_string(), "7".to_string())];
    cluster.start_all().await;
    let output = enable(&cluster, 0).await;
    assert!(
        output.contains("Warning") && output.contains("n2 allows only level 7"),
        "{output}"
    );
    let doctor = async |cluster: &Cluster| {
        let output = cluster
            .try_pontoon(0, &["doctor", "--user", &format!("root:{PASSWORD}")])
            .await;
        output.unwrap_or_else(|output| output)
    };
    wait_for(PATIENCE, "doctor's warning", || async {
        doctor(&cluster)
            .await
            .contains("n2 allows only level 7")
            .then_some(())
    })
    .await;
    put_value(&cluster, 0).await;
    assert!(!is_closed(&cluster, 0).await);

    cluster.kill(1);
    cluster.members[1].env.clear();
    cluster.spawn(1);
    for member in 0..3 {
        await_protected(&cluster, member).await;
    }
    wait_for(PATIENCE, "doctor's warning to end", || async {
        (!doctor(&cluster)
            .await
            .contains("anyone who reaches the peer port"))
        .then_some(())
    })
    .await;
}

/// With no key, and with an earlier one.
#[test(multi_thread)]
#[ignore = "slow"]
async fn member_that_was_down_forms_a_quorum_with_peers_that_have_moved() {
    for has_key in [false, true] {
        let mut cluster = Cluster::start_with(3, &["--bcrypt-cost=4"]).await;
        if has_key {
            enable(&cluster, 0).await;
        }
        cluster.kill(2);
        if has_key {
            put_value(&cluster, 0).await;
            change_key(&cluster, 0).await;
            change_key(&cluster, 0).await;
        } else {
            cluster.await_serving(0).await;
            enable(&cluster, 0).await;
            put_value(&cluster, 0).await;
        }
        assert!(cluster.terminate(0).await.success());
        cluster.kill(1);
        cluster.relocate(0).await;
        cluster.spawn(0);
        cluster.spawn(2);
        await_protected(&cluster, 2).await;
    }
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn moved_member_with_an_earlier_key_restores_the_quorum_with_a_copy_of_the_key() {
    let mut cluster = start(3).await;
    cluster.kill(2);
    put_value(&cluster, 0).await;
    change_key(&cluster, 0).await;
    cluster.kill(1);
    cluster.relocate(2).await;
    cluster.spawn(2);
    cluster
        .await_logged(2, "replace member/pontoon/cluster-keys")
        .await;
    cluster.kill(2);
    let [from, to] = [0, 2].map(|member| cluster.members[member].own_path("cluster-keys"));
    std::fs::copy(from, to).unwrap();
    cluster.spawn(2);
    await_protected(&cluster, 2).await;
}
