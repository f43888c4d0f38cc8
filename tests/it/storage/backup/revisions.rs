//! Revisions never repeat after a restore or a recovery, except under etcd's program names.

use std::path::{Path, PathBuf};
use std::process::Command;

use pontoon::pb::etcdserverpb::watch_client::WatchClient;
use pontoon::pb::etcdserverpb::watch_request::RequestUnion;
use pontoon::pb::etcdserverpb::{WatchCreateRequest, WatchRequest};

use super::{UNCHANGED, all, compare, fails, fill, hash, leases, restore, restored, save, succeeds, text};
use crate::support::cluster::{BINARY, Cluster};
use crate::support::memory::memory_dir;
use crate::support::rpc::channel;

fn recover(cluster: &Cluster, flags: &[&str]) -> String {
    let data_dir = cluster.members[0].data_dir();
    succeeds(&[&["recover", "--data-dir", text(&data_dir)], flags].concat())
}

fn saved_history(report: &str) -> PathBuf {
    let line = report
        .lines()
        .find_map(|line| line.strip_prefix("history:      saved in "));
    line.expect(report).into()
}

fn link_as(cluster: &Cluster, name: &str) -> PathBuf {
    let link = cluster.dir().join(name);
    std::os::unix::fs::symlink(BINARY, &link).unwrap();
    link
}

/// Asserts that the cluster continues above `seen`, and rejects a watch from there. Returns the new revision.
async fn assert_continues_above(cluster: &Cluster, seen: i64) -> i64 {
    let revision = cluster.client(0).put("k", "later").await.unwrap();
    assert!(
        revision > seen + 1 && revision < 1 << 53,
        "{revision} after {seen}"
    );
    let request = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest {
            key: "k".into(),
            start_revision: seen + 1,
            ..WatchCreateRequest::default()
        })),
    };
    let requests = futures::StreamExt::chain(tokio_stream::once(request), tokio_stream::pending());
    let mut client = WatchClient::new(channel(&cluster.members[0].client_url));
    let mut responses = client.watch(requests).await.unwrap().into_inner();
    loop {
        let response = responses.message().await.unwrap().unwrap();
        assert!(response.events.is_empty(), "{response:?}");
        if response.compact_revision > seen {
            return revision;
        }
    }
}

async fn replace_with(cluster: &mut Cluster, file: &Path) {
    cluster.kill(0);
    cluster.wipe(0);
    restore(cluster, [0], file, &[]);
    cluster.restart(0).await;
}

/// Replaces a cluster by one with the history in `file`. Tests that run two clusters at once can deadlock.
async fn restored_history(cluster: Cluster, file: &Path) -> Cluster {
    let dir = memory_dir();
    let copy = dir.path().join("history.db");
    std::fs::copy(file, &copy).unwrap();
    drop(cluster);
    restored(1, &copy, UNCHANGED).await
}

