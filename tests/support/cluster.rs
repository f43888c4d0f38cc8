//! A cluster of real processes on loopback, with controls for starting members and injecting faults.
//!
//! Every member has a data directory, a log file and a fault-injecting proxy in front of its peer port. Its
//! peers connect to the proxy's address. Dropping the cluster kills its processes, and prints the end of each
//! member's log if the test is failing. Clusters are mostly idle, so several run at a time.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use pontoon::pb::etcdserverpb::cluster_client::ClusterClient;
use pontoon::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use pontoon::pb::etcdserverpb::{
    AlarmMember, AlarmRequest, MemberListRequest, MemberListResponse, StatusRequest, StatusResponse,
};
use tempfile::TempDir;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::cgroup::Cgroup;
use super::http;
use super::memory::memory_dir;
/// Timeout for a cluster to become ready or a member to restart. It is generous because machines may be busy.
pub use super::process::PATIENCE;
use super::process::{
    await_exit, await_log_threads, free_port, freeze, kill_and_reap, signal, spawn_logged, tail, wait_for,
};
use super::proxy::{Link, Proxy};
use super::rpc::{Client, channel};
use super::volume::Volume;

/// The path of the binary under test.
pub const BINARY: &str = env!("CARGO_BIN_EXE_pontoon");

/// The number of clusters that run at a time.
const SHARES: u32 = 3;
static MACHINE: Semaphore = Semaphore::const_new(SHARES as usize);

/// Acquires a share of the machine that is enough for one cluster.
pub async fn machine() -> SemaphorePermit<'static> {
    MACHINE.acquire().await.unwrap()
}

/// One member: its addresses, its directory and, while it runs, its process.
pub struct Member {
    pub name: String,
    pub client_url: String,
    /// The advertised peer URL, which is the proxy's.
    pub peer_url: String,
    /// The URL on which the member itself listens for peers.
    pub listen_peer_url: String,
    /// The binary to run from the next start on.
    pub binary: PathBuf,
    /// Variables for this member only.
    pub env: Vec<(String, String)>,
    dir: PathBuf,
    /// The flags with which the member finds its cluster.
    bootstrap_flags: Vec<String>,
    child: Option<Child>,
    is_paused: AtomicBool,
    proxy: Proxy,
    volume: Option<Volume>,
    cgroup: Option<Cgroup>,
}

impl Member {
    pub fn data_dir(&self) -> PathBuf {
        self.dir.join("data")
    }

    pub fn own_path(&self, name: &str) -> PathBuf {
        self.data_dir().join("member/pontoon").join(name)
    }

    pub fn log_file(&self) -> PathBuf {
        self.dir.join("log")
    }

    /// Returns the member's log from all of its runs, including the lines that it has only queued so far.
    pub fn log(&self) -> String {
        if let Some(process) = self.process_id() {
            await_log_threads(process);
        }
        std::fs::read_to_string(self.log_file()).unwrap_or_default()
    }

    pub fn is_running(&self) -> bool {
        self.child.is_some()
    }

    pub fn process_id(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// The resident memory that the kernel cannot reclaim, or `None` if the process has exited.
    pub fn anonymous_bytes(&self) -> Option<u64> {
        self.status_bytes("RssAnon:")
    }

    /// The most that [`anonymous_bytes`](Self::anonymous_bytes) has been, including peaks that polling would
    /// miss. The kernel records only the peak of all resident memory, so this is too high after it has reclaimed
    /// pages of the binary, as in a cgroup, and too low after the process has loaded more of them.
    pub fn peak_anonymous_bytes(&self) -> Option<u64> {
        let peak = self.status_bytes("VmHWM:")?;
        Some(peak.saturating_sub(self.status_bytes("RssFile:")? + self.status_bytes("RssShmem:")?))
    }

    /// The bytes that the process has read from files, including those in the page cache.
    pub fn bytes_read(&self) -> u64 {
        self.io_counter("rchar: ")
    }

    /// The bytes that the process has written to files and sockets.
    pub fn bytes_written(&self) -> u64 {
        self.io_counter("wchar: ")
    }

    fn io_counter(&self, name: &str) -> u64 {
        let counters = std::fs::read_to_string(format!("/proc/{}/io", self.process_id().unwrap())).unwrap();
        let value = counters.lines().find_map(|line| line.strip_prefix(name));
        value.unwrap().parse().unwrap()
    }

    /// A field of `/proc/PID/status`, such as `VmHWM:`, or `None` if the process has exited.
    pub fn status_bytes(&self, name: &str) -> Option<u64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.process_id()?)).ok()?;
        let field = status.lines().find_map(|line| line.strip_prefix(name))?;
        let kib: u64 = field.split_whitespace().next()?.parse().ok()?;
        Some(kib << 10)
    }
}

