//! Runs each third-party client with each way of naming its endpoints, and kills the leader under it.
//!
//! etcd goes first. Whatever works there must work with Pontoon, and must survive the kill if it does there.
//! A client program writes a key for each line of its input, and then prints `ok`.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use futures::future::join_all;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout};

use super::clients::{program, python};
use crate::support::cluster::{BINARY, PATIENCE, machine};
use crate::support::memory::memory_dir;
use crate::support::process::{free_port, spawn_logged, tail, wait_for};
use crate::support::programs::{etcd_3_5, require};
use crate::support::tls::{Authority, Running};

const ADDRESSES: [&str; 3] = ["127.0.0.1", "127.0.0.2", "127.0.0.3"];
const CLIENTS: [&str; 8] = [
    "aetcd",
    "clientv3",
    "etcd-client",
    "etcd3gw",
    "etcdctl-3.4",
    "etcdctl-3.5",
    "grpcio",
    "vineyard",
];
const FORMS: [&str; 6] = ["address", "list", "name", "slash", "ipv6", "socket"];
/// Longer than the programs retry.
const WRITE_LIMIT: Duration = Duration::from_secs(40);

/// Three members that share a port number, so that a name can have all of their addresses.
struct Site {
    members: Vec<Running>,
    dir: tempfile::TempDir,
    ca: Option<PathBuf>,
    port: u16,
    /// For IPv6 and the socket file, which only the second member has.
    other_port: u16,
}

impl Site {
    /// The first member becomes the leader, because most clients begin with the first endpoint of a list.
    async fn start(server: &[&Path], has_tls: bool) -> Site {
        let dir = memory_dir();
        let authority = Authority::new(dir.path(), "ca");
        let files = authority.sign_for("server", &[&ADDRESSES[..], &["localhost"]].concat());
        let hosts = ADDRESSES.map(|address| format!("{address} localhost\n"));
        std::fs::write(dir.path().join("hosts"), hosts.concat()).unwrap();
        let mut site = Site {
            members: Vec::new(),
            dir,
            ca: has_tls.then(|| authority.ca()),
            port: free_port(),
            other_port: free_port(),
        };
        let peers = ADDRESSES.map(|_| format!("http://127.0.0.1:{}", free_port()));
        let all = [0, 1, 2].map(|at| format!("n{at}={}", peers[at])).join(",");
        for (at, peer) in peers.iter().enumerate() {
            let mut listen = vec![site.url(ADDRESSES[at])];
            if at == 1 {
                listen.extend([site.ipv6_url(), site.endpoints("socket")]);
            }
            let mut command = Command::new(server[0]);
            command.args(&server[1..]).current_dir(site.dir.path()).args([
                format!("--name=n{at}"),
                format!("--initial-cluster={all}"),
                format!("--listen-peer-urls={peer}"),
                format!("--initial-advertise-peer-urls={peer}"),
                format!("--listen-client-urls={}", listen.join(",")),
                format!("--advertise-client-urls={}", listen[0]),
            ]);
            if has_tls {
                command
                    .arg("--cert-file")
                    .arg(&files.cert)
                    .arg("--key-file")
                    .arg(&files.key);
            }
            let log = site.dir.path().join(format!("n{at}.log"));
            site.members.push(Running(spawn_logged(&mut command, &log), log));
        }
        wait_for(PATIENCE, "the first member to be the leader", || async {
            let mut command = tokio::process::Command::new(BINARY);
            command.args(["move-leader", "n0", "--endpoints", &site.endpoints("list")]);
            command.args(site.ca.iter().map(|ca| format!("--cacert={}", ca.display())));
            command.output().await.unwrap().status.success().then_some(())
        })
        .await;
        site
    }

    fn tls_suffix(&self) -> &str {
        if self.ca.is_some() { "s" } else { "" }
    }

    fn url(&self, host: &str) -> String {
        format!("http{}://{host}:{}", self.tls_suffix(), self.port)
    }

    fn ipv6_url(&self) -> String {
        format!("http{}://[::1]:{}", self.tls_suffix(), self.other_port)
    }

    fn endpoints(&self, form: &str) -> String {
        match form {
            "address" => self.url(ADDRESSES[1]),
            "list" => ADDRESSES.map(|address| self.url(address)).join(","),
            "name" => self.url("localhost"),
            "slash" => self.url(ADDRESSES[1]) + "/",
            // The certificate has only IPv4 addresses.
            "ipv6" if self.ca.is_some() => self.url(&format!("[::ffff:{}]", ADDRESSES[1])),
            "ipv6" => self.ipv6_url(),
            "socket" => format!("unix{}://localhost:{}", self.tls_suffix(), self.other_port),
            _ => unreachable!(),
        }
    }