#[test(multi_thread)]
async fn revisions_increase_through_restores_and_recoveries() {
    let mut cluster = Cluster::start(1).await;
    let file = cluster.dir().join("backup");
    cluster.client(0).put("k", "saved").await.unwrap();
    save(&cluster.members[0].client_url, &file);
    let mut seen = cluster.client(0).put("k", "lost").await.unwrap();
    for is_restore in [true, true, false, true, false, false] {
        if is_restore {
            replace_with(&mut cluster, &file).await;
        } else {
            cluster.kill(0);
            recover(&cluster, &[]);
            cluster.restart(0).await;
        }
        let expected = if is_restore { "saved" } else { "later" };
        assert_eq!(cluster.client(0).get("k").await.unwrap().unwrap(), expected);
        seen = assert_continues_above(&cluster, seen).await;
    }
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn members_that_were_restored_separately_agree_on_the_new_revision() {
    let source = Cluster::start(1).await;
    let dir = memory_dir();
    let file = dir.path().join("backup");
    fill(&source.members[0].client_url).await;
    save(&source.members[0].client_url, &file);
    let (pairs, seen) = all(&mut source.client(0), 0).await.unwrap();
    drop(source);
    let cluster = restored(3, &file, &[]).await;
    let (_, first) = all(&mut cluster.client(0), 0).await.unwrap();
    for member in 0..3 {
        assert!(all(&mut cluster.client(member), 0).await.unwrap() == (pairs.clone(), first));
    }
    assert_continues_above(&cluster, seen).await;
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn recovery_saves_the_history_and_new_members_get_the_new_revision() {
    for flags in [&[][..], &["--snapshot-count", "100"]] {
        let mut cluster = Cluster::start_with(1, flags).await;
        let endpoint = cluster.members[0].client_url.clone();
        let compacted = fill(&endpoint).await;
        let (pairs, seen) = all(&mut cluster.client(0), 0).await.unwrap();
        let before = (hash(&endpoint, seen).await, leases(&endpoint).await);
        cluster.kill(0);
        let history = saved_history(&recover(&cluster, &[]));
        cluster.restart(0).await;
        assert!(all(&mut cluster.client(0), 0).await.unwrap().0 == pairs);
        assert_eq!(leases(&endpoint).await, before.1);
        let revision = assert_continues_above(&cluster, seen).await;

        let joining = cluster.one_more().await;
        let url = cluster.members[0].peer_url.clone();
        cluster.set_bootstrap_flags(joining, &["--join", &url]);
        cluster.restart(joining).await;
        let (mut first, mut second) = (cluster.client(0), cluster.client(joining));
        compare(&mut first, &mut second, revision - 1, revision).await;

        let old = restored_history(cluster, &history).await;
        assert_eq!(hash(&old.members[0].client_url, seen).await, before.0);
        all(&mut old.client(0), compacted).await.unwrap();
    }
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn interrupted_recovery_is_finished_without_losing_the_history() {
    let mut cluster = Cluster::start(1).await;
    cluster.client(0).put("k", "old").await.unwrap();
    let seen = cluster.client(0).put("k", "new").await.unwrap();
    cluster.kill(0);
    let data_dir = cluster.members[0].data_dir();
    let file = cluster.dir().join("history.db");
    let command = ["recover", "--data-dir", text(&data_dir), "--backup"];
    let log = cluster.members[0].log_file();
    assert!(fails(&[&command[..], &[text(&log)]].concat()).contains("exists"));
    // This makes the backup fail, after the member has left its cluster.
    std::fs::create_dir(cluster.dir().join("history.db.pontoon-part")).unwrap();
    assert!(fails(&[&command[..], &[text(&file)]].concat()).contains("the recovery is unfinished"));
    let member_files = ["member.toml", "member.copy"].map(|name| cluster.members[0].own_path(name));
    let begun = std::fs::read(&member_files[0]).unwrap();

    // The second start is like one after a crash between the new snapshot and the end of the recovery.
    let mut revision = seen;
    for _ in 0..2 {
        cluster.restart(0).await;
        assert_eq!(cluster.client(0).get("k").await.unwrap().unwrap(), "new");
        let (_, now) = all(&mut cluster.client(0), 0).await.unwrap();
        assert!(now > std::mem::replace(&mut revision, now));
        cluster.kill(0);
        for file in &member_files {
            std::fs::write(file, &begun).unwrap();
        }
    }
    let history = saved_history(&recover(&cluster, &[]));
    let old = restored_history(cluster, &history).await;
    assert_eq!(all(&mut old.client(0), seen - 1).await.unwrap().0[0].value, "old");
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn force_new_cluster_and_restore_keep_the_revision_only_under_etcds_names() {
    let mut cluster = Cluster::start(1).await;
    let file = cluster.dir().join("backup");
    let seen = cluster.client(0).put("k", "v").await.unwrap();
    save(&cluster.members[0].client_url, &file);
    let [etcd, etcdutl] = ["etcd", "etcdutl"].map(|name| link_as(&cluster, name));
    let alone = cluster.initial_cluster();
    for binary in [etcd.clone(), BINARY.into()] {
        cluster.kill(0);
        cluster.wipe(0);
        let mut command = Command::new(&etcdutl);
        command.args(["snapshot", "restore", text(&file), "--name=n1", "--data-dir"]);
        assert!(
            command
                .arg(cluster.members[0].data_dir())
                .output()
                .unwrap()
                .status
                .success()
        );
        cluster.set_bootstrap_flags(0, &["--initial-cluster", &alone]);
        cluster.restart(0).await;
        assert_eq!(all(&mut cluster.client(0), 1).await.unwrap().1, seen);

        cluster.kill(0);
        cluster.members[0].binary = binary.clone();
        cluster.set_bootstrap_flags(0, &["--initial-cluster", &alone, "--force-new-cluster"]);
        cluster.restart(0).await;
        if binary == etcd {
            assert_eq!(all(&mut cluster.client(0), 1).await.unwrap().1, seen);
        } else {
            assert_continues_above(&cluster, seen).await;
        }
    }
}

#[test(multi_thread)]
#[ignore = "needs faketime"]
async fn revisions_increase_although_the_clock_is_behind() {
    let mut faketime = Command::new(crate::support::programs::require("faketime"));
    let library = faketime
        .args(["-m", "-f", "+0", "printenv", "LD_PRELOAD"])
        .output();
    let library = String::from_utf8(library.unwrap().stdout).unwrap();
    let mut cluster = Cluster::start(1).await;
    let file = cluster.dir().join("backup");
    save(&cluster.members[0].client_url, &file);
    replace_with(&mut cluster, &file).await;
    save(&cluster.members[0].client_url, &file);
    let mut seen = cluster.client(0).put("k", "lost").await.unwrap();
    cluster.env = vec![
        ("LD_PRELOAD", library.trim().to_string()),
        ("FAKETIME", "-1000h".to_string()),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_string()),
    ];
    for _ in 0..2 {
        replace_with(&mut cluster, &file).await;
        seen = assert_continues_above(&cluster, seen).await;
    }
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn members_with_different_bumps_start_no_cluster() {
    let mut cluster = Cluster::start(2).await;
    let file = cluster.dir().join("backup");
    save(&cluster.members[0].client_url, &file);
    let seen = cluster.client(0).put("k", "lost").await.unwrap();
    (0..2).for_each(|member| cluster.kill(member));
    (0..2).for_each(|member| cluster.wipe(member));
    restore(&cluster, [0], &file, UNCHANGED);
    restore(&cluster, [1], &file, &[]);
    (0..2).for_each(|member| cluster.spawn(member));
    cluster.await_logged(0, "with the same --bump-revision").await;

    replace_with(&mut cluster, &file).await;
    assert_continues_above(&cluster, seen).await;
}
