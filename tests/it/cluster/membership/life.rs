//! Members are added, removed, moved and wiped, also under load.

use std::time::{Duration, Instant};

use pontoon::pb::etcdserverpb::{Member, MemberAddRequest};
use tonic::Code;

use super::{add, await_list, await_local, await_put, cluster_client, existing, join, remove, update};
use crate::faults::crash::{await_progress, check_history};
use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::history::Tally;
use crate::support::process::wait_for;
use crate::support::workload::Workload;
use crate::support::{from_env, http, stressed};

/// The exit code of a removed member.
const REMOVED: i32 = 6;

#[test(multi_thread)]
#[ignore = "slow"]
async fn learner_does_not_count_toward_the_quorum() {
    let mut cluster = Cluster::start(1).await;
    let new = cluster.one_more().await;
    let url = cluster.members[new].peer_url.clone();
    add(&cluster, 0, &url, true).await.unwrap();
    existing(&mut cluster, new);
    cluster.spawn(new);
    await_list(&cluster, 0, "n1 n2(learner)").await;
    await_put(&cluster, 0, "key", "1").await;
    await_local(&cluster, new, "key", "1").await;
    cluster.kill(new);
    cluster.client(0).put("key", "2").await.unwrap();
    cluster.spawn(new);
    await_local(&cluster, new, "key", "2").await;
    // On its own, the learner neither becomes the leader nor acknowledges writes.
    cluster.kill(0);
    let url = cluster.members[new].client_url.clone();
    wait_for(
        PATIENCE,
        "the learner to miss its leader for three election timeouts",
        || async {
            let state = http::get(&url, "/ui/state").await.json();
            let here = state["members"]
                .as_array()?
                .iter()
                .find(|member| member["here"] == true)?
                .clone();
            (here["figures"]["silence_ms"].as_u64()? > 3000).then_some(())
        },
    )
    .await;
    let status = cluster.status(new).await;
    assert!(status.is_learner);
    assert_ne!(status.leader, status.header.unwrap().member_id);
    cluster.restart(0).await;
    await_put(&cluster, 0, "key", "3").await;
    await_local(&cluster, new, "key", "3").await;
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn join_flag_adds_restarts_and_replaces_a_member() {
    let mut cluster = Cluster::start_with(1, &["--snapshot-count", "100"]).await;
    for number in 0..300 {
        cluster
            .client(0)
            .put(&format!("key {number}"), "x")
            .await
            .unwrap();
    }
    // One member joins through a client URL, and the other through a peer URL.
    for (url, expected) in [
        (cluster.members[0].client_url.clone(), "n1 n2"),
        (cluster.members[0].peer_url.clone(), "n1 n2 n3"),
    ] {
        let new = cluster.one_more().await;
        join(&mut cluster, new, &url);
        cluster.spawn(new);
        cluster.await_serving(new).await;
        await_list(&cluster, new, expected).await;
        await_local(&cluster, new, "key 299", "x").await;
    }
    let id = cluster.member_id(2).await;
    cluster.kill(2);
    cluster.restart(2).await;
    assert_eq!(cluster.member_id(2).await, id);
    // After a disk loss, the same command replaces the old member under a new ID.
    cluster.kill(2);
    cluster.wipe(2);
    cluster.restart(2).await;
    assert_ne!(cluster.member_id(2).await, id);
    await_list(&cluster, 2, "n1 n2 n3").await;
    await_local(&cluster, 2, "key 299", "x").await;
    // A second process with the same name does not evict the first.
    let twin = cluster.one_more().await;
    cluster.members[twin].name = "n2".to_string();
    let url = cluster.members[0].client_url.clone();
    join(&mut cluster, twin, &url);
    cluster.spawn(twin);
    let log = cluster.members[twin].log_file();
    wait_for(PATIENCE, "the duplicate name to be rejected", || async {
        let log = std::fs::read_to_string(&log).unwrap_or_default();
        log.contains("another member named").then_some(())
    })
    .await;
    await_list(&cluster, 0, "n1 n2 n3").await;
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn wiped_initial_member_does_not_bootstrap_again() {
    // An empty value selects the default.
    let mut cluster = Cluster::start_with(1, &["--founding-wait", ""]).await;
    let url = cluster.members[0].client_url.clone();
    for _ in 0..2 {
        let new = cluster.one_more().await;
        join(&mut cluster, new, &url);
        cluster.restart(new).await;
    }
    await_list(&cluster, 1, "n1 n2 n3").await;
    await_put(&cluster, 1, "key", "before").await;
    // Its `--initial-cluster` lists only itself.
    cluster.kill(0);
    cluster.wipe(0);
    cluster.spawn(0);
    let log = cluster.members[0].log_file();
    wait_for(PATIENCE, "the initial member to find its old cluster", || async {
        let log = std::fs::read_to_string(&log).unwrap_or_default();
        log.contains("expects a member at").then_some(())
    })
    .await;
    assert!(cluster.try_status(0).await.is_none(), "it does not serve");
    cluster.terminate(0).await;
    let url = cluster.members[1].client_url.clone();
    join(&mut cluster, 0, &url);
    cluster.restart(0).await;
    await_list(&cluster, 0, "n1 n2 n3").await;
    await_local(&cluster, 0, "key", "before").await;
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn removed_members_exit_and_log_the_reason() {
    let mut cluster = Cluster::start(4).await;
    let all: Vec<usize> = (0..4).collect();
    let leader = cluster.leader().await;
    let others: Vec<usize> = all.iter().copied().filter(|member| *member != leader).collect();
    // Remove a follower, then a stopped member that finds out when it restarts, then the leader.
    let follower = others[0];
    let absent = others[1];
    let witness = others[2];
    let id = cluster.member_id(follower).await;
    remove(&cluster, witness, id).await.unwrap();
    assert_eq!(cluster.ends(follower).await.code(), Some(REMOVED));
    let absent_id = cluster.member_id(absent).await;
    cluster.kill(absent);
    wait_for(PATIENCE, "the stopped member to be removed", || async {
        remove(&cluster, witness, absent_id).await.ok()
    })
    .await;
    let term = cluster.term(witness).await;
    // Start it twice, to check that the removal is persisted.
    for _ in 0..2 {
        cluster.spawn(absent);
        assert_eq!(cluster.ends(absent).await.code(), Some(REMOVED));
    }
    cluster.spawn(follower);
    assert_eq!(cluster.ends(follower).await.code(), Some(REMOVED));
    let log = cluster.members[absent].log();
    assert!(log.contains("was removed from its cluster"), "{log}");
    let status = cluster.status(witness).await;
    assert_eq!(status.raft_term, term, "a removed member triggered an election");
    await_put(&cluster, witness, "key", "before").await;
    let start = Instant::now();
    let id = cluster.member_id(leader).await;
    remove(&cluster, leader, id).await.unwrap();
    cluster.client(witness).put("key", "after").await.unwrap();
    println!(
        "removing the leader: the next write was acknowledged after {:?}",
        start.elapsed()
    );
    assert_eq!(cluster.ends(leader).await.code(), Some(REMOVED));
    await_list(&cluster, witness, &cluster.members[witness].name.clone()).await;
    assert_eq!(
        cluster.client(witness).get("key").await.unwrap().as_deref(),
        Some("after")
    );
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn members_reconnect_after_their_addresses_change() {
    let mut cluster = Cluster::start_with(3, &["--snapshot-count", "50"]).await;
    await_put(&cluster, 0, "key", "1").await;
    let ids = [
        cluster.member_id(0).await,
        cluster.member_id(1).await,
        cluster.member_id(2).await,
    ];
    // Move the current leader, twice. It announces its new URL, which is not in the other members' flags.
    for _ in 0..2 {
        let moved = if cluster.leader().await == 2 {
            2
        } else {
            cluster.leader().await
        };
        cluster.terminate(moved).await;
        cluster.relocate(moved).await;
        let all = cluster.initial_cluster();
        cluster.set_bootstrap_flags(moved, &["--initial-cluster", &all]);
        cluster.restart(moved).await;
        let url = cluster.members[moved].peer_url.clone();
        wait_for(PATIENCE, "the new address to be listed", || async {
            let list = cluster.member_list((moved + 1) % 3).await.ok()?;
            list.members
                .iter()
                .find(|m| m.peer_ur_ls.contains(&url))
                .map(|_| ())
        })
        .await;
        let follower = (moved + 1) % 3;
        await_put(&cluster, moved, "key", &format!("{moved} moved")).await;
        await_local(&cluster, follower, "key", &format!("{moved} moved")).await;
    }
    // Write more than the log retains, so that addresses are also restored from snapshots.
    for number in 0..200 {
        await_put(&cluster, 0, "key", &number.to_string()).await;
    }
    // A URL set with `member update` takes precedence over the member's flags.
    let elsewhere = cluster.members[1].listen_peer_url.clone();
    update(&cluster, 0, ids[1], &elsewhere).await.unwrap();
    cluster.kill(1);
    cluster.restart(1).await;
    let list = cluster.member_list(1).await.unwrap();
    let listed = list.members.iter().find(|m| m.id == ids[1]).unwrap();
    assert_eq!(listed.peer_ur_ls, [elsewhere]);
    // Move all members at once. Each gets the new URLs in its flags, as it would on a new machine.
    for member in 0..3 {
        cluster.kill(member);
        cluster.relocate(member).await;
    }
    let all = cluster.initial_cluster();
    for member in 0..3 {
        cluster.set_bootstrap_flags(member, &["--initial-cluster", &all]);
        cluster.spawn(member);
    }
    cluster.await_ready().await;
    await_put(&cluster, 2, "key", "all moved").await;
    for (member, id) in ids.iter().enumerate() {
        await_local(&cluster, member, "key", "all moved").await;
        assert_eq!(cluster.member_id(member).await, *id);
    }
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn growing_to_five_and_shrinking_to_one_under_load_loses_nothing() {
    let seed = from_env("PONTOON_SEED", 1);
    let mut cluster = Cluster::start_with(1, &["--snapshot-count", "300"]).await;
    let endpoint = vec![cluster.members[0].client_url.clone()];
    let workload = Workload::start(&endpoint, 4, seed);
    let mut names = vec!["n1".to_string()];
    for number in 2..=5 {
        let writes = Tally::of(&workload.recorder.operations()).writes;
        let new = cluster.one_more().await;
        if number % 2 == 0 {
            let url = cluster.members[0].client_url.clone();
            join(&mut cluster, new, &url);
        } else {
            let url = cluster.members[new].peer_url.clone();
            add(&cluster, number - 2, &url, false).await.unwrap();
            existing(&mut cluster, new);
        }
        cluster.spawn(new);
        names.push(format!("n{number}"));
        await_list(&cluster, 0, &names.join(" ")).await;
        cluster.await_serving(new).await;
        await_progress(&workload.recorder, writes).await;
    }
    // Shrink again, removing the leader first unless the clients are connected to it.
    while names.len() > 1 {
        let writes = Tally::of(&workload.recorder.operations()).writes;
        let leader = cluster.leader().await;
        let last = (1..5).rev().find(|member| cluster.members[*member].is_running());
        let removed = if leader == 0 { last.unwrap() } else { leader };
        let id = cluster.member_id(removed).await;
        wait_for(PATIENCE, "a member to be removed", || async {
            match remove(&cluster, 0, id).await {
                Ok(_) => Some(()),
                Err(status) => (status.code() == Code::NotFound).then_some(()),
            }
        })
        .await;
        assert_eq!(cluster.ends(removed).await.code(), Some(REMOVED));
        names.retain(|name| *name != cluster.members[removed].name);
        await_list(&cluster, 0, &names.join(" ")).await;
        await_progress(&workload.recorder, writes).await;
    }
    let recorder = workload.finish().await;
    check_history(&cluster.client(0), &recorder, seed).await;
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn leader_crash_during_a_change_leaves_membership_consistent() {
    let rounds = stressed(3);
    let mut cluster = Cluster::start(3).await;
    let mut acknowledged = 0;
    for round in 0..rounds {
        let leader = cluster.leader().await;
        let through = (leader + 1) % 3;
        let client = cluster_client(&cluster, through);
        let url = format!("http://127.0.0.1:{}", round + 1);
        let change = tokio::spawn(async move {
            let mut client = client;
            let request = MemberAddRequest {
                peer_ur_ls: vec![url],
                is_learner: round % 2 == 0,
            };
            client.member_add(request).await
        });
        // Kill a little later each round, to hit before, during and after the change.
        tokio::time::sleep(Duration::from_millis(3 * round)).await;
        cluster.kill(leader);
        let result = change.await.unwrap();
        acknowledged += usize::from(result.is_ok());
        cluster.restart(leader).await;
        // Whatever the outcome, the members agree and the next change succeeds.
        let list = cluster.member_list(through).await.unwrap().members;
        for member in 0..3 {
            assert_eq!(cluster.member_list(member).await.unwrap().members, list);
        }
        let extra: Vec<&Member> = list.iter().filter(|member| member.name.is_empty()).collect();
        assert!(result.is_err() || extra.len() == 1, "{result:?} {list:#?}");
        for member in extra {
            wait_for(PATIENCE, "the unstarted member to be removed", || async {
                remove(&cluster, through, member.id).await.ok()
            })
            .await;
        }
        await_put(&cluster, through, "key", &round.to_string()).await;
    }
    println!("{acknowledged} of {rounds} changes were acknowledged");
    // The same while a wiped voter is being replaced: the next leader completes the change.
    let leader = cluster.leader().await;
    let wiped = (leader + 1) % 3;
    cluster.kill(wiped);
    cluster.wipe(wiped);
    cluster.spawn(wiped);
    wait_for(PATIENCE, "the replacement to be added", || async {
        let list = cluster.member_list(leader).await.ok()?;
        (list.members.len() == 4).then_some(())
    })
    .await;
    cluster.kill(leader);
    cluster.restart(leader).await;
    cluster.await_serving(wiped).await;
    await_list(&cluster, leader, "n1 n2 n3").await;
    await_put(&cluster, wiped, "key", "three again").await;
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn members_that_saw_a_cluster_start_no_empty_one() {
    let mut cluster = Cluster::start_with(3, &["--founding-wait", "1ms"]).await;
    (0..2).for_each(|member| cluster.kill(member));
    for member in 0..2 {
        cluster.wipe(member);
        cluster.spawn(member);
    }
    cluster.await_logged(0, "has no quorum").await;
    cluster.kill(2);
    cluster.wipe(2);
    cluster.spawn(2);
    cluster
        .await_logged(0, "so an empty cluster will not start")
        .await;

    (0..3).for_each(|member| cluster.kill(member));
    cluster.start_all().await;
}
