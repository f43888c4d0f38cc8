//! etcd's own tools read and restore Pontoon's backups.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::{all, compare, fill, leases, pontoon_as_etcd, restored, save, save_under_load, status, text};
use crate::support::cluster::Cluster;
use crate::support::etcd::Etcd;
use crate::support::memory::memory_dir;

/// Returns the restore tool and the server of each installed etcd release.
fn etcd_tools() -> Vec<(PathBuf, PathBuf)> {
    let with_tool = |etcd: PathBuf| {
        // Older releases restore with etcdctl, newer ones with etcdutl.
        let tools = ["etcdutl", "etcdctl"].map(|name| etcd.with_file_name(name));
        Some((tools.into_iter().find(|tool| tool.is_file())?, etcd))
    };
    let found = Vec::from_iter(Etcd::binaries_by_version().into_values().filter_map(with_tool));
    assert!(
        !found.is_empty(),
        "this test needs etcdutl or etcdctl in the same directory as etcd"
    );
    found
}

fn run_tool(tool: &Path, args: &[&str]) -> String {
    let mut command = Command::new(tool);
    let output = command.args(args).env("ETCDCTL_API", "3").output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{} {args:?}: {errors}", tool.display());
    String::from_utf8(output.stdout).unwrap()
}

/// Restores a backup with etcd's own tool and starts etcd on the result.
async fn restored_by(tool: &Path, etcd: &PathBuf, file: &Path) -> Etcd {
    let dir = memory_dir();
    let data = dir.path().join("data");
    run_tool(
        tool,
        &["snapshot", "restore", text(file), "--data-dir", text(&data)],
    );
    Etcd::start_in(etcd, dir).await
}

#[test(multi_thread)]
#[ignore = "needs etcd"]
async fn backup_under_load_restores_into_etcd_unchanged() {
    let cluster = Cluster::start(3).await;
    let file = cluster.dir().join("backup");
    let (follower, compacted) = save_under_load(&cluster, &file).await;
    let endpoint = &cluster.members[follower].client_url;
    let mut own = cluster.client(follower);
    let status = status(&file);
    let revision = status["revision"].as_i64().unwrap();
    for (tool, etcd) in etcd_tools() {
        println!("{}", tool.display());
        let theirs = run_tool(&tool, &["snapshot", "status", text(&file), "-w", "json"]);
        let theirs: serde_json::Value = serde_json::from_str(&theirs).unwrap();
        for field in ["hash", "revision", "totalKey", "totalSize"] {
            assert_eq!(theirs[field], status[field], "{field}");
        }
        let etcd = restored_by(&tool, &etcd, &file).await;
        let mut theirs = etcd.client();
        assert_eq!(all(&mut theirs, 0).await.unwrap().1, revision);
        compare(&mut own, &mut theirs, compacted, revision).await;
        assert!(all(&mut theirs, compacted - 1).await.is_err());
        assert_eq!(leases(&etcd.endpoint).await, leases(endpoint).await);
        // New writes continue from the restored revision.
        let next = theirs.put("after", "restore").await.unwrap();
        assert_eq!(next, revision + 1);
    }
}

#[test(multi_thread)]
#[ignore = "needs etcd"]
async fn bumped_revision_survives_a_restore_into_etcd() {
    let dir = memory_dir();
    let file = dir.path().join("backup");
    let source = pontoon_as_etcd().await;
    fill(&source.endpoint).await;
    save(&source.endpoint, &file);
    let (pairs, revision) = all(&mut source.client(), 0).await.unwrap();
    let cluster = restored(1, &file, &["--bump-revision", "1000000", "--mark-compacted"]).await;
    let bumped = dir.path().join("bumped");
    save(&cluster.members[0].client_url, &bumped);
    for (tool, etcd) in etcd_tools() {
        let etcd = restored_by(&tool, &etcd, &bumped).await;
        let found = all(&mut etcd.client(), 0).await.unwrap();
        assert_eq!(found, (pairs.clone(), revision + 1_000_000));
    }
}
