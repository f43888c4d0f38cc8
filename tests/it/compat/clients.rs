//! Runs third-party clients against three members and kills the leader while they work.
//! `tests/clients/over_json.py` uses the JSON gateway and `tests/clients/over_grpc.py` uses gRPC. Two more
//! programs use Rust's `etcd-client` and Go's `clientv3`.
//!
//! `scripts/test-programs.sh` builds the programs and installs the Python libraries beforehand, because a
//! compiler would disturb the tests that depend on timing.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

use crate::support::cluster::Cluster;

/// Overall timeout for a client program.
const LIMIT: Duration = Duration::from_secs(180);

pub fn program(name: &str) -> PathBuf {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("target/programs")
        .join(name);
    assert!(
        path.exists(),
        "this test needs {}: build it with `scripts/test-programs.sh clients`",
        path.display()
    );
    path
}

/// Returns a Python interpreter that has the client libraries installed.
pub fn python() -> PathBuf {
    program("python/bin/python")
}

async fn run_python(script: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/clients")
        .join(script);
    let mut command = Command::new(python());
    command.arg(path);
    run(script, command).await;
}

/// Runs a client program to completion, and kills the member that it names.
async fn run(script: &str, command: Command) {
    let mut cluster = Cluster::start(3).await;
    let urls: Vec<&str> = cluster
        .members
        .iter()
        .map(|member| member.client_url.as_str())
        .collect();
    let mut child = tokio::process::Command::from(command)
        .arg(urls.join(","))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let mut input = child.stdin.take().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut output = Vec::new();
    let session = async {
        while let Some(line) = lines.next_line().await.unwrap() {
            if let Some(member) = line.strip_prefix("kill ") {
                cluster.kill(member.parse().unwrap());
                input.write_all(b"killed\n").await.unwrap();
            }
            output.push(line);
        }
        child.wait().await.unwrap()
    };
    let status = tokio::time::timeout(LIMIT, session).await;
    let status = status.unwrap_or_else(|_| panic!("{script} timed out"));
    assert!(status.success(), "{script}: {status}; output: {output:?}");
    assert_eq!(
        output.last().map(String::as_str),
        Some("done"),
        "{script} printed {output:?}"
    );
    assert!(output.iter().any(|line| line.starts_with("kill ")), "{output:?}");
}

#[test(multi_thread)]
#[ignore = "needs the client programs"]
async fn etcd3gw_survives_a_leader_kill_over_the_gateway() {
    run_python("over_json.py").await;
}

#[test(multi_thread)]
#[ignore = "needs the client programs"]
async fn aetcd_survives_a_leader_kill_over_grpc() {
    run_python("over_grpc.py").await;
}

#[test(multi_thread)]
#[ignore = "needs the client programs"]
async fn etcd_client_survives_a_leader_kill() {
    run("etcd-client", Command::new(program("over-rust"))).await;
}

#[test(multi_thread)]
#[ignore = "needs the client programs"]
async fn clientv3_survives_a_leader_kill() {
    run("clientv3", Command::new(program("over-go"))).await;
}
