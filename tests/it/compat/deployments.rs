//! Usage carried over from etcd: systemd units, manifests, documented restore procedures and sloppy endpoint
//! lists.

use std::os::unix::fs::symlink;
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::process::{Child, Command, Output};

use base64::prelude::{BASE64_STANDARD, Engine};
use pontoon::pb::etcdserverpb::RangeRequest;
use pontoon::pb::etcdserverpb::kv_client::KvClient;
use tempfile::TempDir;
use tokio::sync::SemaphorePermit;
use tonic::codec::CompressionEncoding;
use tonic::transport::Endpoint;

use crate::support::cluster::{BINARY, PATIENCE, machine};
use crate::support::http::post;
use crate::support::memory::memory_dir;
use crate::support::process::{await_exit, free_port, kill_and_reap, signal, spawn_logged, tail, wait_for};
use crate::support::rpc::Client;

/// A directory with `etcd` and `etcdctl` symlinks to Pontoon, and member ports that stay fixed across
/// restarts.
struct Machine {
    dir: TempDir,
    /// Client and peer port of each member.
    ports: Vec<(u16, u16)>,
    running: Vec<Child>,
    _machine: SemaphorePermit<'static>,
}

impl Machine {
    async fn new(members: usize) -> Machine {
        let machine = machine().await;
        let dir = memory_dir();
        for name in ["etcd", "etcdctl"] {
            symlink(BINARY, dir.path().join(name)).unwrap();
        }
        Machine {
            dir,
            ports: (0..members).map(|_| (free_port(), free_port())).collect(),
            running: Vec::new(),
            _machine: machine,
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn client_url(&self, member: usize) -> String {
        format!("http://127.0.0.1:{}", self.ports[member].0)
    }

    fn peer_url(&self, member: usize) -> String {
        format!("http://127.0.0.1:{}", self.ports[member].1)
    }

    /// Returns an `etcd` command with a member's URLs, written as in a manifest: no subcommand, and one flag
    /// with a single dash.
    fn etcd(&self, member: usize, flags: &[&str]) -> Command {
        let mut command = Command::new(self.path("etcd"));
        command
            .arg(format!("-listen-client-urls={}", self.client_url(member)))
            .args(["--advertise-client-urls", &self.client_url(member)])
            .args(["--listen-peer-urls", &self.peer_url(member)])
            .args(["--initial-advertise-peer-urls", &self.peer_url(member)])
            .args(flags)
            .current_dir(self.dir.path());
        command
    }

    fn log(&self) -> PathBuf {
        self.path("log")
    }

    fn start(&mut self, command: &mut Command) {
        self.running.push(spawn_logged(command, &self.log()));
    }

    async fn stop(&mut self) {
        for mut child in self.running.drain(..) {
            signal(&child, "TERM");
            let ended = tokio::time::timeout(PATIENCE, await_exit(&mut child)).await;
            kill_and_reap(&mut child);
            ended.expect("the member did not exit after SIGTERM");
        }
    }

    /// Waits until a member serves `k`.
    async fn value(&self, member: usize) -> String {
        let client = Client::new(&self.client_url(member));
        wait_for(PATIENCE, "the key", || {
            let mut client = client.clone();
            async move { client.get("k").await.ok().flatten() }
        })
        .await
    }

    async fn put(&self, value: &str) {
        let client = Client::new(&self.client_url(0));
        wait_for(PATIENCE, "a put", || {
            let mut client = client.clone();
            async move { client.put("k", value).await.ok() }
        })
        .await;
    }

    fn etcdctl(&self, args: &[&str]) -> Output {
        let mut command = Command::new(self.path("etcdctl"));
        command.args(args).current_dir(self.dir.path());
        tokio::task::block_in_place(|| command.output()).unwrap()
    }

    fn stdout(&self, args: &[&str]) -> String {
        let output = self.etcdctl(args);
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{args:?}: {errors}");
        String::from_utf8_lossy(&output.stdout).trim().to_string()
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.running.iter_mut().for_each(kill_and_reap);
        if std::thread::panicking() {
            eprintln!("{}", tail(&self.log()));
        }
    }
}

/// Debian's and Kubespray's units have `Type=notify`.
#[test(multi_thread)]
#[ignore = "gate"]
async fn systemd_is_notified_of_readiness_and_shutdown() {
    let mut machine = Machine::new(1).await;
    let socket = machine.path("notify");
    let systemd = UnixDatagram::bind(&socket).unwrap();
    systemd.set_read_timeout(Some(PATIENCE)).unwrap();
    let await_message = |word: &str| {
        let mut all = String::new();
        while !all.contains(word) {
            let mut message = [0; 4096];
            let length = systemd
                .recv(&mut message)
                .unwrap_or_else(|error| panic!("{word}: {error}, after {all}"));
            all += &String::from_utf8_lossy(&message[..length]);
        }
    };
    let mut command = machine.etcd(0, &["--name=m1", "--data-dir=m1"]);
    let own = format!("m1={}", machine.peer_url(0));
    command
        .args(["--initial-cluster", &own])
        .env("NOTIFY_SOCKET", &socket)
        .env("WATCHDOG_USEC", "400000");
    machine.start(&mut command);
    tokio::task::block_in_place(|| await_message("READY=1"));
    // After `READY=1`, a write succeeds immediately, with no election still to wait for.
    Client::new(&machine.client_url(0))
        .put("k", "v")
        .await
        .expect("the member must serve after READY=1");
    tokio::task::block_in_place(|| {
        await_message("WATCHDOG=1");
        await_message("WATCHDOG=1");
    });
    signal(&machine.running[0], "TERM");
    tokio::task::block_in_place(|| await_message("STOPPING=1"));
}

/// kubeadm users restore with only `--data-dir`, then start with their usual flags.
#[test(multi_thread)]
#[ignore = "slow"]
async fn kubernetes_restore_procedure_works() {
    let mut machine = Machine::new(1).await;
    let own = format!("cp1={}", machine.peer_url(0));
    let flags = ["--name=cp1", "--initial-cluster", &own];
    let mut command = machine.etcd(0, &[&flags[..], &["--data-dir=old"]].concat());
    machine.start(&mut command);
    machine.put("backed up").await;
    let endpoint = machine.client_url(0);
    machine.stdout(&["snapshot", "save", "backup.db", "--endpoints", &endpoint]);
    machine.stop().await;
    machine.stdout(&["snapshot", "restore", "backup.db", "--data-dir", "new"]);
    for _ in 0..2 {
        let mut command = machine.etcd(0, &[&flags[..], &["--data-dir=new"]].concat());
        machine.start(&mut command);
        assert_eq!(machine.value(0).await, "backed up");
        machine.stop().await;
    }
}

/// Follows etcd's disaster recovery page, which relies on the restore flags being stored in the data
/// directories.
#[test(multi_thread)]
#[ignore = "gate"]
async fn etcd_disaster_recovery_procedure_works() {
    let mut machine = Machine::new(3).await;
    let mut command = machine.etcd(0, &["--name=m1", "--data-dir=old"]);
    machine.start(&mut command);
    machine.put("backed up").await;
    let endpoint = machine.client_url(0);
    machine.stdout(&["snapshot", "save", "backup.db", "--endpoints", &endpoint]);
    machine.stop().await;
    let all: Vec<String> = (0..3)
        .map(|at| format!("m{}={}", at + 1, machine.peer_url(at)))
        .collect();
    for member in 0..3 {
        let name = format!("m{}", member + 1);
        let own = machine.peer_url(member);
        let restore = [
            "snapshot",
            "restore",
            "backup.db",
            "--name",
            &name,
            "--data-dir",
            &name,
        ];
        let cluster = [
            "--initial-cluster",
            &all.join(","),
            "--initial-cluster-token",
            "etcd-cluster-1",
        ];
        machine.stdout(&[&restore[..], &cluster, &["--initial-advertise-peer-urls", &own]].concat());
        // kubeadm's manifests keep the flags with which each member joined.
        let joined = format!("--initial-cluster={}", all[..=member].join(","));
        let stale: [&[&str]; 3] = [&[&joined], &[&joined, "--initial-cluster-state=existing"], &[]];
        let mut command = machine.etcd(
            member,
            &[&["--name", &name, "--data-dir", &name], stale[member]].concat(),
        );
        machine.start(&mut command);
    }
    for member in 0..3 {
        assert_eq!(machine.value(member).await, "backed up");
    }
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn etcdctl_endpoint_forms_and_abbreviations_are_accepted() {
    let mut machine = Machine::new(1).await;
    let limit = "--max-request-bytes=10485760";
    let mut command = machine.etcd(0, &["--name=m1", "--data-dir=m1", limit]);
    machine.start(&mut command);
    machine.put("v").await;
    let port = machine.ports[0].0;
    for endpoints in [
        format!(":{port}"),
        format!("http://:{port}"),
        format!("127.0.0.1:{port},"),
        format!(" 127.0.0.1:{port} ,, "),
    ] {
        assert_eq!(
            machine.stdout(&["get", "k", "--print-value-only", "--endpoints", &endpoints]),
            "v",
            "{endpoints}"
        );
    }
    assert!(
        !machine
            .etcdctl(&["get", "k", "--endpoints", ","])
            .status
            .success()
    );

    // The limit applies to the decoded value, not to its base64 encoding.
    let body = |length: usize| {
        let value = BASE64_STANDARD.encode(vec![0; length]);
        format!(
            r#"{{"key":"{}","value":"{value}"}}"#,
            BASE64_STANDARD.encode("large")
        )
    };
    let url = machine.client_url(0);
    assert_eq!(post(&url, "/v3/kv/put", &body(9_000_000)).await.status, 200);
    assert_ne!(post(&url, "/v3/kv/put", &body(12_000_000)).await.status, 200);
    let own = format!("127.0.0.1:{port}");
    // Subcommands can be abbreviated, and a range can be streamed.
    for subcommand in [
        &["member", "list", "--consistency=s"][..],
        &["mem", "l", "--max-recv-bytes=1"],
    ] {
        let output = machine.stdout(&[subcommand, &["--endpoints", &own]].concat());
        assert!(output.contains(", started, m1, "), "{output}");
    }
    for format in ["simple", "json"] {
        let get = |more: &[&str]| {
            machine.stdout(&[&["get", "", "--prefix", "-w", format, "--endpoints", &own], more].concat())
        };
        assert_eq!(get(&["--stream"]), get(&[]));
    }
    assert!(machine.stdout(&["options"]).contains("--endpoints"));
    assert!(machine.stdout(&["completion", "bash"]).contains("_etcdctl"));
    let output = machine.stdout(&["downgrade", "validate", "3.4", "--endpoints", &own]);
    assert_eq!(output, "Downgrade validate success, cluster version 3.5.0");
    for wrong in ["3.6", "three"] {
        assert!(
            !machine
                .etcdctl(&["downgrade", "validate", wrong, "--endpoints", &own])
                .status
                .success()
        );
    }
    let version =
        tokio::task::block_in_place(|| Command::new(machine.path("etcd")).arg("--version").output());
    let version = String::from_utf8_lossy(&version.unwrap().stdout).into_owned();
    assert!(version.contains("etcd Version: 3."), "{version}");
}

/// Third-party test suites and sidecars connect to their store through a Unix socket.
#[test(multi_thread)]
async fn client_and_peer_urls_accept_unix_sockets() {
    let mut machine = Machine::new(1).await;
    let mut start = || {
        let mut command = Command::new(machine.path("etcd"));
        command.current_dir(machine.dir.path()).args([
            "--name=m1",
            "--data-dir=m1",
            "--listen-client-urls=unix://clients.sock:1",
            "--advertise-client-urls=unix://clients.sock:1",
            "--listen-peer-urls=unix://peers.sock",
            "--initial-advertise-peer-urls=unix://peers.sock",
            "--initial-cluster=m1=unix://peers.sock",
        ]);
        machine.start(&mut command);
    };
    start();
    let endpoint = format!("unix://{}", machine.path("clients.sock:1").display());
    let put = ["put", "k", "v", "--endpoints", &endpoint];
    wait_for(PATIENCE, "a put", || async {
        machine.etcdctl(&put).status.success().then_some(())
    })
    .await;
    for endpoint in ["unix://clients.sock:1", "unix:clients.sock:1"] {
        assert_eq!(
            machine.stdout(&["get", "k", "--print-value-only", "--endpoints", endpoint]),
            "v"
        );
    }
    machine.stop().await;
    assert!(!machine.path("clients.sock:1").exists());
}

/// The WAL can be on its own disk, and log output can go to its own file.
#[test(multi_thread)]
#[ignore = "slow"]
async fn wal_dir_and_log_outputs_are_honored() {
    let mut machine = Machine::new(1).await;
    let flags = [
        "--name=m1",
        "--data-dir=m1",
        "--wal-dir=fast/wal",
        "--log-outputs=stderr,logs/m1.log",
        "--feature-gates=InitialCorruptCheck=true",
    ];
    for value in ["first", "second"] {
        let mut command = machine.etcd(0, &flags);
        machine.start(&mut command);
        machine.put(value).await;
        machine.stop().await;
    }
    // The member finds its WAL without the flag.
    let mut command = machine.etcd(0, &["--name=m1", "--data-dir=m1"]);
    machine.start(&mut command);
    assert_eq!(machine.value(0).await, "second");
    machine.stop().await;
    let segments = std::fs::read_dir(machine.path("fast/wal")).unwrap().count();
    assert!(segments > 0, "the log is in its own directory");
    let lines = std::fs::read_to_string(machine.path("logs/m1.log")).unwrap();
    let last: serde_json::Value = serde_json::from_str(lines.lines().last().unwrap()).unwrap();
    assert_eq!(
        (last["level"].as_str(), last["msg"].as_str()),
        (Some("info"), Some("stopped"))
    );

    let mut command = machine.etcd(0, &["--name=m1", "--data-dir=m1", "--wal-dir=elsewhere"]);
    machine.start(&mut command);
    let ended = tokio::time::timeout(PATIENCE, await_exit(&mut machine.running[0])).await;
    assert!(!ended.unwrap().success());
    let output = tail(&machine.log());
    assert!(
        output.contains("this member's log is in") && output.contains("mv "),
        "{output}"
    );
}

/// Clients that compress their requests get compressed responses, which pays off for large ones.
#[test(multi_thread)]
#[ignore = "gate"]
async fn compressed_requests_get_compressed_responses() {
    let mut machine = Machine::new(1).await;
    let mut command = machine.etcd(0, &["--name=m1", "--data-dir=m1"]);
    machine.start(&mut command);
    machine.put(&"v".repeat(100_000)).await;
    let channel = Endpoint::from_shared(machine.client_url(0))
        .unwrap()
        .connect_lazy();
    let plain = || KvClient::new(channel.clone()).accept_compressed(CompressionEncoding::Gzip);
    let range = || RangeRequest {
        key: "k".into(),
        ..RangeRequest::default()
    };
    for (mut client, encoding) in [
        (plain(), None),
        (plain().send_compressed(CompressionEncoding::Gzip), Some("gzip")),
    ] {
        let response = client.range(range()).await.unwrap();
        let found = response
            .metadata()
            .get("grpc-encoding")
            .map(|value| value.to_str().unwrap().to_string());
        assert_eq!(found.as_deref(), encoding);
        assert_eq!(response.into_inner().kvs[0].value.len(), 100_000);
    }
}
