//! The validated settings, as the server uses them.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use pontoon_transport::tls::{Options, Protocol};

use super::etcd_version::EtcdVersion;
use super::kubernetes::StatefulSets;
use super::traces::Tracing;

/// The history that automatic compaction retains.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Retention {
    /// All revisions from this most recent period.
    Period(Duration),
    /// This many of the newest revisions.
    Revisions {
        /// How many revisions to keep.
        keep: i64,
        /// How often to compact.
        every: Duration,
    },
}

/// The action of a member whose data differs from that of the majority.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnDivergence {
    /// Stop serving, and fetch the majority's data.
    Repair,
    /// Exit, and change nothing.
    Exit,
    /// Only report it.
    Log,
}

/// Options of the HTTP services.
#[derive(Debug, Clone)]
pub struct HttpOptions {
    /// `--enable-grpc-gateway`.
    pub gateway: bool,
    /// `--cors`: the origins that may send requests, besides the members' pages; `*` allows all.
    pub cors: Vec<String>,
    /// `--http-client-cert-auth`.
    pub certificate_auth: bool,
    /// `--enable-web-page`.
    pub page: bool,
    /// The control API of `pontoon cluster`, if that started this member.
    pub control: Option<String>,
    /// Whether the cluster token is that of `docker-compose.yml`, for which the page has scenarios.
    pub is_compose: bool,
    /// `--host-whitelist`: the host names that clients may use for this member; `*` allows all. Empty by
    /// default, which only guards against DNS rebinding.
    pub hosts: Vec<String>,
    /// `--feature-gates`: each of etcd's gates, and whether it is on; for the metrics.
    pub feature_gates: Vec<(&'static str, bool)>,
    /// `--reported-etcd-version`.
    pub etcd_version: EtcdVersion,
}

/// Discovery of the members by DNS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Discovery {
    /// `--discovery-srv`.
    pub domain: String,
    /// `--discovery-srv-name`; may be empty.
    pub name: String,
    /// `--discovery-nameserver`; empty for the system's resolvers.
    pub servers: Vec<SocketAddr>,
}

/// The archive from which a new cluster gets its data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ArchiveSource {
    /// `--restore-from`.
    pub location: String,
    /// `--restore-at`, in milliseconds since the Unix epoch; `None` selects the newest revision.
    pub at_ms: Option<i64>,
    /// `--restore-at` as it was given.
    pub at_text: String,
    /// `--restore-key-file`.
    pub key_file: Option<PathBuf>,
    /// `--restore-cluster`.
    pub cluster: Option<pontoon_proto::input::ClusterSelector>,
    /// `--restore-discard`.
    pub discard: Option<u64>,
    /// `--restore-instance-credentials`.
    pub instance_credentials: bool,
}

/// Limits and timeouts of client connections.
#[derive(Debug, Clone, Copy)]
pub struct Connections {
    /// `--max-concurrent-streams`; `None` means no limit.
    pub max_streams: Option<u32>,
    /// `--grpc-keepalive-interval`; `None` disables pings.
    pub ping_interval: Option<Duration>,
    /// `--grpc-keepalive-timeout`.
    pub ping_timeout: Duration,
}

