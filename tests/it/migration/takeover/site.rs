//! Data directories and ports on which either etcd or Pontoon runs, with the same flags.

use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use pontoon::pb::etcdserverpb::cluster_client::ClusterClient;
use pontoon::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use pontoon::pb::etcdserverpb::{
    Member, MemberAddRequest, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest,
    MemberUpdateRequest, RangeRequest, StatusRequest,
};
use tempfile::TempDir;
use tokio::sync::SemaphorePermit;
use tonic::transport::Channel;

use crate::support::cli::pontoon;
use crate::support::cluster::{BINARY, PATIENCE, machine};
use crate::support::etcd::Etcd;
use crate::support::memory::memory_dir;
use crate::support::process::{await_exit, free_port, kill_and_reap, signal, spawn_logged, tail};
use crate::support::rpc::{Client, Request, Response, channel};

pub struct Node {
    pub name: String,
    pub data_dir: PathBuf,
    pub client_url: String,
    /// The URL that the cluster has stored.
    pub peer_url: String,
    /// `--initial-advertise-peer-urls`, and a second URL for `member update`.
    peer_urls: [String; 2],
    /// `--initial-cluster` and other flags.
    pub flags: Vec<String>,
    pub is_learner: bool,
    log: PathBuf,
    child: Option<Child>,
}

pub struct Site {
    pub nodes: Vec<Node>,
    /// Flags for every etcd process.
    pub etcd_flags: Vec<String>,
    etcd: PathBuf,
    dir: TempDir,
    created: usize,
    _machine: SemaphorePermit<'static>,
}