/// A running cluster.
pub struct Cluster {
    pub members: Vec<Member>,
    /// Environment variables of every member, from its next start on.
    pub env: Vec<(&'static str, String)>,
    pub token: String,
    flags: Vec<String>,
    dir: TempDir,
    _machine: SemaphorePermit<'static>,
}

impl Cluster {
    /// Starts a cluster of `size` members and waits until every one of them serves.
    pub async fn start(size: usize) -> Cluster {
        Cluster::start_with(size, &[]).await
    }

    /// Like `start`, with extra flags for each member.
    pub async fn start_with(size: usize, flags: &[&str]) -> Cluster {
        let mut cluster = Cluster::prepare(size, flags).await;
        cluster.start_all().await;
        cluster
    }

    /// Chooses addresses and directories without starting any member.
    pub async fn prepare(size: usize, flags: &[&str]) -> Cluster {
        Cluster::prepare_on(machine().await, size, flags).await
    }

    /// Like `prepare`, for a cluster under heavy load: no other cluster runs at the same time.
    pub async fn prepare_alone(size: usize, flags: &[&str]) -> Cluster {
        Cluster::prepare_on(MACHINE.acquire_many(SHARES).await.unwrap(), size, flags).await
    }

    async fn prepare_on(machine: SemaphorePermit<'static>, size: usize, flags: &[&str]) -> Cluster {
        let dir = memory_dir();
        let mut members = Vec::new();
        for number in 1..=size {
            members.push(Member::prepare(number, dir.path()).await);
        }
        let mut cluster = Cluster {
            token: format!("test-{}-{}", std::process::id(), free_port()),
            members,
            env: Vec::new(),
            flags: flags.iter().map(ToString::to_string).collect(),
            dir,
            _machine: machine,
        };
        let all = cluster.initial_cluster();
        for member in 0..size {
            cluster.set_bootstrap_flags(member, &["--initial-cluster", &all]);
        }
        cluster
    }

    /// Returns the `--initial-cluster` value for all current members.
    pub fn initial_cluster(&self) -> String {
        let members = self.members.iter();
        let urls: Vec<String> = members.map(|m| format!("{}={}", m.name, m.peer_url)).collect();
        urls.join(",")
    }

    /// Prepares another member with addresses and a directory, but no cluster flags. Returns its index.
    pub async fn one_more(&mut self) -> usize {
        let member = Member::prepare(self.members.len() + 1, self.dir.path()).await;
        self.members.push(member);
        self.members.len() - 1
    }

    /// Starts a read replica with these extra flags, and waits until it serves. Returns its index.
    pub async fn add_read_replica(&mut self, flags: &[&str]) -> usize {
        let replica = self.one_more().await;
        let url = self.members[0].client_url.clone();
        self.set_bootstrap_flags(replica, &[&["--read-replica", "--join", &url], flags].concat());
        self.restart(replica).await;
        replica
    }

    /// Sets the flags with which a member finds its cluster, from its next start on.
    pub fn set_bootstrap_flags(&mut self, member: usize, flags: &[&str]) {
        self.members[member].bootstrap_flags = flags.iter().map(ToString::to_string).collect();
    }

    /// Sets the extra flags of every member, from its next start on.
    pub fn set_flags(&mut self, flags: &[&str]) {
        self.flags = flags.iter().map(ToString::to_string).collect();
    }

    /// Puts a member's data on a volume of this many MiB, before its first start. Needs root.
    pub fn limit_disk(&mut self, member: usize, mib: u64) {
        let member = &mut self.members[member];
        member.volume = Some(Volume::at(&member.data_dir(), mib));
    }

    /// Like `limit_disk`, for an image that is too large for the cluster's directory, which is in memory.
    pub fn limit_disk_with_image(&mut self, member: usize, mib: u64, image: &Path) {
        let member = &mut self.members[member];
        member.volume = Some(Volume::with_image(&member.data_dir(), mib, image));
    }

