//! Runs third-party clients against three members and kills the leader while they work.
//! `tests/clients/over_json.py` uses the JSON gateway and `tests/clients/over_grpc.py` uses gRPC. Two more
//! programs use Rust's `etcd-client` and Go's `clientv3`.
//!
//! The Python and Rust libraries are installed from their package registries into `target/clients`.
//! `etcd-client` needs protoc and its include files. `clientv3` comes from Debian's `golang-etcd-server-dev`.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::sync::Mutex;

use crate::support::cluster::Cluster;
use crate::support::programs::require;

/// The Python packages that the scripts use.
const LIBRARIES: [&str; 2] = ["etcd3gw==2.7.0", "aetcd==1.0.0"];
/// Overall timeout for a client program.
const LIMIT: Duration = Duration::from_secs(180);

/// Runs a build or installation step, which must succeed.
fn prepare(command: &mut Command) {
    let output = command.stdin(Stdio::null()).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?}: {stderr}");
}

/// Builds the program in `tests/clients/rust`.
fn rust_client() -> Command {
    let (source, target) = directories("rust");
    let mut build = Command::new(require("cargo"));
    build
        .args(["build", "--locked", "--quiet"])
        .current_dir(source)
        .env("PROTOC", require("protoc"))
        .env("CARGO_TARGET_DIR", &target);
    prepare(&mut build);
    Command::new(target.join("debug/over-rust"))
}

/// Returns the source directory and the build directory for a language.
fn directories(language: &str) -> (PathBuf, PathBuf) {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    (
        root.join("tests/clients").join(language),
        root.join("target/clients").join(language),
    )
}

/// Builds the program in `tests/clients/go`.
fn go_client() -> Command {
    const LIBRARIES: &str = "/usr/share/gocode";
    assert!(
        Path::new(LIBRARIES).join("src/go.etcd.io/etcd/clientv3").exists(),
        "this test needs Debian's golang-etcd-server-dev"
    );
    let (source, target) = directories("go");
    let mut build = Command::new(require("go"));
    build
        .args(["build", "-o"])
        .args([target.join("over-go"), source.join("main.go")]);
    build
        .envs([("GO111MODULE", "off"), ("GOPATH", LIBRARIES)])
        .env("GOCACHE", target.join("cache"));
    prepare(&mut build);
    Command::new(target.join("over-go"))
}

/// Returns a Python interpreter that has the client libraries installed.
pub async fn python() -> PathBuf {
    // The first test to get here creates the virtual environment.
    static SETUP: Mutex<()> = Mutex::const_new(());
    let _guard = SETUP.lock().await;
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/clients");
    let python = dir.join("bin/python");
    let import = Command::new(&python)
        .args(["-c", "import etcd3gw, aetcd"])
        .output();
    if !import.is_ok_and(|output| output.status.success()) {
        prepare(Command::new(require("python3")).args(["-m", "venv"]).arg(&dir));
        prepare(
            Command::new(&python)
                .args(["-m", "pip", "install", "-q", "--no-input", "--timeout", "20"])
                .args(LIBRARIES),
        );
    }
    python
}

async fn run_python(script: &str) {
    let python = python().await;
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/clients")
        .join(script);
    let mut command = Command::new(python);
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs python3 and pip"]
async fn etcd3gw_survives_a_leader_kill_over_the_gateway() {
    run_python("over_json.py").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs python3 and pip"]
async fn aetcd_survives_a_leader_kill_over_grpc() {
    run_python("over_grpc.py").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs cargo and protoc"]
async fn etcd_client_survives_a_leader_kill() {
    run("etcd-client", tokio::task::block_in_place(rust_client)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs go and golang-etcd-server-dev"]
async fn clientv3_survives_a_leader_kill() {
    run("clientv3", tokio::task::block_in_place(go_client)).await;
}