/// Retries `attempt` until it succeeds.
pub async fn retry<T, E: std::fmt::Debug>(what: &str, mut attempt: impl AsyncFnMut() -> Result<T, E>) -> T {
    let start = Instant::now();
    loop {
        let problem = match tokio::time::timeout(Duration::from_secs(10), attempt()).await {
            Ok(Ok(done)) => return done,
            Ok(Err(error)) => format!("{error:?}"),
            Err(_) => "timed out".to_string(),
        };
        assert!(start.elapsed() < 2 * PATIENCE, "{what}: {problem}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

pub fn run(program: impl AsRef<Path>, args: &[&str]) {
    let mut command = Command::new(program.as_ref());
    let output = tokio::task::block_in_place(|| command.args(args).env_clear().output()).unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{args:?}: {errors}");
}

pub fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

impl Site {
    /// Configures the nodes as one new cluster, without starting them.
    pub async fn new(etcd: PathBuf, size: usize) -> Site {
        let mut site = Site {
            _machine: machine().await,
            nodes: Vec::new(),
            etcd_flags: Vec::new(),
            etcd,
            dir: memory_dir(),
            created: 0,
        };
        site.replace_nodes(size);
        site
    }

    /// Starts an etcd cluster in which `k` is `etcd`.
    pub async fn with_etcd(size: usize) -> Site {
        let mut site = Site::new(Etcd::binary(), size).await;
        site.start_all_etcd();
        site.put("k", "etcd").await;
        site
    }

    /// Replaces all nodes, which must be stopped.
    pub fn replace_nodes(&mut self, size: usize) {
        self.nodes.clear();
        (0..size).for_each(|_| self.push_node());
        let flags = vec![
            self.initial_cluster(),
            "--initial-cluster-token=first".to_string(),
        ];
        self.nodes.iter_mut().for_each(|node| node.flags = flags.clone());
    }

    fn push_node(&mut self) {
        let url = || format!("http://127.0.0.1:{}", free_port());
        self.created += 1;
        let name = format!("n{}", self.created);
        let peer_urls = [url(), url()];
        self.nodes.push(Node {
            data_dir: self.path(&name),
            log: self.path(&format!("{name}.log")),
            name,
            client_url: url(),
            peer_url: peer_urls[0].clone(),
            peer_urls,
            flags: Vec::new(),
            is_learner: false,
            child: None,
        });
    }

    fn initial_cluster(&self) -> String {
        let members = self
            .nodes
            .iter()
            .map(|node| format!("{}={}", node.name, node.peer_url));
        format!("--initial-cluster={}", members.collect::<Vec<_>>().join(","))
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn spawn(&mut self, at: usize, mut command: Command, listen_peer_urls: &str) {
        let node = &mut self.nodes[at];
        assert!(node.child.is_none(), "{} is running", node.name);
        command
            .args(["--name", &node.name, "--data-dir", text(&node.data_dir)])
            .args(["--listen-client-urls", &node.client_url])
            .args(["--advertise-client-urls", &node.client_url])
            .args(["--listen-peer-urls", listen_peer_urls])
            .args(["--initial-advertise-peer-urls", &node.peer_urls[0]])
            .args(&node.flags);
        std::fs::write(&node.log, "").unwrap();
        node.child = Some(spawn_logged(&mut command, &node.log));
    }

    pub fn start_etcd(&mut self, at: usize) {
        let mut command = Command::new(&self.etcd);
        command.args(["--strict-reconfig-check=false", "--bcrypt-cost=4"]);
        command.args(&self.etcd_flags);
        self.spawn(at, command, &self.nodes[at].peer_urls.join(","));
    }

    pub fn start_pontoon(&mut self, at: usize) {
        let mut command = Command::new(BINARY);
        command.arg("serve");
        self.spawn(at, command, &self.nodes[at].peer_url.clone());
    }

    pub fn start_all_etcd(&mut self) {
        (0..self.nodes.len()).for_each(|at| self.start_etcd(at));
    }

    pub fn start_all_pontoon(&mut self) {
        (0..self.nodes.len()).for_each(|at| self.start_pontoon(at));
    }

    pub fn is_running(&self, at: usize) -> bool {
        self.nodes[at].child.is_some()
    }

    pub fn running(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|at| self.is_running(*at)).collect()
    }

    pub fn running_voters(&self) -> Vec<usize> {
        let running = self.running().into_iter();
        running.filter(|at| !self.nodes[*at].is_learner).collect()
    }

    pub fn kill(&mut self, at: usize) {
        self.nodes[at].child.take().iter_mut().for_each(kill_and_reap);
    }

    pub async fn stop(&mut self, at: usize) {
        signal(self.nodes[at].child.as_ref().unwrap(), "TERM");
        self.exited(at).await;
    }

    /// Waits for a node to exit, and returns whether it exited successfully.
    async fn exited(&mut self, at: usize) -> bool {
        let child = self.nodes[at].child.as_mut().unwrap();
        let status = tokio::time::timeout(PATIENCE, await_exit(child)).await;
        self.kill(at);
        status.unwrap().success()
    }

    /// Waits until a node fails with this text in its log.
    pub async fn fails_with(&mut self, at: usize, reason: &str) {
        assert!(!self.exited(at).await, "it should have failed");
        let log = self.log(at);
        assert!(log.contains(reason), "{reason:?} is not in: {log}");
    }

    pub fn log(&self, at: usize) -> String {
        std::fs::read_to_string(&self.nodes[at].log).unwrap()
    }

    /// Asserts that `pontoon explain` returns `code` for the last line of a node's log that contains `part`.
    pub fn is_explained(&self, at: usize, part: &str, code: &str) {
        let log = self.log(at);
        let line = log.lines().rfind(|line| line.contains(part)).unwrap();
        let output = pontoon(&["explain", line]);
        let explanation = String::from_utf8_lossy(&output.stdout);
        assert!(explanation.starts_with(code), "{line}: {explanation}");
    }

    /// Waits until a node's log contains `part`.
    pub async fn logs(&self, at: usize, part: &str) {
        retry(part, async || self.log(at).find(part).ok_or("not logged")).await;
    }

    /// Stops the leader last, so that it does not wait for a leadership transfer.
    pub async fn stop_all(&mut self) {
        let mut order = Vec::new();
        for at in self.running() {
            let mut client = MaintenanceClient::new(channel(&self.nodes[at].client_url));
            let status = client
                .status(StatusRequest {})
                .await
                .map(tonic::Response::into_inner);
            let is_leader =
                status.is_ok_and(|status| status.header.is_some_and(|own| own.member_id == status.leader));
            order.push((is_leader, at));
        }
        order.sort_unstable();
        for (_, at) in order {
            self.stop(at).await;
        }
    }

    /// The client URL of a running voter.
    pub fn endpoint(&self) -> &str {
        &self.nodes[self.running_voters()[0]].client_url
    }

    /// Writes a key, and waits until every running node has it.
    pub async fn put(&self, key: &str, value: &str) {
        let mut client = Client::new(self.endpoint());
        retry("put", async || client.put(key, value).await).await;
        self.all_serve(key, value).await;
    }

    /// Waits until every running node has the value. A voter must never return a different one.
    pub async fn all_serve(&self, key: &str, value: &str) {
        for node in self.running().into_iter().map(|at| &self.nodes[at]) {
            let mut client = Client::new(&node.client_url);
            let request = RangeRequest {
                key: key.to_string().into(),
                serializable: node.is_learner,
                ..RangeRequest::default()
            };
            let found = retry(&node.client_url, async || {
                let Response::Range(range) = client.call(Request::Range(request.clone())).await? else {
                    panic!("not a range response");
                };
                let found = range.kvs.first().map(|kv| kv.value.clone()).unwrap_or_default();
                if node.is_learner && found != value {
                    return Err(tonic::Status::unavailable("the learner is behind"));
                }
                Ok(found)
            });
            assert_eq!(found.await, value, "{key} at {}", node.client_url);
        }
    }

    pub fn cluster(&self) -> ClusterClient<Channel> {
        ClusterClient::new(channel(self.endpoint()))
    }

    pub async fn members(&self) -> Vec<Member> {
        // A linearizable read first, as etcd 3.4 has no linearizable member list.
        let mut client = Client::new(self.endpoint());
        let mut cluster = self.cluster();
        let list = retry("member list", async || {
            client.get("k").await?;
            cluster.member_list(MemberListRequest::default()).await
        });
        list.await.into_inner().members
    }

    async fn member_at(&self, peer_url: &str) -> Option<Member> {
        let mut members = self.members().await.into_iter();
        members.find(|member| member.peer_ur_ls == [peer_url])
    }

    async fn id(&self, at: usize) -> u64 {
        self.member_at(&self.nodes[at].peer_url).await.unwrap().id
    }

    /// Adds a member with the flags that `member add` prints, which have no token. Does not start it.
    pub async fn add(&mut self, is_learner: bool) -> usize {
        self.push_node();
        let at = self.nodes.len() - 1;
        self.nodes[at].is_learner = is_learner;
        self.nodes[at].flags = vec![
            self.initial_cluster(),
            "--initial-cluster-state=existing".to_string(),
        ];
        let request = MemberAddRequest {
            peer_ur_ls: vec![self.nodes[at].peer_url.clone()],
            is_learner,
        };
        // The new member may request the list from any member, so wait until all have it.
        let others: Vec<String> = self
            .running()
            .iter()
            .map(|at| self.nodes[*at].client_url.clone())
            .collect();
        let added = retry("member add", async || {
            match self.cluster().member_add(request.clone()).await {
                Err(status) if !status.message().contains("already exists") => Err(status),
                _ => Ok(()),
            }
        });
        added.await;
        for url in others {
            // A learner rejects the request.
            let mut cluster = ClusterClient::new(channel(&url));
            retry("the new member to be listed", async || {
                let Ok(list) = cluster.member_list(MemberListRequest::default()).await else {
                    return Ok(());
                };
                let mut members = list.into_inner().members.into_iter();
                let is_listed = members.any(|member| member.peer_ur_ls == request.peer_ur_ls);
                is_listed.then_some(()).ok_or("not listed")
            })
            .await;
        }
        at
    }

    pub async fn promote(&mut self, at: usize) {
        let request = MemberPromoteRequest {
            id: self.id(at).await,
        };
        retry("member promote", async || {
            match self.cluster().member_promote(request).await {
                Err(status) if !status.message().ends_with("can only promote a learner member") => {
                    Err(status)
                }
                _ => Ok(()),
            }
        })
        .await;
        self.nodes[at].is_learner = false;
    }

    /// Removes a member through another voter, and returns its node, stopped.
    pub async fn remove(&mut self, at: usize) -> Node {
        let request = MemberRemoveRequest {
            id: self.id(at).await,
        };
        let other = self.running_voters().into_iter().find(|other| *other != at);
        let mut cluster = ClusterClient::new(channel(&self.nodes[other.unwrap()].client_url));
        retry("member remove", async || {
            match cluster.member_remove(request).await {
                Err(status) if !status.message().contains("not found") => Err(status),
                _ => Ok(()),
            }
        })
        .await;
        self.kill(at);
        self.nodes.remove(at)
    }

    /// Moves a member to its other peer URL. Its flags stay as they are.
    pub async fn update(&mut self, at: usize) {
        let node = &self.nodes[at];
        let url = node.peer_urls[usize::from(node.peer_url == node.peer_urls[0])].clone();
        let request = MemberUpdateRequest {
            id: self.id(at).await,
            peer_ur_ls: vec![url.clone()],
        };
        retry("member update", async || {
            self.cluster().member_update(request.clone()).await
        })
        .await;
        self.nodes[at].peer_url = url;
    }

    pub fn save(&self) -> PathBuf {
        let file = self.path("backup.db");
        run(
            BINARY,
            &["snapshot", "save", text(&file), "--endpoints", self.endpoint()],
        );
        file
    }

    /// Returns etcd's restore tool.
    pub fn etcdutl(&self) -> PathBuf {
        let tools = ["etcdutl", "etcdctl"].map(|name| self.etcd.with_file_name(name));
        tools.into_iter().find(|tool| tool.exists()).unwrap()
    }

    /// Restores a backup for a node into `dir`.
    pub fn restore(&self, tool: &Path, file: &Path, at: usize, dir: &Path) {
        // etcd 3.4 rejects even an empty directory.
        let _ = std::fs::remove_dir(dir);
        let node = &self.nodes[at];
        let mut args = vec!["snapshot", "restore", text(file), "--name", &node.name];
        args.extend([
            "--data-dir",
            text(dir),
            "--initial-advertise-peer-urls",
            &node.peer_url,
        ]);
        args.extend(node.flags.iter().map(String::as_str));
        run(tool, &args);
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.child.iter_mut().for_each(kill_and_reap);
        if std::thread::panicking() {
            eprintln!("--- {} at {}\n{}", self.name, self.client_url, tail(&self.log));
        }
    }
}