    /// Limits a stopped member's memory to this many MiB. It needs a [`Volume`], and gets an empty one
    /// of 1 GiB if it has none. Needs root.
    pub fn limit_memory(&mut self, member: usize, mib: u64) {
        if self.members[member].volume.is_none() {
            self.limit_disk(member, 1024);
        }
        self.members[member].cgroup = Some(Cgroup::new(mib));
    }

    /// Gives a stopped member new addresses and keeps its data.
    pub async fn relocate(&mut self, member: usize) {
        let member = &mut self.members[member];
        assert!(member.child.is_none(), "{} is still running", member.name);
        let relocated = Member::at_free_ports(member.name.clone(), member.dir.clone()).await;
        let bootstrap_flags = std::mem::take(&mut member.bootstrap_flags);
        *member = Member {
            bootstrap_flags,
            volume: member.volume.take(),
            cgroup: member.cgroup.take(),
            ..relocated
        };
    }

    /// A directory that is removed with the cluster.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the command that runs a member. The first start and restarts use the same command.
    pub fn command(&self, member: usize) -> Command {
        let member = &self.members[member];
        let mut command = match &member.cgroup {
            Some(cgroup) => cgroup.command(&member.binary),
            None => Command::new(&member.binary),
        };
        let is_etcd = member.binary.ends_with("etcd");
        command
            .args((!is_etcd).then_some("serve"))
            .args(["--name", &member.name])
            .arg("--data-dir")
            .arg(member.data_dir());
        command.args(["--listen-client-urls", &member.client_url]);
        command.args(["--advertise-client-urls", &member.client_url]);
        command.args(["--listen-peer-urls", &member.listen_peer_url]);
        command.args(["--initial-advertise-peer-urls", &member.peer_url]);
        command.args(&member.bootstrap_flags);
        command.args(["--initial-cluster-token", &self.token]);
        command
            .args(&self.flags)
            .envs(self.env.clone())
            .envs(member.env.clone());
        if !is_etcd && !self.flags.iter().any(|flag| flag == "--founding-wait") {
            command.args(["--founding-wait", "0"]);
        }
        command
    }

    /// Starts a member's process; doesn't wait for it to serve.
    pub fn spawn(&mut self, member: usize) {
        let mut command = self.command(member);
        let member = &mut self.members[member];
        assert!(member.child.is_none(), "{} is already running", member.name);
        member.is_paused.store(false, Relaxed);
        member.child = Some(spawn_logged(&mut command, &member.log_file()));
    }

    /// Starts all members, none of which may be running, and waits until every one of them serves.
    pub async fn start_all(&mut self) {
        for member in 0..self.members.len() {
            self.spawn(member);
        }
        self.await_ready().await;
    }

    /// Starts a stopped member and waits until it serves.
    pub async fn restart(&mut self, member: usize) {
        self.spawn(member);
        self.await_serving(member).await;
    }

    /// Kills a member with SIGKILL.
    pub fn kill(&mut self, member: usize) {
        if let Some(mut child) = self.members[member].child.take() {
            kill_and_reap(&mut child);
        }
    }

    /// Sends SIGTERM, without waiting for the member to exit.
    pub fn request_stop(&self, member: usize) {
        let child = self.members[member].child.as_ref();
        signal(child.expect("the member is not running"), "TERM");
    }

    /// Sends SIGTERM and returns the exit status.
    pub async fn terminate(&mut self, member: usize) -> ExitStatus {
        let mut child = self.members[member]
            .child
            .take()
            .expect("the member is not running");
        signal(&child, "TERM");
        let ended = tokio::time::timeout(PATIENCE, await_exit(&mut child)).await;
        kill_and_reap(&mut child);
        ended.expect("the member did not exit after SIGTERM")
    }

    /// Pauses a member with SIGSTOP, which the process cannot detect.
    pub fn pause(&self, member: usize) {
        self.members[member].is_paused.store(true, Relaxed);
        freeze(
            self.members[member]
                .child
                .as_ref()
                .expect("the member is not running"),
        );
    }

