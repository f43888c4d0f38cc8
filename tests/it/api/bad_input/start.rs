//! A misconfigured member refuses to start and reports why. A member of another cluster does no harm.

use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use super::{SENTINEL, assert_healthy, put, put_sentinel};
use crate::support::cluster::{BINARY, Cluster, PATIENCE};
use crate::support::memory::memory_dir;
use crate::support::process::{free_port, kill_and_reap, remove_settings, spawn_logged, tail, wait_for};
use crate::support::rpc::{Client, Request};

/// A standalone member, for tests of invalid configurations.
pub struct Standalone<'a> {
    name: &'a str,
    data_dir: &'a Path,
    client_port: u16,
    peer_port: u16,
    initial_cluster: String,
    token: &'a str,
}

impl<'a> Standalone<'a> {
    pub fn new(name: &'a str, data_dir: &'a Path) -> Standalone<'a> {
        let peer_port = free_port();
        Standalone {
            name,
            data_dir,
            client_port: free_port(),
            peer_port,
            initial_cluster: format!("{name}=http://127.0.0.1:{peer_port}"),
            token: "alone",
        }
    }

    pub fn client_url(&self) -> String {
        format!("http://127.0.0.1:{}", self.client_port)
    }

    pub fn command(&self) -> Command {
        let client = self.client_url();
        let peer = format!("http://127.0.0.1:{}", self.peer_port);
        let mut command = Command::new(BINARY);
        command
            .args(["serve", "--name", self.name, "--data-dir"])
            .arg(self.data_dir);
        command.args([
            "--listen-client-urls",
            &client,
            "--advertise-client-urls",
            &client,
        ]);
        command.args([
            "--listen-peer-urls",
            &peer,
            "--initial-advertise-peer-urls",
            &peer,
        ]);
        command.args([
            "--initial-cluster",
            &self.initial_cluster,
            "--initial-cluster-token",
            self.token,
            "--founding-wait",
            "0",
        ]);
        command
    }

    /// Runs the member until it exits, which must be soon. Returns its exit status and output.
    async fn run_to_exit(&self) -> (ExitStatus, String) {
        let mut command = self.command();
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let output = tokio::process::Command::from(command).kill_on_drop(true).output();
        let output = tokio::time::timeout(PATIENCE, output)
            .await
            .expect("startup did not fail in time")
            .unwrap();
        let text = [output.stdout, output.stderr].concat();
        (output.status, String::from_utf8_lossy(&text).into_owned())
    }

    /// Asserts that startup fails without a panic and that the output contains all of `words`.
    async fn assert_startup_fails(&self, words: &[&str]) {
        let (status, text) = self.run_to_exit().await;
        assert!(!status.success(), "startup should have failed: {text}");
        assert!(!text.contains("panicked"), "{text}");
        for word in words {
            assert!(text.contains(word), "{word:?} is not in: {text}");
        }
    }
}

