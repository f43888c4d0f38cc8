//! Sockets and log files follow the inherited umask, and the data is private.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::files::{all_files_below, files_below};
use crate::support::memory::memory_dir;
use crate::support::process::{Process, wait_for};

fn mode(path: &Path) -> String {
    format!(
        "{:o}",
        std::fs::metadata(path).unwrap().permissions().mode() & 0o777
    )
}

fn spawn_with_umask_007(cluster: &Cluster) -> Process {
    let member = cluster.command(0);
    let mut command = Command::new("sh");
    command
        .args(["-c", r#"umask 007 && exec "$@""#, "sh"])
        .current_dir(cluster.dir());
    command.arg(member.get_program()).args(member.get_args());
    Process::spawn(command, memory_dir())
}

#[test]
#[ignore = "gate"]
async fn sockets_and_logs_follow_the_umask_and_data_does_not() {
    let mut cluster = Cluster::prepare(1, &[]).await;
    let dir = cluster.dir().to_path_buf();
    let clients = format!(
        "{},unix://{}/client",
        cluster.members[0].client_url,
        dir.display()
    );
    let peers = format!(
        "{},unix://{}/peer",
        cluster.members[0].listen_peer_url,
        dir.display()
    );
    cluster.set_flags(&[
        &format!("--listen-client-urls={clients}"),
        &format!("--listen-peer-urls={peers}"),
        &format!("--listen-metrics-urls=unix://{}/metrics", dir.display()),
        "--log-outputs=new/first.log,full.log",
        "--enable-log-rotation",
        r#"--log-rotation-config-json={"maxsize":1,"compress":true}"#,
    ]);
    std::fs::write(dir.join("full.log"), vec![b'\n'; 1 << 20]).unwrap();
    let _process = spawn_with_umask_007(&cluster);
    cluster.await_serving(0).await;

    let compressed = wait_for(PATIENCE, "a rotation", || async { files_below(&dir, "gz").pop() }).await;
    assert_eq!(mode(&compressed), "660");
    for (name, expected) in [
        ("client", "770"),
        ("metrics", "770"),
        ("peer", "700"),
        ("new", "770"),
        ("new/first.log", "660"),
        ("full.log", "660"),
    ] {
        assert_eq!(mode(&dir.join(name)), expected, "{name}");
    }
    let data_dir = cluster.members[0].data_dir();
    assert_eq!(mode(&data_dir), "700");
    for file in all_files_below(&data_dir) {
        // The member may have removed a temporary file.
        let shared = std::fs::metadata(&file).map_or(0, |file| file.permissions().mode() & 0o077);
        assert_eq!(shared, 0, "{file:?}");
    }
}

#[test]
#[ignore = "gate"]
async fn data_directory_that_contains_the_log_is_private() {
    let mut cluster = Cluster::prepare(1, &[]).await;
    let data_dir = cluster.members[0].data_dir();
    cluster.set_flags(&[&format!("--log-outputs={}/member.log", data_dir.display())]);
    let _process = spawn_with_umask_007(&cluster);
    cluster.await_serving(0).await;
    assert_eq!(mode(&data_dir), "700");
}