    /// Resumes a member with SIGCONT.
    pub fn resume(&self, member: usize) {
        self.members[member].is_paused.store(false, Relaxed);
        signal(
            self.members[member]
                .child
                .as_ref()
                .expect("the member is not running"),
            "CONT",
        );
    }

    /// Deletes a stopped member's data directory.
    pub fn wipe(&self, member: usize) {
        let member = &self.members[member];
        assert!(member.child.is_none(), "{} is still running", member.name);
        match std::fs::remove_dir_all(member.data_dir()) {
            // The mount point of a volume remains.
            Err(error) if error.kind() == std::io::ErrorKind::ResourceBusy => {}
            removed => removed.unwrap(),
        }
    }

    /// Sets the state of a member's incoming peer connections.
    pub fn set_link(&self, member: usize, link: Link) {
        self.members[member].proxy.set(link);
    }

    /// The number of open connections to a member's peer port.
    pub fn peer_connections(&self, member: usize) -> usize {
        self.members[member].proxy.connections()
    }

    /// Waits for a member's process to exit on its own.
    pub async fn ends(&mut self, member: usize) -> ExitStatus {
        let mut child = self.members[member]
            .child
            .take()
            .expect("the member is not running");
        let ended = tokio::time::timeout(PATIENCE, await_exit(&mut child)).await;
        kill_and_reap(&mut child);
        ended.expect("the member did not exit")
    }

    /// Returns the exit status if a member's process has exited on its own.
    pub fn has_ended(&mut self, member: usize) -> Option<ExitStatus> {
        self.members[member].child.as_mut()?.try_wait().unwrap()
    }

    /// The client URL of each member.
    pub fn client_urls(&self) -> Vec<String> {
        let members = self.members.iter();
        members.map(|member| member.client_url.clone()).collect()
    }

    /// A client of one member.
    pub fn client(&self, member: usize) -> Client {
        Client::new(&self.members[member].client_url)
    }

    /// Runs a subcommand against one member, asserts that it succeeds, and returns stdout followed by stderr.
    pub async fn pontoon(&self, member: usize, args: &[&str]) -> String {
        let result = self.try_pontoon(member, args).await;
        result.unwrap_or_else(|output| panic!("pontoon {args:?} failed: {output}"))
    }

    /// Like `pontoon`, but returns the output of a failed command as the error.
    pub async fn try_pontoon(&self, member: usize, args: &[&str]) -> Result<String, String> {
        let mut command = tokio::process::Command::new(BINARY);
        command.args(["--endpoints", &self.members[member].client_url]);
        let output = command.args(args).env_clear().kill_on_drop(true).output();
        let output = tokio::time::timeout(PATIENCE, output).await;
        let output = output.expect("the command did not exit").unwrap();
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        if output.status.success() {
            Ok(text)
        } else {
            Err(text)
        }
    }

    /// Waits until a member returns its status.
    pub async fn status(&self, member: usize) -> StatusResponse {
        let what = format!("the status of {}", self.members[member].name);
        wait_for(PATIENCE, &what, || self.try_status(member)).await
    }

    /// Requests a member's status once. A slow response is not a failure.
    pub async fn try_status(&self, member: usize) -> Option<StatusResponse> {
        let mut client = MaintenanceClient::new(channel(&self.members[member].client_url));
        let response = client.status(StatusRequest::default()).await;
        response.ok().map(tonic::Response::into_inner)
    }

    /// Returns the ID that a member reports for itself.
    pub async fn member_id(&self, member: usize) -> u64 {
        self.status(member).await.header.unwrap().member_id
    }

    /// Returns a member's current Raft term.
    pub async fn term(&self, member: usize) -> u64 {
        self.status(member).await.raft_term
    }

    /// Lists the cluster's alarms through one member.
    pub async fn alarms(&self, member: usize) -> Vec<AlarmMember> {
        let mut client = MaintenanceClient::new(channel(&self.members[member].client_url));
        let response = client.alarm(AlarmRequest::default()).await;
        response.unwrap().into_inner().alarms
    }

    /// Returns a number that a member reports about itself to the web page, such as the `last` log index.
    pub async fn figure(&self, member: usize, name: &str) -> Option<u64> {
        let member = &self.members[member];
        let state = http::get(&member.client_url, "/ui/state").await.json();
        let members = state["members"].as_array()?;
        members.iter().find(|other| other["name"] == member.name)?["figures"][name].as_u64()
    }

