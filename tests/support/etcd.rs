//! Runs a real etcd as the reference implementation, on free ports and for the duration of a test.
//!
//! The binary is looked up in `PONTOON_ETCD`, then on `PATH`. A test that needs it fails if there is none.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use pontoon::pb::etcdserverpb::StatusRequest;
use pontoon::pb::etcdserverpb::maintenance_client::MaintenanceClient;

use super::cluster::Cluster;
use super::memory::memory_dir;
use super::process::{Process, free_port, wait_for};
use super::programs;
use super::rpc::{Client, channel};

/// Runs a script of calls against a member and an etcd, and asserts that the results are equal.
pub async fn answers_are_etcds<T: PartialEq + std::fmt::Debug>(script: impl AsyncFn(&str) -> T) {
    let cluster = Cluster::start(1).await;
    let ours = script(&cluster.members[0].client_url).await;
    let etcd = Etcd::start(&Etcd::binary()).await;
    let theirs = script(&etcd.endpoint).await;
    assert_eq!(ours, theirs, "Pontoon (left) and etcd {}", etcd.version);
}

/// Removes the second `RaftTerm` from `endpoint status -w fields`, which etcdctl prints before 3.5.34.
pub fn without_repeated_term(printed: &str) -> String {
    let mut previous = "";
    let lines = printed.split_inclusive('\n').filter(|line| {
        let follows_index = std::mem::replace(&mut previous, line).starts_with("\"RaftIndex\" : ");
        !(follows_index && line.starts_with("\"RaftTerm\" : "))
    });
    lines.collect()
}

/// A running single-member etcd.
pub struct Etcd {
    pub endpoint: String,
    pub version: String,
    process: Process,
}

impl Etcd {
    /// Returns the path of an etcd binary. Panics if there is none.
    pub fn binary() -> PathBuf {
        Etcd::find_all().remove(0)
    }

    /// Returns the paths of all installed etcd binaries. Panics if there is none.
    pub fn find_all() -> Vec<PathBuf> {
        let mut binaries = programs::find_all("etcd");
        if let Some(path) = std::env::var_os("PONTOON_ETCD").map(PathBuf::from) {
            assert!(path.is_file(), "PONTOON_ETCD: {} is not a file", path.display());
            binaries.insert(0, path);
        }
        assert!(
            !binaries.is_empty(),
            "this test needs etcd in PONTOON_ETCD or on PATH: install it with `just setup`"
        );
        binaries
    }

    /// Returns one binary of each version, keyed by the first line of `--version`. Panics if there is none.
    pub fn binaries_by_version() -> BTreeMap<String, PathBuf> {
        let mut binaries = BTreeMap::new();
        for binary in Etcd::find_all() {
            let output = Command::new(&binary).arg("--version").output().unwrap();
            let text = String::from_utf8_lossy(&output.stdout);
            let version = text.lines().next().unwrap_or_default().to_string();
            binaries.entry(version).or_insert(binary);
        }

        binaries
    }

    /// Starts one etcd of each installed version. Panics if there is none.
    pub async fn one_of_each_version() -> Vec<Etcd> {
        let mut started: Vec<Etcd> = Vec::new();
        for binary in Etcd::binaries_by_version().values() {
            started.push(Etcd::start(binary).await);
        }
        started
    }

    /// Starts an etcd with an empty store. Its data is in memory if possible, since its disk is not under
    /// test.
    pub async fn start(binary: &PathBuf) -> Etcd {
        Etcd::start_in(binary, memory_dir()).await
    }

    /// Starts an etcd whose data directory is `data` under `dir`, which may already exist.
    pub async fn start_in(binary: &PathBuf, dir: tempfile::TempDir) -> Etcd {
        let endpoint = format!("http://127.0.0.1:{}", free_port());
        let peer = format!("http://127.0.0.1:{}", free_port());
        let data = dir.path().join("data").display().to_string();
        let mut command = Command::new(binary);
        command.args(["--name", "reference", "--data-dir", &data]);
        command.args([
            "--listen-client-urls",
            &endpoint,
            "--advertise-client-urls",
            &endpoint,
        ]);
        command.args([
            "--listen-peer-urls",
            &peer,
            "--initial-advertise-peer-urls",
            &peer,
        ]);
        command.args(["--initial-cluster", &format!("reference={peer}")]);
        let process = Process::spawn(command, dir);
        let mut etcd = Etcd {
            endpoint,
            version: String::new(),
            process,
        };
        etcd.version = etcd.await_version().await;
        etcd
    }

    /// Returns a client of this etcd.
    pub fn client(&self) -> Client {
        Client::new(&self.endpoint)
    }

    async fn await_version(&mut self) -> String {
        let status = MaintenanceClient::new(channel(&self.endpoint));
        let response = wait_for(Duration::from_secs(20), "etcd to start", || {
            let mut status = status.clone();
            async move { status.status(StatusRequest::default()).await.ok() }
        });
        let response = tokio::select! {
            response = response => response,
            end = self.process.exited() => panic!("etcd exited with {end}:\n{}", self.process.log_tail()),
        };
        response.into_inner().version
    }
}
