//! The continuous archive: an extract equals a read at its revision, and a damaged archive yields none.

mod damage;
mod faults;
mod follow;
mod health;
mod ownership;
mod proof;
mod recovery;
mod s3;
#[cfg(feature = "s3")]
mod s3_faults;
mod timelines;

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output};

use pontoon::pb::mvccpb::KeyValue;
use serde_json::Value;

use crate::storage::backup::all;
use crate::support::cluster::{BINARY, Cluster, PATIENCE};
use crate::support::process::{await_exit, kill_and_reap, signal, spawn_logged, tail, wait_for};

/// An archive's location, and the settings with which commands reach it and the cluster.
#[derive(Clone)]
pub struct Archive {
    pub location: String,
    /// The whole environment of a command, so that no `AWS_*` variable is inherited.
    env: Vec<(&'static str, String)>,
    /// Added to every `archive` command.
    flags: Vec<String>,
    dir: PathBuf,
}

impl Archive {
    /// An archive in a directory.
    pub fn of(cluster: &Cluster) -> Archive {
        let endpoints = Vec::from_iter(cluster.members.iter().map(|member| &member.client_url[..]));
        Archive {
            location: text(&cluster.dir().join("archive")).to_string(),
            env: vec![("PONTOONCTL_ENDPOINTS", endpoints.join(","))],
            flags: Vec::new(),
            dir: cluster.dir().to_path_buf(),
        }
    }

    /// The same archive, with a key that consists of this character.
    fn with_key(&self, key: char) -> Archive {
        let file = self.dir.join(format!("{key}.key"));
        std::fs::write(&file, key.to_string().repeat(64) + "\n").unwrap();
        Archive {
            flags: vec!["--key-file".to_string(), text(&file).to_string()],
            ..self.clone()
        }
    }

    fn pontoon(&self, args: &[&str]) -> Command {
        let mut command = Command::new(BINARY);
        command.args(args).env_clear().envs(self.env.clone());
        command
    }

    fn command(&self, subcommand: &str, args: &[&str]) -> Command {
        let mut command = self.pontoon(&["archive", subcommand, &self.location]);
        command.args(&self.flags).args(args);
        command
    }

    /// Starts an archiver with a short interval, unless `args` sets another.
    pub fn start(&self, args: &[&str]) -> Archiver {
        self.start_with_defaults(&[&["--interval", "50ms"], args].concat())
    }

    fn start_with_defaults(&self, args: &[&str]) -> Archiver {
        let log = self.dir.join(format!("archiver-{}.log", rand::random::<u32>()));
        let mut command = self.command("run", args);
        command.args(["--endpoints", &self.env[0].1]);
        Archiver {
            child: spawn_logged(&mut command, &log),
            log,
        }
    }

    /// Returns the status of the newest cluster, or null if there is none.
    async fn status(&self) -> Value {
        let output = run(self.command("status", &["-w", "json"])).await;
        let status: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        status["clusters"]
            .as_array()
            .and_then(|clusters| clusters.last())
            .cloned()
            .unwrap_or_default()
    }

    async fn doctor(&self) -> String {
        String::from_utf8(run(self.pontoon(&["doctor"])).await.stdout).unwrap()
    }

    pub async fn await_revision(&self, revision: i64) {
        wait_for(
            PATIENCE,
            &format!("revision {revision} to be archived"),
            || async {
                let status = self.status().await;
                (status["periods"].as_array()?.last()?["last_revision"].as_i64()? >= revision).then_some(())
            },
        )
        .await;
    }

    async fn extract(&self, args: &[&str]) -> PathBuf {
        let file = self.dir.join("then.db");
        succeeds(self.command("extract", &[args, &[text(&file)]].concat())).await;
        file
    }

    /// Asserts that an extraction fails and leaves no file, and returns the error.
    async fn extract_fails(&self, args: &[&str]) -> String {
        let dir = tempfile::tempdir_in(&self.dir).unwrap();
        let file = dir.path().join("then.db");
        let error = fails(self.command("extract", &[args, &[text(&file)]].concat())).await;
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
        error
    }