    /// Returns a counter or gauge from a member's `/metrics`. `name` includes the labels.
    pub async fn metric(&self, member: usize, name: &str) -> u64 {
        let page = http::get(&self.members[member].client_url, "/metrics")
            .await
            .text();
        let mut samples = page.lines().filter_map(|line| line.rsplit_once(' '));
        let sample = samples.find(|(found, _)| *found == name);
        let (_, value) = sample.unwrap_or_else(|| panic!("there is no metric {name}"));
        value.parse().unwrap()
    }

    /// Waits until a member's counter or gauge has this value.
    pub async fn await_metric(&self, member: usize, name: &str, value: u64) {
        let what = format!("{name} of {} to be {value}", self.members[member].name);
        wait_for(PATIENCE, &what, || async {
            (self.metric(member, name).await == value).then_some(())
        })
        .await;
    }

    /// Returns the member list from one member.
    pub async fn member_list(&self, member: usize) -> Result<MemberListResponse, tonic::Status> {
        let mut client = ClusterClient::new(channel(&self.members[member].client_url));
        Ok(client
            .member_list(MemberListRequest { linearizable: true })
            .await?
            .into_inner())
    }

    /// Returns the member that reports itself as the leader. If there are two, the higher term wins.
    pub async fn leader_now(&self) -> Option<usize> {
        let mut found = None;
        for member in 0..self.members.len() {
            if !self.members[member].is_running() || self.members[member].is_paused.load(Relaxed) {
                continue;
            }
            let Some(status) = self.try_status(member).await else {
                continue;
            };
            let id = status.header.as_ref().map_or(0, |header| header.member_id);
            if status.leader == id && id != 0 {
                found = found.max(Some((status.raft_term, member)));
            }
        }
        found.map(|(_, member)| member)
    }

    /// Waits for a leader.
    pub async fn leader(&self) -> usize {
        wait_for(PATIENCE, "a leader", || self.leader_now()).await
    }

    /// Returns a member that is not the leader.
    pub async fn follower(&self) -> usize {
        let leader = self.leader().await;
        (leader + 1) % self.members.len()
    }

    /// Waits until a member serves a linearizable read.
    pub async fn await_serving(&self, member: usize) {
        let client = self.client(member);
        let what = format!("{} to serve", self.members[member].name);
        wait_for(PATIENCE, &what, || {
            let mut client = client.clone();
            async move { client.get("/ready").await.ok() }
        })
        .await;
    }

    /// Waits until a member has logged this text.
    pub async fn await_logged(&self, member: usize, text: &str) {
        let member = &self.members[member];
        let what = format!("{} to log {text:?}", member.name);
        wait_for(2 * PATIENCE, &what, || async {
            member.log().contains(text).then_some(())
        })
        .await;
    }

    /// Waits until every running member serves.
    pub async fn await_ready(&self) {
        for member in 0..self.members.len() {
            if self.members[member].is_running() {
                self.await_serving(member).await;
            }
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for member in &mut self.members {
            if let Some(mut child) = member.child.take() {
                kill_and_reap(&mut child);
            }
            if std::thread::panicking() {
                eprintln!(
                    "--- end of the log of {}:\n{}",
                    member.name,
                    tail(&member.log_file())
                );
            }
        }
    }
}

impl Member {
    async fn prepare(number: usize, parent: &Path) -> Member {
        let name = format!("n{number}");
        let dir = parent.join(&name);
        std::fs::create_dir(&dir).unwrap();
        Member::at_free_ports(name, dir).await
    }

    async fn at_free_ports(name: String, dir: PathBuf) -> Member {
        let listen_port = free_port();
        let proxy = Proxy::start(listen_port).await;
        Member {
            client_url: format!("http://127.0.0.1:{}", free_port()),
            peer_url: format!("http://127.0.0.1:{}", proxy.port()),
            listen_peer_url: format!("http://127.0.0.1:{listen_port}"),
            name,
            binary: std::env::var_os("PONTOON_MEMBER_BINARY").map_or(BINARY.into(), Into::into),
            env: Vec::new(),
            dir,
            bootstrap_flags: Vec::new(),
            child: None,
            is_paused: AtomicBool::new(false),
            proxy,
            volume: None,
            cgroup: None,
        }
    }
}