/// The validated settings of a member. A field without a comment holds the flag of the same name.
#[derive(Debug, Clone)]
pub struct Config {
    pub name: String,
    pub data_dir: PathBuf,
    /// `--wal-dir`; `None` puts the WAL in the data directory.
    pub wal_dir: Option<PathBuf>,
    /// `--listen-client-urls`, and `--listen-client-http-urls`.
    pub listen_client_urls: Vec<String>,
    pub advertise_client_urls: Vec<String>,
    pub listen_metrics_urls: Vec<String>,
    /// `--metrics extensive`.
    pub metrics_extensive: bool,
    /// `--warning-unary-request-duration`.
    pub slow_request: Duration,
    /// `--warning-apply-duration`.
    pub slow_apply: Duration,
    /// `None` unless `--enable-distributed-tracing` is set.
    pub tracing: Option<Tracing>,
    /// `--enable-grpc-gateway`, `--enable-web-page`, `--cors`, `--host-whitelist`.
    pub http: HttpOptions,
    /// Peer URLs, each with the URL to dial instead: `pontoon cluster` puts proxies between its members.
    pub dial_overrides: BTreeMap<String, String>,
    pub listen_peer_urls: Vec<String>,
    pub initial_advertise_peer_urls: Vec<String>,
    /// Whether those come from the host name, a default or `--initial-cluster`, instead of a setting for this member.
    pub are_peer_urls_guessed: bool,
    /// `--initial-cluster`: name and peer URLs of each member; empty with [`Config::discovery`].
    pub initial_cluster: BTreeMap<String, Vec<String>>,
    /// Whether neither `--initial-cluster` nor `--discovery-srv` is set.
    pub is_default_cluster: bool,
    /// `--discovery-srv`.
    pub discovery: Option<Discovery>,
    pub initial_cluster_token: String,
    /// Whether `--initial-cluster-token` is unset.
    pub is_default_token: bool,
    /// `--initial-cluster-state existing`.
    pub initial_cluster_existing: bool,
    pub founding_wait: Duration,
    pub join: Vec<String>,
    pub join_token: String,
    pub strict_reconfig_check: bool,
    pub max_learners: usize,
    pub read_replica: bool,
    pub max_read_replicas: usize,
    /// `--statefulset`.
    pub stateful_sets: Option<StatefulSets>,
    pub restore_from: Option<ArchiveSource>,
    pub force_new_cluster: bool,
    /// Under the name `etcd`, that flag keeps the revisions, as it does in etcd.
    pub dialect: super::Dialect,
    pub heartbeat_interval: Duration,
    pub election_timeout: Duration,
    /// Whether `--election-timeout` is unset.
    pub is_default_election_timeout: bool,
    pub snapshot_count: u64,
    pub max_request_bytes: usize,
    pub max_txn_ops: u32,
    pub watch_progress_notify_interval: Duration,
    pub bulk_read_cpu_percent: u32,
    pub max_in_flight: usize,
    /// `--max-concurrent-streams`, `--grpc-keepalive-interval`, `--grpc-keepalive-timeout`.
    pub connections: Connections,
    pub auth_token: String,
    pub auth_token_ttl: Duration,
    pub root_password_file: Option<PathBuf>,
    pub require_auth: bool,
    pub audit_reads: Vec<String>,
    pub bcrypt_cost: u32,
    pub client_cert_auth: bool,
    pub lease_checkpoint_interval: Duration,
    /// `--auto-compaction-mode` and `--auto-compaction-retention`; `None` disables automatic compaction.
    pub auto_compaction: Option<Retention>,
    /// `--corrupt-check-time`; `None` disables the periodic check.
    pub corrupt_check_time: Option<Duration>,
    pub initial_corrupt_check: bool,
    pub max_feature_level: Option<u32>,
    pub on_divergence: OnDivergence,
    /// `--quota-backend-bytes`; `None` means no quota.
    pub quota_bytes: Option<u64>,
    /// `--disk-reserve-bytes`; `None` scales the reserve to the volume size.
    pub disk_reserve_bytes: Option<u64>,
    pub auto_recover_space: bool,
    /// `--memory-limit`; `None` uses the cgroup's limit or the physical memory.
    pub memory_limit: Option<u64>,
    /// `--cache-bytes`; `None` scales the default to the memory limit.
    pub cache_bytes: Option<u64>,
    /// `--scrub-bytes-per-second`; 0 disables scrubbing.
    pub scrub_bytes_per_second: u64,
    pub leader_priority: i32,
    /// TLS for the client port.
    pub client_tls: Tls,
    /// TLS between members.
    pub peer_tls: Tls,
    /// `--peer-client-cert-file` and `--peer-client-key-file`: the certificate that this member presents when
    /// it connects to peers. If `None`, it presents the peer port's certificate.
    pub peer_client_cert: Option<(PathBuf, PathBuf)>,
}

/// TLS for one port.
#[derive(Debug, Clone, Default, PartialEq)]
pub enum Tls {
    /// None of its URLs begins with `https://`.
    #[default]
    Off,
    /// With these certificates. Without a server certificate, only outgoing connections are possible.
    On(Options),
    /// With a self-signed certificate that the member generates.
    Auto(Protocol),
}
