//! `pontoon snapshot restore`.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use super::{
    UNCHANGED, all, compare, fails, fill, hash, leases, pontoon_as_etcd, restore, restored, save, succeeds,
    text,
};
use crate::overload::connection::Dialer;
use crate::overload::dataset::Dataset;
use crate::support::cli::pontoon;
use crate::support::cluster::{BINARY, Cluster, PATIENCE};
use crate::support::etcd::Etcd;
use crate::support::memory::memory_dir;
use crate::support::power::PoweredCluster;
use crate::support::process::{tail, wait_for};
use crate::support::small_disk::SmallDisk;

/// The size of the values of [`large_backup`].
const LARGE_BYTES: u64 = 48 << 20;

/// Saves a backup that takes a while to load, and returns its revision and its hash.
async fn large_backup(file: &Path) -> (i64, u32) {
    let cluster = Cluster::start(1).await;
    let endpoint = &cluster.members[0].client_url;
    let data = Dataset::new("data/", LARGE_BYTES as usize / 2048, 2048);
    data.store(&Dialer::new(endpoint).connect().await.unwrap())
        .await
        .unwrap();
    save(endpoint, file);
    let revision = cluster.status(0).await.header.unwrap().revision;
    (revision, hash(endpoint, revision).await)
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn restored_member_and_new_member_write_each_value_once() {
    let dir = memory_dir();
    let file = dir.path().join("backup");
    let (revision, expected) = large_backup(&file).await;
    let mut cluster = restored(1, &file, UNCHANGED).await;
    // An election that starts during the load cannot end, and is repeated.
    assert_eq!(cluster.term(0).await, 2);
    let joining = cluster.one_more().await;
    let url = cluster.members[0].peer_url.clone();
    cluster.set_bootstrap_flags(joining, &["--join", &url]);
    cluster.restart(joining).await;
    // The restore tool has written the first member's values, which that member sends to the second.
    for member in &cluster.members {
        assert_eq!(hash(&member.client_url, revision).await, expected);
        let written = member.bytes_written();
        assert!(
            written < LARGE_BYTES * 3 / 2,
            "{} wrote {written} bytes",
            member.name
        );
    }
}

#[test(multi_thread)]
#[ignore = "needs root, mkfs.ext4 and Python"]
async fn restored_members_survive_power_cuts_during_their_first_start() {
    let dir = memory_dir();
    let file = dir.path().join("backup");
    let (revision, expected) = large_backup(&file).await;
    let mut powered = PoweredCluster::prepare(2, &[]).await;
    restore(&powered.cluster, [0], &file, UNCHANGED);
    // Each start gets a little further, until both members serve.
    for attempt in 0.. {
        (0..2).for_each(|member| powered.cluster.spawn(member));
        let delay = Duration::from_millis(100 * attempt);
        let is_ready = tokio::time::timeout(delay, powered.cluster.await_ready())
            .await
            .is_ok();
        powered.cut(&[0, 1]);
        if is_ready {
            break;
        }
    }
    powered.cluster.start_all().await;
    for member in &powered.cluster.members {
        assert_eq!(hash(&member.client_url, revision).await, expected);
        let files = std::fs::read_dir(member.own_path("")).unwrap().flatten();
        let names = Vec::from_iter(files.map(|file| file.file_name().into_string().unwrap()));
        assert!(!names.iter().any(|name| name.ends_with(".values")), "{names:?}");
    }
}

#[test(multi_thread)]
#[ignore = "needs root"]
async fn restore_reports_the_space_that_it_needs() {
    let dir = memory_dir();
    let file = dir.path().join("backup");
    large_backup(&file).await;
    let disk = SmallDisk::new("32m");
    let output = pontoon(&[
        "snapshot",
        "restore",
        text(&file),
        "--data-dir",
        text(disk.path()),
    ]);
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.contains("needs about 6"), "{error}");
    assert_eq!(output.status.code(), Some(6));
}

