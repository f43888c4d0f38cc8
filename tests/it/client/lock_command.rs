//! `pontoon lock` holds the lock for as long as any process of its job runs.
#![cfg(target_os = "linux")]

use std::path::Path;
use std::process::{Child, Command, Stdio};

use pontoon::client::Client;
use tokio::io::AsyncWriteExt;

use super::expect;
use crate::support::cluster::{BINARY, Cluster, PATIENCE};
use crate::support::process::{await_exit, kill_and_reap, signal, spawn_logged, wait_for};
use crate::support::programs::require;

/// Sets its argument as the handler of SIGTERM, and runs until the file `pid` is removed.
const WORKER: &str = r#"trap "$1" TERM; echo $$ > pid; while [ -e pid ]; do sleep 0.05; done"#;

/// A `pontoon lock` whose script starts the worker.
struct Holder {
    process: Child,
    worker: u32,
}

impl Holder {
    async fn start(cluster: &Cluster, script: &str) -> Holder {
        let dir = cluster.dir();
        let _ = std::fs::remove_file(dir.join("pid"));
        std::fs::write(dir.join("worker"), WORKER).unwrap();
        let mut command = Command::new(BINARY);
        command.args(["--endpoints", &cluster.members[0].client_url]);
        command.args(["lock", "job", "--ttl", "60", "--", "sh", "-c", script]);
        let process = spawn_logged(command.current_dir(dir), &dir.join("log"));
        let worker = wait_for(PATIENCE, "the worker", || async {
            std::fs::read_to_string(dir.join("pid")).ok()?.trim().parse().ok()
        });
        Holder {
            process,
            worker: worker.await,
        }
    }

    fn is_working(&self) -> bool {
        Path::new(&format!("/proc/{}", self.worker)).exists()
    }

    async fn exit_code(&mut self) -> Option<i32> {
        expect("the holder to exit", await_exit(&mut self.process))
            .await
            .code()
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        kill_and_reap(&mut self.process);
    }
}

async fn start() -> (Cluster, Client) {
    let cluster = Cluster::start(1).await;
    let client = cluster.members[0].client_url.parse().unwrap();
    (cluster, client)
}

#[test]
#[ignore = "gate"]
async fn terminated_lock_waits_for_the_cleanup_of_its_whole_job() {
    let (cluster, client) = start().await;
    let worker = "sh worker 'sleep 0.1 && touch clean; exit'";
    for script in [
        format!("{worker}; echo done"),
        format!("(setsid {worker} &); sleep 60"),
    ] {
        let holder = Holder::start(&cluster, &script).await;
        signal(&holder.process, "TERM");
        let _next = expect("the lock", client.mutex("job").lock()).await.unwrap();
        assert!(!holder.is_working(), "{script}");
        std::fs::remove_file(cluster.dir().join("clean")).unwrap();
    }
}

#[test]
#[ignore = "gate"]
async fn job_that_ignores_sigterm_is_killed_by_a_lost_lock_or_a_second_signal() {
    let (cluster, client) = start().await;
    let mut holder = Holder::start(&cluster, "sh worker ''; echo done").await;
    client.delete_prefix("job/").await.unwrap();
    assert_eq!(holder.exit_code().await, Some(1));
    assert!(!holder.is_working());

    let mut holder = Holder::start(&cluster, "sh worker ''; echo done").await;
    signal(&holder.process, "TERM");
    signal(&holder.process, "INT");
    holder.exit_code().await;
    assert!(!holder.is_working());
}

#[test]
#[ignore = "gate"]
async fn background_process_holds_the_lock_but_a_daemon_does_not() {
    let (cluster, client) = start().await;
    let mut holder = Holder::start(&cluster, "sh worker exit & exit 7").await;
    assert!(client.mutex("job").try_lock().await.unwrap().is_none());
    std::fs::remove_file(cluster.dir().join("pid")).unwrap();
    assert_eq!(holder.exit_code().await, Some(7));

    let mut holder = Holder::start(&cluster, "setsid sh worker exit &").await;
    assert_eq!(holder.exit_code().await, Some(0));
    assert!(holder.is_working());
}

#[test]
#[ignore = "needs script"]
async fn locked_command_reads_from_its_terminal() {
    let (cluster, client) = start().await;
    let url = &client.endpoints()[0];
    let line = format!("'{BINARY}' --endpoints {url} lock job -- sh -c 'read code < /dev/tty; exit $code'");
    let mut command = tokio::process::Command::new(require("script"));
    command.args(["-qec", &line]).current_dir(cluster.dir());
    command.stdin(Stdio::piped()).stdout(Stdio::null());
    let mut terminal = command.kill_on_drop(true).spawn().unwrap();
    let mut keyboard = terminal.stdin.take().unwrap();
    keyboard.write_all(b"42\n").await.unwrap();
    assert_eq!(
        expect("the command", terminal.wait()).await.unwrap().code(),
        Some(42)
    );
}
