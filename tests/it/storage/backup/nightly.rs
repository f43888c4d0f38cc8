//! The nightly job, and the check that a backup is current.

use std::path::Path;
use std::process::{Command, Output};

use super::{fails, save, status, succeeds, text};
use crate::support::cluster::{BINARY, Cluster};
use crate::support::memory::memory_dir;

/// Runs the job so that it keeps only its own backup.
fn run_job(dir: &Path, endpoint: &str) -> Output {
    let path = format!("{}:/usr/bin:/bin", text(Path::new(BINARY).parent().unwrap()));
    let mut job = Command::new("sh");
    job.arg(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/deploy/systemd/pontoon-backup"
    ));
    job.env_clear().env("PATH", path).env("BACKUP_DIR", dir);
    job.env("BACKUP_KEEP", "1").env("PONTOONCTL_ENDPOINTS", endpoint);
    job.output().unwrap()
}

fn count_files(dir: &Path) -> usize {
    std::fs::read_dir(dir).unwrap().count()
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn member_without_a_quorum_provides_a_backup_only_on_request() {
    let mut cluster = Cluster::start(3).await;
    let dir = memory_dir();
    let good = dir.path().join("pontoon-20200101T000000Z.db");
    let stale = cluster.members[0].client_url.clone();
    cluster.client(0).put("k", "old").await.unwrap();
    cluster.kill(0);
    cluster.leader().await;
    let revision = cluster.client(1).put("k", "new").await.unwrap();
    save(&format!("{stale},{}", cluster.members[1].client_url), &good);
    (1..3).for_each(|member| cluster.kill(member));
    cluster.spawn(0);
    cluster.status(0).await;

    let error = fails(&["snapshot", "save", text(&good), "--endpoints", &stale]);
    assert!(error.contains("--consistency s"), "{error}");
    assert!(!run_job(dir.path(), &stale).status.success());
    assert_eq!(count_files(dir.path()), 1);
    assert_eq!(status(&good)["revision"], revision);

    let file = cluster.dir().join("stale.db");
    let args = ["snapshot", "save", text(&file), "--endpoints", &stale];
    succeeds(&[&args[..], &["--consistency", "s"]].concat());
    assert!(status(&file)["revision"].as_i64().unwrap() < revision);
    let etcdctl = cluster.dir().join("etcdctl");
    std::os::unix::fs::symlink(BINARY, &etcdctl).unwrap();
    assert!(
        Command::new(etcdctl)
            .args(args)
            .output()
            .unwrap()
            .status
            .success()
    );
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn nightly_job_deletes_only_backups_that_are_not_newer_than_its_own() {
    let mut cluster = Cluster::start(1).await;
    let endpoint = cluster.members[0].client_url.clone();
    let dir = memory_dir();
    // This name stands for a backup from before the clock was set back.
    let old = dir.path().join("pontoon-29990101T000000Z.db");
    cluster.client(0).put("k", "v").await.unwrap();
    save(&endpoint, &old);
    let output = run_job(dir.path(), &endpoint);
    assert!(output.status.success(), "{output:?}");
    assert!(!old.exists() && count_files(dir.path()) == 1);

    save(&endpoint, &old);
    cluster.kill(0);
    cluster.wipe(0);
    cluster.restart(0).await;
    let output = run_job(dir.path(), &endpoint);
    assert!(!output.status.success() && old.exists(), "{output:?}");
}