/// Restores a snapshot of `source` into clusters of one and three members, and compares their histories.
async fn check_restore_from(source: Etcd) {
    let dir = memory_dir();
    let file = dir.path().join("snapshot");
    let compacted = fill(&source.endpoint).await;
    save(&source.endpoint, &file);
    let mut theirs = source.client();
    let revision = all(&mut theirs, 0).await.unwrap().1;
    for size in [1, 3] {
        let mut cluster = restored(size, &file, UNCHANGED).await;
        for member in 0..size {
            let mut client = cluster.client(member);
            let now = all(&mut client, 0).await.unwrap().1;
            assert_eq!(
                now,
                revision + member as i64,
                "each earlier iteration wrote one revision"
            );
            compare(&mut theirs, &mut client, compacted, revision).await;
            assert!(all(&mut client, compacted - 1).await.is_err());
            let endpoint = &cluster.members[member].client_url;
            assert_eq!(leases(endpoint).await, leases(&source.endpoint).await);
            let next = client.put("after", "restore").await.unwrap();
            assert_eq!(next, revision + 1 + member as i64);
        }
        let last = size - 1;
        // The restored cluster behaves like any other: a killed member restarts, and a wiped member catches
        // up.
        cluster.kill(last);
        cluster.restart(last).await;
        if size > 1 {
            cluster.kill(last);
            cluster.wipe(last);
            cluster.restart(last).await;
        }
        let mut client = cluster.client(last);
        compare(&mut theirs, &mut client, compacted, revision).await;
        let now = all(&mut client, 0).await.unwrap().1;
        let first = hash(&cluster.members[0].client_url, now).await;
        for member in &cluster.members {
            assert_eq!(hash(&member.client_url, now).await, first, "{}", member.name);
        }
    }
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn backup_restores_into_a_cluster_unchanged() {
    check_restore_from(pontoon_as_etcd().await).await;
}

#[test(multi_thread)]
#[ignore = "needs etcd"]
async fn etcd_snapshot_restores_into_a_cluster_unchanged() {
    check_restore_from(Etcd::start(&Etcd::binary()).await).await;
}

/// A Pontoon backup restores unchanged, and members that were not restored receive the data from those that
/// were.
#[test(multi_thread)]
#[ignore = "slow"]
async fn one_restored_member_suffices_and_different_backups_are_rejected() {
    let dir = memory_dir();
    let file = dir.path().join("backup");
    let later = dir.path().join("later");
    let revision = {
        let cluster = Cluster::start(1).await;
        let endpoint = &cluster.members[0].client_url;
        fill(endpoint).await;
        save(endpoint, &file);
        let revision = all(&mut cluster.client(0), 0).await.unwrap().1;
        cluster.client(0).put("one", "more").await.unwrap();
        save(endpoint, &later);
        revision
    };
    let mut cluster = Cluster::prepare(3, &[]).await;
    restore(&cluster, [1], &file, UNCHANGED);
    restore(&cluster, [2], &later, UNCHANGED);
    for member in 0..3 {
        cluster.spawn(member);
    }
    let log = cluster.members[0].log_file();
    wait_for(PATIENCE, "the members to detect different backups", || {
        let found = tail(&log).contains("restored from different backups");
        async move { found.then_some(()) }
    })
    .await;
    cluster.kill(2);
    cluster.wipe(2);
    cluster.restart(2).await;
    cluster.await_ready().await;
    for member in 0..3 {
        let mut client = cluster.client(member);
        assert_eq!(all(&mut client, 0).await.unwrap().1, revision);
        assert!(
            !cluster.members[member]
                .data_dir()
                .join("member/pontoon/restored.snapshot")
                .exists()
        );
    }
    let hashes = [0, 1, 2].map(|member: usize| cluster.members[member].client_url.clone());
    assert_eq!(hash(&hashes[0], revision).await, hash(&hashes[1], revision).await);
    assert_eq!(hash(&hashes[0], revision).await, hash(&hashes[2], revision).await);
}

#[test(multi_thread)]
async fn bump_revision_raises_and_compacts_the_revision() {
    let dir = memory_dir();
    let file = dir.path().join("backup");
    let (pairs, revision) = {
        let cluster = Cluster::start(1).await;
        let endpoint = &cluster.members[0].client_url;
        fill(endpoint).await;
        save(endpoint, &file);
        all(&mut cluster.client(0), 0).await.unwrap()
    };
    let bumped = revision + 1_000_000;
    let flags = ["--bump-revision", "1000000", "--mark-compacted"];
    let cluster = restored(1, &file, &flags).await;
    let mut client = cluster.client(0);
    assert_eq!(all(&mut client, 0).await.unwrap(), (pairs.clone(), bumped));
    let compacted = all(&mut client, revision).await.unwrap_err();
    assert_eq!(
        compacted.message(),
        "etcdserver: mvcc: required revision has been compacted"
    );
    assert_eq!(client.put("next", "").await.unwrap(), bumped + 1);
    let half = fails(&[
        "snapshot",
        "restore",
        text(&file),
        "--bump-revision",
        "5",
        "--data-dir",
        text(&dir.path().join("half")),
    ]);
    assert!(half.contains("must be used together"), "{half}");
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn failed_restore_blocks_the_member_until_it_is_repeated() {
    let mut cluster = Cluster::start(1).await;
    let paths = ["backup", "truncated", "missing", "wal"].map(|name| cluster.dir().join(name));
    let [file, truncated, missing, wal] = paths.each_ref().map(|path| text(path));
    cluster.client(0).put("k", "saved").await.unwrap();
    save(&cluster.members[0].client_url, Path::new(file));
    std::fs::write(truncated, &std::fs::read(file).unwrap()[..4096]).unwrap();
    let data_dir = cluster.members[0].data_dir();
    let command = ["snapshot", "restore", "--name=n1", "--data-dir", text(&data_dir)];
    // The last one stands for a restore that was killed just before its end.
    let failures: [&[&str]; 5] = [
        &[truncated],
        &[missing],
        &[file, "--initial-cluster=other=http://127.0.0.1:1"],
        &[file, "--wal-dir", truncated],
        &[file, "--wal-dir", wal, "--bump-revision=0"],
    ];
    for args in failures {
        cluster.kill(0);
        cluster.wipe(0);
        let is_complete = pontoon(&[&command, args].concat()).status.success();
        assert_eq!(is_complete, args.contains(&wal), "{args:?}");
        if is_complete {
            std::fs::write(cluster.members[0].own_path("restoring"), "").unwrap();
        }
        cluster.spawn(0);
        assert!(!cluster.ends(0).await.success(), "{args:?}");
        assert!(tail(&cluster.members[0].log_file()).contains("run the restore again"));
        restore(&cluster, [0], Path::new(file), &[]);
        cluster.restart(0).await;
        assert_eq!(cluster.client(0).get("k").await.unwrap().unwrap(), "saved");
    }

    // A stray marker does not make a member's data disposable.
    cluster.kill(0);
    std::fs::write(cluster.members[0].own_path("restoring"), "").unwrap();
    assert!(fails(&[&command[..], &[file]].concat()).contains("is not empty"));
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn force_new_cluster_that_was_ignored_after_a_restore_stays_ignored() {
    let mut cluster = Cluster::start(1).await;
    let file = cluster.dir().join("backup");
    save(&cluster.members[0].client_url, &file);
    cluster.kill(0);
    cluster.wipe(0);
    restore(&cluster, [0], &file, &[]);
    let alone = cluster.initial_cluster();
    cluster.set_bootstrap_flags(0, &["--initial-cluster", &alone, "--force-new-cluster"]);
    cluster.restart(0).await;
    let joining = cluster.one_more().await;
    let url = cluster.members[0].peer_url.clone();
    cluster.set_bootstrap_flags(joining, &["--join", &url]);
    cluster.restart(joining).await;
    cluster.kill(0);
    cluster.restart(0).await;
    assert_eq!(cluster.member_list(0).await.unwrap().members.len(), 2);
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn damaged_files_and_used_directories_are_rejected() {
    let mut cluster = Cluster::start(1).await;
    let endpoint = cluster.members[0].client_url.clone();
    fill(&endpoint).await;
    let file = cluster.dir().join("backup");
    save(&endpoint, &file);
    let whole = std::fs::read(&file).unwrap();
    assert_eq!(
        whole.len() % 512,
        32,
        "etcdctl detects the checksum by the file size"
    );
    let damaged = cluster.dir().join("damaged");
    let target = cluster.dir().join("new");
    let refused = |bytes: &[u8], flags: &[&str]| {
        std::fs::write(&damaged, bytes).unwrap();
        let args = ["snapshot", "restore", text(&damaged), "--data-dir", text(&target)];
        let stderr = fails(&[&args, flags].concat());
        assert!(
            !target.join("member/pontoon/member.toml").exists(),
            "a failed restore left a member"
        );
        assert!(stderr.contains(text(&damaged)), "{stderr}");
        stderr
    };
    let mut flipped = whole.clone();
    flipped[whole.len() / 2] ^= 1;
    assert!(refused(&flipped, &[]).contains("its checksum is wrong"));
    assert!(refused(&whole[..whole.len() / 1024 * 512 + 32], &[]).contains("its checksum is wrong"));
    assert!(refused(&whole[..whole.len() - 32], &[]).contains("--skip-hash-check"));
    assert!(refused(&whole[..8192], &["--skip-hash-check"]).contains("truncated"));
    assert!(refused(b"other", &["--skip-hash-check"]).contains("has no valid bbolt header"));
    let stderr = fails(&["snapshot", "status", text(&damaged)]);
    assert!(stderr.contains("has no valid bbolt header"), "{stderr}");
    let stderr = fails(&[
        "snapshot",
        "restore",
        "/no/such/file",
        "--data-dir",
        text(&target),
    ]);
    assert!(stderr.contains("No such file"), "{stderr}");

    let used = cluster.members[0].data_dir();
    let stderr = fails(&["snapshot", "restore", text(&file), "--data-dir", text(&used)]);
    assert!(stderr.contains("is not empty"), "{stderr}");
    // A restored directory that may only join, or that is only partly restored, fails startup.
    cluster.kill(0);
    cluster.wipe(0);
    restore(&cluster, [0], &file, &[]);
    let startup_error = |cluster: &Cluster| {
        let mut command = cluster.command(0);
        let output = command.arg("--initial-cluster-state=existing").output().unwrap();
        assert!(!output.status.success());
        String::from_utf8_lossy(&output.stderr).into_owned()
    };
    let stderr = startup_error(&cluster);
    assert!(stderr.contains("was restored for a new cluster"), "{stderr}");
    std::fs::write(used.join("member/pontoon/restoring"), "").unwrap();
    let stderr = startup_error(&cluster);
    assert!(stderr.contains("a restore was interrupted"), "{stderr}");
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn restore_that_stray_files_stop_starts_no_empty_cluster() {
    let mut cluster = Cluster::start(1).await;
    cluster.client(0).put("k", "saved").await.unwrap();
    let file = cluster.dir().join("backup.db");
    cluster.pontoon(0, &["snapshot", "save", text(&file)]).await;
    cluster.kill(0);
    cluster.wipe(0);
    let dir = cluster.members[0].data_dir();
    std::fs::create_dir(&dir).unwrap();
    std::fs::write(dir.join(".keep"), "").unwrap();
    let command = [
        "snapshot",
        "restore",
        text(&file),
        "--name=n1",
        "--data-dir",
        text(&dir),
    ];
    assert!(fails(&command).contains("it contains .keep"));
    cluster.spawn(0);
    assert!(!cluster.ends(0).await.success());

    std::fs::remove_file(dir.join(".keep")).unwrap();
    succeeds(&command);
    cluster.restart(0).await;
    assert_eq!(cluster.client(0).get("k").await.unwrap().unwrap(), "saved");
    // The nightly job compares this revision with those of older backups.
    cluster.pontoon(0, &["snapshot", "save", text(&file)]).await;
    let revision = cluster.status(0).await.header.unwrap().revision;
    let status = cluster.pontoon(0, &["snapshot", "status", text(&file)]).await;
    assert!(status.contains(&revision.to_string()), "{status}");
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn restored_member_with_join_keeps_the_first_member_from_starting_empty() {
    let mut cluster = Cluster::start(1).await;
    cluster.client(0).put("k", "saved").await.unwrap();
    let file = cluster.dir().join("backup");
    save(&cluster.members[0].client_url, &file);
    cluster.kill(0);
    let second = cluster.one_more().await;
    restore(&cluster, [second], &file, &[]);
    cluster.set_flags(&["--founding-wait", "3s"]);
    let first = &cluster.members[0];
    for (round, url) in [first.client_url.clone(), first.peer_url.clone()]
        .iter()
        .enumerate()
    {
        (0..2).for_each(|member| cluster.kill(member));
        cluster.wipe(0);
        cluster.set_bootstrap_flags(second, &["--join", url]);
        [second, 0].into_iter().for_each(|member| cluster.spawn(member));
        wait_for(PATIENCE, url, || async {
            let log = cluster.members[0].log();
            assert_eq!(log.matches("bootstrapping a new cluster").count(), 1);
            (log.matches("according to its running member n2").count() > round).then_some(())
        })
        .await;
    }

    // With the backup on the first member too, the second one has nothing to protect.
    cluster.kill(0);
    cluster.kill(second);
    cluster.wipe(0);
    restore(&cluster, [0], &file, &[]);
    [second, 0].into_iter().for_each(|member| cluster.spawn(member));
    assert!(!cluster.ends(second).await.success());
    cluster.await_serving(0).await;
    assert_eq!(cluster.client(0).get("k").await.unwrap().unwrap(), "saved");
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn restore_with_wrong_arguments_starts_no_empty_cluster() {
    let mut cluster = Cluster::prepare(1, &[]).await;
    let data_dir = cluster.members[0].data_dir();
    for program in ["pontoon", "etcdutl", "etcdctl"] {
        for args in [
            "backup --mark-compacted",
            "backup --bump-revision=many",
            "backup --unknown",
            "--name=n1",
        ] {
            let mut command = Command::new(BINARY);
            command
                .arg0(program)
                .args(["snapshot", "restore", "--data-dir", text(&data_dir)]);
            assert!(!command.args(args.split(' ')).output().unwrap().status.success());
            assert!(
                cluster.members[0].own_path("restoring").exists(),
                "{program} {args}"
            );
            cluster.spawn(0);
            assert!(!cluster.ends(0).await.success());
            cluster.wipe(0);
        }
    }
}