    /// The files in `base` or `changes` of the only timeline in a directory, sorted.
    fn files(&self, kind: &str) -> Vec<PathBuf> {
        let cluster = std::fs::read_dir(&self.location)
            .unwrap()
            .next()
            .unwrap()
            .unwrap();
        let files = std::fs::read_dir(cluster.path().join(kind)).unwrap();
        let mut files = Vec::from_iter(files.map(|entry| entry.unwrap().path()));
        files.sort();
        files
    }
}

/// A running archiver, which is killed when it is dropped.
pub struct Archiver {
    child: Child,
    log: PathBuf,
}

impl Archiver {
    fn has_logged(&self, text: &str) -> bool {
        std::fs::read_to_string(&self.log).unwrap().contains(text)
    }

    async fn await_logged(&self, text: &str) {
        wait_for(PATIENCE, text, || async { self.has_logged(text).then_some(()) }).await;
    }

    async fn terminate(mut self) {
        signal(&self.child, "TERM");
        assert!(await_exit(&mut self.child).await.success());
    }
}

impl Drop for Archiver {
    fn drop(&mut self) {
        kill_and_reap(&mut self.child);
        if std::thread::panicking() {
            eprintln!("--- end of an archiver's log:\n{}", tail(&self.log));
        }
    }
}

/// Runs a command without blocking the test's proxies.
async fn run(command: Command) -> Output {
    let mut command = tokio::process::Command::from(command);
    let output = tokio::time::timeout(PATIENCE, command.kill_on_drop(true).output()).await;
    output.expect("the command did not exit").unwrap()
}

/// Returns stdout followed by stderr.
async fn succeeds(command: Command) -> String {
    let output = run(command).await;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{text}");
    text
}

async fn fails(command: Command) -> String {
    let output = run(command).await;
    assert!(
        !output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stdout)
    );
    String::from_utf8_lossy(&output.stderr).into_owned()
}

async fn copy(from: impl AsRef<Path>, to: impl AsRef<Path>) {
    let mut command = Command::new("cp");
    command.arg("-a").args([from.as_ref(), to.as_ref()]);
    succeeds(command).await;
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

fn name(path: &Path) -> &str {
    path.file_name().unwrap().to_str().unwrap()
}

/// Kills all members and deletes their data.
fn destroy(cluster: &mut Cluster) {
    for member in 0..cluster.members.len() {
        cluster.kill(member);
    }
    for member in 0..cluster.members.len() {
        cluster.wipe(member);
    }
}

/// Restarts a destroyed cluster from a backup, at the backup's revision.
async fn restore(cluster: &mut Cluster, file: &Path) {
    for member in 0..cluster.members.len() {
        let data_dir = cluster.members[member].data_dir();
        let mut command = Archive::of(cluster).pontoon(&["snapshot", "restore", text(file)]);
        command.args([
            "--bump-revision=0",
            "--name",
            &cluster.members[member].name,
            "--data-dir",
            text(&data_dir),
        ]);
        succeeds(command).await;
        cluster.spawn(member);
    }
}

/// Returns all key-value pairs at a revision, from any member that has it.
async fn read_at(cluster: &Cluster, revision: i64) -> Vec<KeyValue> {
    wait_for(PATIENCE, "a read", || async {
        for member in 0..cluster.members.len() {
            if let Ok((pairs, _)) = all(&mut cluster.client(member), revision).await {
                return Some(pairs);
            }
        }
        None
    })
    .await
}

/// Returns the key-value pairs in a backup.
fn pairs_in(file: &Path) -> Vec<KeyValue> {
    let mut pairs = std::collections::BTreeMap::new();
    for version in pontoon::internals::Backup::open(file, false)
        .unwrap()
        .versions()
        .unwrap()
    {
        let version = version.unwrap();
        if version.tombstone {
            pairs.remove(&version.kv.key);
        } else {
            pairs.insert(version.kv.key.clone(), version.kv);
        }
    }
    pairs.into_values().collect()
}

/// Starts a member and an archiver, and waits for the first base.
async fn archived_member(args: &[&str]) -> (Cluster, Archive, Archiver) {
    let cluster = Cluster::start(1).await;
    let archive = Archive::of(&cluster);
    let archiver = archive.start(args);
    archiver.await_logged("stored a base").await;
    (cluster, archive, archiver)
}