#[test(multi_thread)]
async fn data_directory_in_use_fails_startup() {
    let mut cluster = Cluster::start(1).await;
    put_sentinel(&cluster).await;
    let data_dir = cluster.members[0].data_dir();
    Standalone::new("n1", &data_dir)
        .assert_startup_fails(&["in use by another process"])
        .await;
    cluster.kill(0);
    cluster.restart(0).await;
    assert_healthy(&mut cluster).await;
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn newer_or_corrupt_directory_format_fails_startup() {
    let mut cluster = Cluster::start(1).await;
    put_sentinel(&cluster).await;
    cluster.kill(0);
    let data_dir = cluster.members[0].data_dir();
    let file = data_dir.join("member/pontoon/member.toml");
    let text = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, "format = 999").unwrap();
    Standalone::new("n1", &data_dir)
        .assert_startup_fails(&["format 999", "newer version"])
        .await;
    std::fs::remove_file(file.with_extension("copy")).unwrap();
    std::fs::write(&file, "not toml at all [").unwrap();
    Standalone::new("n1", &data_dir)
        .assert_startup_fails(&["member.toml is damaged"])
        .await;
    std::fs::write(&file, text).unwrap();
    cluster.restart(0).await;
    assert_healthy(&mut cluster).await;
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn port_in_use_fails_startup() {
    let dir = memory_dir();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port();
    let data_dir = dir.path().join("data");
    let member = Standalone {
        client_port: port,
        ..Standalone::new("n1", &data_dir)
    };
    member
        .assert_startup_fails(&["--listen-client-urls", &format!("127.0.0.1:{port}"), "in use"])
        .await;
    let member = Standalone {
        peer_port: port,
        ..Standalone::new("n1", &data_dir)
    };
    member
        .assert_startup_fails(&["--listen-peer-urls", &format!("127.0.0.1:{port}"), "in use"])
        .await;
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn unwritable_data_directory_fails_startup() {
    let dir = memory_dir();
    let file = dir.path().join("a file");
    std::fs::write(&file, "").unwrap();
    let data_dir = file.join("data");
    Standalone::new("n1", &data_dir)
        .assert_startup_fails(&["--data-dir", &data_dir.display().to_string()])
        .await;
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn peer_with_another_cluster_token_is_rejected() {
    let mut cluster = Cluster::start(1).await;
    put_sentinel(&cluster).await;
    let before = cluster.member_list(0).await.unwrap().members;
    // This member lists ours in its initial cluster, but has a different cluster token.
    let dir = memory_dir();
    let log = dir.path().join("log");
    let data_dir = dir.path().join("data");
    let foreign = Standalone::new("n2", &data_dir);
    let initial_cluster = format!("{},n1={}", foreign.initial_cluster, cluster.members[0].peer_url);
    let foreign = Standalone {
        initial_cluster,
        token: "another cluster",
        ..foreign
    };
    let mut process = spawn_logged(&mut foreign.command(), &log);
    let what = "the foreign member to log that it has no cluster";
    wait_for(PATIENCE, what, || async {
        tail(&log).contains("not yet in a cluster").then_some(())
    })
    .await;
    let mut client = Client::new(&foreign.client_url());
    let alone = client
        .call_within(Duration::from_secs(2), Request::Put(put("from a stranger")))
        .await;
    assert!(
        alone.is_err(),
        "the foreign member serves without a quorum: {alone:?}"
    );
    kill_and_reap(&mut process);
    assert!(!tail(&log).contains("panicked"), "{}", tail(&log));
    assert_eq!(cluster.member_list(0).await.unwrap().members, before);
    assert_healthy(&mut cluster).await;
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn member_with_foreign_data_directory_does_not_mix_clusters() {
    let mut cluster = Cluster::start(3).await;
    put_sentinel(&cluster).await;
    let victim = cluster.follower().await;
    let name = cluster.members[victim].name.clone();
    // Run a standalone member with the same name, to get a data directory of another cluster.
    let other = cluster.dir().join("other");
    let standalone = Standalone::new(&name, &other);
    let mut process = spawn_logged(&mut standalone.command(), &cluster.dir().join("other log"));
    let client = Client::new(&standalone.client_url());
    wait_for(PATIENCE, "the other cluster to serve", || {
        let mut client = client.clone();
        async move { client.put("kept", "elsewhere").await.ok() }
    })
    .await;
    kill_and_reap(&mut process);
    cluster.kill(victim);
    cluster.wipe(victim);
    std::fs::rename(&other, cluster.members[victim].data_dir()).unwrap();
    cluster.spawn(victim);
    // The other two continue without it.
    cluster
        .await_logged(victim, "refusing clients because of another cluster")
        .await;
    let healthy = (victim + 1) % 3;
    let found = cluster.client(healthy).get(SENTINEL.0).await.unwrap();
    assert_eq!(found.as_deref(), Some(SENTINEL.1));
    cluster.client(healthy).put("writes", "still work").await.unwrap();
    let refusal = cluster.client(victim).get(SENTINEL.0).await.unwrap_err();
    assert!(refusal.message().contains("another cluster"), "{refusal}");
    let log = cluster.members[victim].log();
    assert!(!log.contains("panicked"), "{log}");
}

/// Each case: description, flags, and the words expected in the first line of the error.
const WRONG_FLAGS: [(&str, &[&str], &[&str]); 11] = [
    (
        "a URL without a scheme",
        &["--listen-client-urls", "127.0.0.1:1"],
        &["--listen-client-urls", "127.0.0.1:1"],
    ),
    (
        "a URL without a port",
        &["--listen-peer-urls", "http://127.0.0.1"],
        &["--listen-peer-urls", "host:port"],
    ),
    (
        "an initial cluster without this member",
        &["--initial-cluster", "other=http://127.0.0.1:1"],
        &["--initial-cluster", "n1"],
    ),
    (
        "a name with an escape sequence",
        &["--name", "a\u{1b}[31m"],
        &["--name"],
    ),
    (
        "too short a timeout",
        &["--election-timeout", "10ms"],
        &["--election-timeout"],
    ),
    (
        "an invalid duration",
        &["--heartbeat-interval", "often"],
        &["--heartbeat-interval", "often"],
    ),
    (
        "no certificate file",
        &[
            "--listen-client-urls",
            "https://127.0.0.1:0",
            "--cert-file",
            "/none.pem",
            "--key-file",
            "/none.key",
        ],
        &["/none.pem"],
    ),
    (
        "a certificate without its key",
        &[
            "--listen-client-urls",
            "https://127.0.0.1:0",
            "--cert-file",
            "/none.pem",
        ],
        &["--key-file"],
    ),
    (
        "an unknown kind of token",
        &["--auth-token", "magic"],
        &["--auth-token", "magic"],
    ),
    (
        "an unknown feature gate",
        &["--feature-gates", "Magic=true"],
        &["--feature-gates", "Magic"],
    ),
    (
        "a settings file that is missing",
        &["--config-file", "/none.yml"],
        &["--config-file", "/none.yml"],
    ),
];

#[test(multi_thread)]
async fn startup_error_names_the_invalid_flag_in_its_first_line() {
    let dir = memory_dir();
    for (what, flags, words) in WRONG_FLAGS {
        let data_dir = dir.path().join("data");
        let mut command = Standalone::new("n1", &data_dir).command();
        remove_settings(&mut command);
        let output = command.args(flags).stdin(Stdio::null()).output();
        let output = tokio::task::block_in_place(|| output.unwrap());
        assert!(!output.status.success(), "{what}");
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        let first = text.lines().next().unwrap_or_default();
        for word in words {
            assert!(
                first.contains(word),
                "{what}: {word:?} is not in the first line of: {text}"
            );
        }
    }
}