    /// Starts a client in a mount namespace with the site's hosts file.
    fn connect(&self, (client, form): Case) -> Writer {
        let mut command = tokio::process::Command::new("unshare");
        command.args([
            "--mount",
            "sh",
            "-c",
            r#"mount --bind hosts /etc/hosts && exec "$@""#,
            "sh",
        ]);
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/clients/endpoints.py");
        match client {
            "clientv3" => command.arg(program("over-go")).arg("--write"),
            "etcd-client" => command.arg(program("over-rust")).arg("--write"),
            "etcdctl-3.4" => command
                .arg(python())
                .args([script, "etcdctl"])
                .env("ETCDCTL", require("etcdctl")),
            "etcdctl-3.5" => command
                .arg(python())
                .args([script, "etcdctl"])
                .env("ETCDCTL", etcd_3_5().join("etcdctl")),
            library => command.arg(python()).args([script, library]),
        };
        let log = self.dir.path().join(format!("{client}-{form}.log"));
        let command = command
            .arg(self.endpoints(form))
            .args(&self.ca)
            .current_dir(self.dir.path());
        let command = command
            .env("no_proxy", "*")
            .stderr(std::fs::File::create(&log).unwrap());
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        Writer {
            lines: BufReader::new(child.stdout.take().unwrap()).lines(),
            child,
            log,
            writes: 0,
        }
    }

    /// Lets each client write before and after the kill.
    async fn run(&mut self, cases: &[Case]) -> Vec<Writer> {
        let mut writers = Vec::from_iter(cases.iter().map(|case| self.connect(*case)));
        join_all(writers.iter_mut().map(Writer::write)).await;
        drop(self.members.remove(0));
        join_all(
            writers
                .iter_mut()
                .filter(|writer| writer.writes == 1)
                .map(Writer::write),
        )
        .await;
        writers
    }
}

/// A client, and the form of its endpoints.
type Case = (&'static str, &'static str);

struct Writer {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
    log: PathBuf,
    /// The number of successful writes.
    writes: usize,
}

impl Writer {
    async fn write(&mut self) {
        // The program has exited if it rejects its endpoints.
        let _ = self.child.stdin.as_mut().unwrap().write_all(b"\n").await;
        let line = tokio::time::timeout(WRITE_LIMIT, self.lines.next_line()).await;
        self.writes += usize::from(matches!(line, Ok(Ok(Some(line))) if line == "ok"));
    }
}

async fn compare(has_tls: bool) {
    let _machine = machine().await;
    // These two have no TLS settings.
    let clients = CLIENTS
        .into_iter()
        .filter(|client| !has_tls || !["aetcd", "vineyard"].contains(client));
    let cases = Vec::from_iter(clients.flat_map(|client| FORMS.map(|form| (client, form))));
    let mut etcd = Site::start(&[&etcd_3_5().join("etcd")], has_tls).await;
    let mut expected = Vec::new();
    for (case, writer) in cases.iter().copied().zip(etcd.run(&cases).await) {
        println!("{case:?} with etcd: {} of 2 writes", writer.writes);
        assert!(
            case.1 != "address" || writer.writes > 0,
            "{case:?}: {}",
            tail(&writer.log)
        );
        expected.extend((writer.writes > 0).then_some((case, writer.writes)));
    }
    drop(etcd);

    let (cases, expected): (Vec<_>, Vec<_>) = expected.into_iter().unzip();
    let mut pontoon = Site::start(&[BINARY, "etcd"].map(Path::new), has_tls).await;
    let writers = pontoon.run(&cases).await;
    let worse = (0..cases.len()).filter(|at| writers[*at].writes < expected[*at]);
    let worse = Vec::from_iter(worse.map(|at| format!("{:?}: {}", cases[at], tail(&writers[at].log))));
    assert!(worse.is_empty(), "{}", worse.join("\n"));
}

#[test(multi_thread)]
#[ignore = "needs root and the client programs"]
async fn endpoints_that_work_with_etcd_work() {
    compare(false).await;
}

#[test(multi_thread)]
#[ignore = "needs root and the client programs"]
async fn endpoints_that_work_with_etcd_work_with_tls() {
    compare(true).await;
}
