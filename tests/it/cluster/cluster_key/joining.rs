//! Who may join, and who may change an address.

use super::*;

/// Starts a new member with `--join` and these flags. Returns its index.
async fn join(cluster: &mut Cluster, flags: &[&str]) -> usize {
    let new = cluster.one_more().await;
    rejoin(cluster, new, flags);
    new
}

fn rejoin(cluster: &mut Cluster, member: usize, flags: &[&str]) {
    let url = cluster.members[0].client_url.clone();
    cluster.kill(member);
    cluster.set_bootstrap_flags(member, &[&["--join", &url], flags].concat());
    cluster.spawn(member);
}

/// Waits until a member without a cluster reports a problem that contains `text`.
async fn await_refusal(cluster: &Cluster, member: usize, text: &str) {
    wait_for(PATIENCE, text, || async {
        let error = cluster.member_list(member).await.err()?;
        error.message().contains(text).then_some(())
    })
    .await;
}

async fn peer_urls(cluster: &Cluster) -> Vec<String> {
    let members = root(cluster, 0).members(true).await.unwrap().members;
    members.into_iter().flat_map(|member| member.peer_ur_ls).collect()
}

#[test(multi_thread)]
async fn new_member_needs_a_join_token_from_root() {
    let mut cluster = start(1).await;
    let voter = join(&mut cluster, &[]).await;
    let replica = join(&mut cluster, &["--read-replica"]).await;
    for member in [voter, replica] {
        await_refusal(&cluster, member, "run `pontoon member token` as root").await;
    }
    assert_eq!(peer_urls(&cluster).await.len(), 1);
    as_root(&cluster, 0, &["user", "add", "guest:guest"]).await;
    for login in [&[][..], &["--user=guest:guest"]] {
        let token = cluster
            .try_pontoon(0, &[&["member", "token"], login].concat())
            .await;
        token.unwrap_err();
    }

    let token = as_root(&cluster, 0, &["member", "token"]).await;
    rejoin(&mut cluster, voter, &["--join-token", token.trim()]);
    rejoin(
        &mut cluster,
        replica,
        &["--join-token", token.trim(), "--read-replica"],
    );
    for member in [voter, replica] {
        await_protected(&cluster, member).await;
        assert!(!cluster.members[member].log().contains(token.trim()));
    }
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn join_token_ends_with_its_ttl_or_with_the_key() {
    let mut cluster = start(1).await;
    let brief = as_root(&cluster, 0, &["member", "token", "--ttl=1s"]).await;
    let lasting = as_root(&cluster, 0, &["member", "token"]).await;
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    let new = join(&mut cluster, &["--join-token", brief.trim()]).await;
    await_refusal(&cluster, new, "--join-token has expired").await;
    change_key(&cluster, 0).await;
    rejoin(&mut cluster, new, &["--join-token", lasting.trim()]);
    await_refusal(&cluster, new, "a member has been removed since").await;
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn join_checks_the_cluster_token_but_member_add_does_not() {
    let mut cluster = Cluster::start(1).await;
    cluster.token = "another".to_string();
    let new = join(&mut cluster, &[]).await;
    await_refusal(&cluster, new, "other --initial-cluster-token").await;
    cluster.kill(new);
    enable(&cluster, 0).await;
    put_value(&cluster, 0).await;
    as_root(
        &cluster,
        0,
        &[
            "member",
            "add",
            "n2",
            "--peer-urls",
            &cluster.members[new].peer_url,
        ],
    )
    .await;
    let all = cluster.initial_cluster();
    cluster.set_bootstrap_flags(
        new,
        &["--initial-cluster", &all, "--initial-cluster-state=existing"],
    );
    cluster.spawn(new);
    await_protected(&cluster, new).await;
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn lost_disk_is_replaced_only_at_the_stored_url() {
    let mut cluster = start(3).await;
    cluster.kill(1);
    cluster.wipe(1);
    cluster.spawn(1);
    await_protected(&cluster, 1).await;

    cluster.kill(2);
    cluster.wipe(2);
    cluster.relocate(2).await;
    rejoin(&mut cluster, 2, &[]);
    await_refusal(&cluster, 2, "run `pontoon member update n3 --peer-urls").await;
    let url = cluster.members[2].peer_url.clone();
    assert!(!peer_urls(&cluster).await.contains(&url));
    as_root(&cluster, 0, &["member", "update", "n3", "--peer-urls", &url]).await;
    await_protected(&cluster, 2).await;
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn copy_with_an_old_key_finds_its_original() {
    let mut cluster = start(1).await;
    assert!(cluster.terminate(0).await.success());
    let copy = cluster.one_more().await;
    let mut command = std::process::Command::new("cp");
    command
        .arg("-a")
        .args([0, copy].map(|member| cluster.members[member].data_dir()));
    assert!(command.status().unwrap().success());
    cluster.spawn(0);
    await_value(&cluster, 0).await;
    change_key(&cluster, 0).await;
    cluster.spawn(copy);
    assert!(!cluster.ends(copy).await.success());
    assert!(cluster.members[copy].log().contains("is a copy of a member"));
}

/// Gives a member new addresses, and starts it.
async fn relocate(cluster: &mut Cluster, member: usize) {
    cluster.relocate(member).await;
    let all = cluster.initial_cluster();
    cluster.set_bootstrap_flags(member, &["--initial-cluster", &all]);
    cluster.spawn(member);
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn member_with_the_current_key_may_move() {
    let mut cluster = start(3).await;
    cluster.kill(2);
    relocate(&mut cluster, 2).await;
    await_protected(&cluster, 2).await;
    wait_for(PATIENCE, "the new URL", || async {
        peer_urls(&cluster)
            .await
            .contains(&cluster.members[2].peer_url)
            .then_some(())
    })
    .await;

    cluster.kill(2);
    await_value(&cluster, 0).await;
    change_key(&cluster, 0).await;
    relocate(&mut cluster, 2).await;
    cluster
        .await_logged(2, "run `pontoon member update n3 --peer-urls")
        .await;
    as_root(
        &cluster,
        0,
        &[
            "member",
            "update",
            "n3",
            "--peer-urls",
            &cluster.members[2].peer_url,
        ],
    )
    .await;
    await_protected(&cluster, 2).await;
}
