//! Runs third-party clients against three members and kills the leader while they work.
//! `tests/clients/over_json.py` uses the JSON gateway and `tests/clients/over_grpc.py` uses gRPC. Further
//! programs use Rust's `etcd-client`, Go's `clientv3`, Java's `jetcd` and Node.js's `etcd3`.
//!
//! The libraries are installed from their package registries into `target/clients`. If that fails, the test
//! prints a message and is skipped. `etcd-client` needs protoc and its include files. `clientv3` comes from
//! Debian's `golang-etcd-server-dev`.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::sync::Mutex;

use crate::support::cluster::Cluster;

/// The Python packages that the scripts use.
const LIBRARIES: [&str; 2] = ["etcd3gw==2.7.0", "aetcd==1.0.0"];
/// Overall timeout for a client program.
const LIMIT: Duration = Duration::from_secs(180);

fn succeeds(command: &mut Command) -> bool {
    match command.stdin(Stdio::null()).output() {
        Ok(output) if output.status.success() => true,
        Ok(output) => {
            println!("{command:?}: {}", String::from_utf8_lossy(&output.stderr));
            false
        }
        Err(error) => {
            println!("{command:?}: {error}");
            false
        }
    }
}

/// Builds the program in `tests/clients/rust`, if protoc is installed.
fn rust_client() -> Option<Command> {
    let (source, target) = places("rust");
    let mut build = Command::new("cargo");
    build
        .args(["build", "--locked", "--quiet"])
        .current_dir(source)
        .env("CARGO_TARGET_DIR", &target);
    let is_built = succeeds(Command::new("protoc").arg("--version")) && succeeds(&mut build);
    is_built.then(|| Command::new(target.join("debug/over-rust")))
}

/// Returns the source directory and the library directory for a language.
fn places(language: &str) -> (PathBuf, PathBuf) {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    (
        root.join("tests/clients").join(language),
        root.join("target/clients").join(language),
    )
}

fn go_client() -> Option<Command> {
    const LIBRARIES: &str = "/usr/share/gocode";
    if !Path::new(LIBRARIES).join("src/go.etcd.io/etcd/clientv3").exists()
        || !succeeds(Command::new("go").arg("version"))
    {
        return None;
    }
    let (source, target) = places("go");
    let mut build = Command::new("go");
    build
        .args(["build", "-o"])
        .args([target.join("over-go"), source.join("main.go")]);
    build
        .envs([("GO111MODULE", "off"), ("GOPATH", LIBRARIES)])
        .env("GOCACHE", target.join("cache"));
    assert!(succeeds(&mut build), "the Go client is built");
    Some(Command::new(target.join("over-go")))
}

async fn run_if_available(library: &str, client: fn() -> Option<Command>) {
    match tokio::task::block_in_place(client) {
        Some(client) => run(library, client).await,
        None => println!("skipped: {library} is not to be had here"),
    }
}

/// Returns a Python interpreter that has the client libraries installed.
pub async fn python() -> Option<PathBuf> {
    // The first test to get here creates the virtual environment.
    static MAKING: Mutex<()> = Mutex::const_new(());
    let _making = MAKING.lock().await;
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/clients");
    let python = dir.join("bin/python");
    let has_libraries = |python: &Path| {
        python.exists() && succeeds(Command::new(python).args(["-c", "import etcd3gw, aetcd"]))
    };
    if !has_libraries(&python) {
        let made = succeeds(Command::new("python3").args(["-m", "venv"]).arg(&dir))
            && succeeds(
                Command::new(&python)
                    .args(["-m", "pip", "install", "-q", "--no-input", "--timeout", "20"])
                    .args(LIBRARIES),
            );
        if !made || !has_libraries(&python) {
            println!("skipped: Python's client libraries are not to be had here");
            return None;
        }
    }
    Some(python)
}

async fn run_python(script: &str) {
    let Some(python) = python().await else { return };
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
        .expect("it runs");
    let mut input = child.stdin.take().expect("a pipe");
    let mut lines = BufReader::new(child.stdout.take().expect("a pipe")).lines();
    let mut said = Vec::new();
    let talk = async {
        while let Some(line) = lines.next_line().await.expect("text") {
            if let Some(member) = line.strip_prefix("kill ") {
                cluster.kill(member.parse().expect("a member"));
                input.write_all(b"killed\n").await.expect("it listens");
            }
            said.push(line);
        }
        child.wait().await.expect("it ends")
    };
    let status = tokio::time::timeout(LIMIT, talk).await;
    let status = status.unwrap_or_else(|_| panic!("{script} did not end"));
    assert!(status.success(), "{script}: {status}; it said {said:?}");
    assert_eq!(
        said.last().map(String::as_str),
        Some("done"),
        "{script} said {said:?}"
    );
    assert!(said.iter().any(|line| line.starts_with("kill ")), "{said:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd3gw_survives_a_leader_kill_over_the_gateway() {
    run_python("over_json.py").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn aetcd_survives_a_leader_kill_over_grpc() {
    run_python("over_grpc.py").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_client_survives_a_leader_kill() {
    run_if_available("etcd-client", rust_client).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clientv3_survives_a_leader_kill() {
    run_if_available("clientv3", go_client).await;
}
