//! The table of all settings: name, type, default and help text.

use super::{Setting, Support};
use crate::config::kind::Kind::{
    self, Bool, Choice, Custom, GoDuration, Integer, List, Millis, Seconds, Secret, Size, SizeLimit, Text,
    Urls,
};

impl Setting {
    const fn zero_is_default(mut self) -> Setting {
        self.zero_is_default = true;
        self
    }
}

const fn served(name: &'static str, kind: Kind, default: &'static str, help: &'static str) -> Setting {
    Setting {
        name,
        kind,
        default,
        zero_is_default: false,
        help,
        effect: Support::Served,
    }
}

const fn ignored(name: &'static str, kind: Kind) -> Setting {
    Setting {
        effect: Support::Ignored,
        ..served(
            name,
            kind,
            "",
            "Accepted for compatibility with etcd; has no effect",
        )
    }
}

const fn refused(name: &'static str, why: &'static str) -> Setting {
    Setting {
        effect: Support::Refused(why),
        ..served(name, Custom, "", "Not supported")
    }
}

const INTEGER: Kind = Integer(i64::MIN, i64::MAX);
const COUNT: Kind = Integer(0, i64::MAX);
const COUNT_32: Kind = Integer(0, u32::MAX as i64);
const TLS_VERSION: Kind = Choice(&["TLS1.2", "TLS1.3"]);

/// The error for the flags of the discovery service.
const NO_DISCOVERY: &str = "the discovery service is not supported: list the members in --initial-cluster, \
     or use DNS discovery with --discovery-srv";
/// The error for `--client-cert-allowed-cn`.
const NO_CLIENT_NAMES: &str = "clients cannot be restricted by common name, which is the user name if \
     authentication is enabled; restrict them by CA with --trusted-ca-file, or by host name with \
     --client-cert-allowed-hostname";

/// All settings, in the order of `--help`.
pub const SETTINGS: &[Setting] = &[
    served(
        "name",
        Text,
        "default",
        "This member's name, unique in the cluster",
    ),
    served(
        "data-dir",
        Text,
        "",
        "Directory for all data of this member [default: NAME.pontoon; NAME.etcd if only that is in use, or under the name etcd]",
    ),
    served(
        "wal-dir",
        Text,
        "",
        "Directory for the WAL, for example on a dedicated disk [default: inside the data directory]",
    ),
    served(
        "listen-client-urls",
        Urls,
        "http://localhost:2379",
        "URLs to listen on for client traffic, comma-separated: http://, https:// or unix://",
    )
    .zero_is_default(),
    served(
        "listen-client-http-urls",
        Urls,
        "",
        "Additional URLs to listen on for client traffic; they also serve both gRPC and HTTP",
    ),
    served(
        "advertise-client-urls",
        Urls,
        "",
        "Client URLs to advertise for this member [default: the listen URLs]",
    ),
    served(
        "listen-peer-urls",
        Urls,
        "http://localhost:2380",
        "URLs to listen on for peer traffic, comma-separated",
    )
    .zero_is_default(),
    served(
        "initial-advertise-peer-urls",
        Urls,
        "",
        "Peer URLs to advertise to the other members [default: the listen URLs if they are set to specific \
         addresses; otherwise the stored URLs, those in --initial-cluster, or the listen URLs with the host name]",
    ),
    served(
        "initial-cluster",
        Custom,
        "",
        "Initial members of a new cluster, identical on every member: name=url,name=url [default: only this \
         member]",
    ),
    served(
        "initial-cluster-token",
        Text,
        "etcd-cluster",
        "Token that identifies a new cluster during bootstrap; initial members with a different token are \
         rejected",
    ),
    served(
        "initial-cluster-state",
        Choice(&["new", "existing"]),
        "new",
        "new or existing; with existing, the member only joins a running cluster and never bootstraps one",
    ),
    served(
        "discovery-srv",
        Text,
        "",
        "Domain whose DNS SRV records list the peer URLs of all members; replaces --initial-cluster",
    ),
    served(
        "discovery-srv-name",
        Text,
        "",
        "Suffix of the SRV service names: _etcd-server-NAME and _etcd-server-ssl-NAME",
    ),
    served(
        "discovery-nameserver",
        Custom,
        "",
        "DNS servers to query, such as 10.0.0.2 or 127.0.0.1:8600, comma-separated [default: the system's \
         resolvers]",
    ),
    served(
        "founding-wait",
        Millis,
        "",
        "How long to wait before bootstrapping a new cluster, in case this member lost its disk and already \
         belongs to a running cluster; 0: don't wait [default: two election timeouts, at least 2s; \
         0 for a standalone member]",
    ),
    served(
        "join",
        Urls,
        "",
        "Join a running cluster as a new member: peer or client URLs of any of its members, comma-separated",
    ),
    served(
        "join-token",
        Secret,
        "",
        "Token from `pontoon member token`. With authentication enabled, a new member needs it unless the \
         cluster already stores its peer URL",
    ),
    served(
        "read-replica",
        Bool,
        "false",
        "Join as a read replica: a non-voting member that serves the whole API and forwards writes",
    ),
    served(
        "strict-reconfig-check",
        Bool,
        "true",
        "Reject membership changes that could cause a loss of quorum",
    ),
    served(
        "max-learners",
        COUNT,
        "1",
        "Maximum number of learners in the cluster, not counting read replicas",
    ),
    served(
        "max-read-replicas",
        COUNT,
        "16",
        "Maximum number of read replicas in the cluster; the leader sends every write to each of them",
    ),
    served(
        "force-new-cluster",
        Bool,
        "false",
        "Make this member a single-member cluster that keeps its data, after a permanent loss of quorum. \
         Works once per data directory; after that, use pontoon recover",
    ),
    served(
        "statefulset",
        Text,
        "",
        "Kubernetes StatefulSet whose pods are the voters. The membership follows its replica count; \
         replaces --initial-cluster and --join",
    ),
    served(
        "read-replica-statefulset",
        Text,
        "",
        "Kubernetes StatefulSet whose pods are the read replicas",
    ),
    served(
        "service-account-dir",
        Text,
        "/var/run/secrets/kubernetes.io/serviceaccount",
        "Directory with the token, ca.crt and namespace files for the Kubernetes API",
    ),
    served(
        "volume-claim-template",
        Text,
        "",
        "Name of the StatefulSets' volume claim template. Pods then record the cluster on their claims, and \
         create no cluster while a claim may hold data",
    ),
    served(
        "termination-grace-period",
        Seconds,
        "",
        "The pod's grace period, within which a terminating voter waits while the quorum depends on it \
         [default: 30s, or 105s in a scale-down]",
    ),
    served(
        "recover",
        Text,
        "",
        "POD/CLUSTER: if the cluster with this ID has lost its quorum, continue from that pod's volume as a \
         new cluster. Needs --statefulset, and has no effect on any other cluster",
    ),
    served(
        "restore-from",
        Text,
        "",
        "Archive from which a new cluster gets its data: a directory, or s3://BUCKET/PREFIX. Ignored once \
         the cluster exists",
    ),
    served(
        "restore-at",
        Text,
        "",
        "The time to restore, such as 2026-12-20T09:14:00Z [default: the newest revision]",
    ),
    served(
        "restore-key-file",
        Text,
        "",
        "File with the archive's encryption key",
    ),
    served(
        "restore-cluster",
        Text,
        "",
        "Cluster ID in hexadecimal; required if the archive holds unrelated clusters",
    ),
    served(
        "restore-discard",
        Text,
        "",
        "ID of the archive's newest cluster. Confirms a restore that discards that cluster: to an earlier point \
         that was already restored, or without a majority of its voters in `initial-cluster`",
    ),
    served(
        "restore-instance-credentials",
        Bool,
        "false",
        "Get the S3 credentials from the metadata service of this instance or container",
    ),
    served(
        "heartbeat-interval",
        Millis,
        "100ms",
        "How often the leader sends heartbeats (a bare number means milliseconds)",
    ),
    served(
        "election-timeout",
        Millis,
        "1000ms",
        "How long followers wait for a heartbeat before starting an election (a bare number means \
         milliseconds). If unset, they adapt their wait, from 250ms up to the default",
    ),
    served(
        "leader-priority",
        Integer(-1000, 1000),
        "0",
        "Among healthy voters, the one with the highest priority becomes the leader",
    ),
    served(
        "snapshot-count",
        COUNT,
        "0",
        "Also take a snapshot after this many log entries; 0: trigger snapshots only by bytes written",
    ),
    served(
        "max-request-bytes",
        Size,
        "1572864",
        "Maximum request size in bytes; a value above 32 MiB is capped at 32 MiB, with a warning",
    )
    .zero_is_default(),
    served(
        "max-txn-ops",
        COUNT_32,
        "128",
        "Maximum number of operations in a transaction",
    )
    .zero_is_default(),
    served(
        "watch-progress-notify-interval",
        GoDuration,
        "10m",
        "Interval between progress notifications for idle watches that request them",
    )
    .zero_is_default(),
    served(
        "bulk-read-cpu-percent",
        Integer(1, 100),
        "100",
        "Percentage of total CPU time that reads of more than 10,000 keys or 16 MiB may use while other \
         requests are running; 100: no limit",
    ),
    served(
        "max-in-flight",
        Integer(0, i64::MAX),
        "0",
        "Maximum number of concurrent writes on this member; further writes fail with \"too many requests\"; \
         0: as many as fit in memory",
    ),
    served(
        "max-concurrent-streams",
        COUNT_32,
        "4294967295",
        "Maximum number of concurrent requests and streams per client connection; 0: no limit",
    ),
    served(
        "grpc-keepalive-interval",
        GoDuration,
        "10s",
        "How long a client connection may be idle before it is pinged (a bare number means milliseconds; 0: \
         never)",
    ),
    served(
        "grpc-keepalive-timeout",
        GoDuration,
        "20s",
        "How long to wait for a ping response before closing the connection (a bare number means \
         milliseconds)",
    ),
    served(
        "auth-token",
        Custom,
        "simple",
        "Type of authentication token: simple, or jwt,sign-method=…,pub-key=…,priv-key=…,ttl=…",
    )
    .zero_is_default(),
    served(
        "auth-token-ttl",
        Seconds,
        "300",
        "How long an unused simple token stays valid (a bare number means seconds)",
    )
    .zero_is_default(),
    served(
        "root-password-file",
        Text,
        "",
        "Enable authentication at startup, before serving clients. If the user root does not exist, create \
         it with the password in this file",
    ),
    served(
        "require-auth",
        Bool,
        "false",
        "Enable authentication at startup, before serving clients. If the user root does not exist, create \
         it without a password; needs --client-cert-auth",
    ),
    served(
        "audit-reads",
        List,
        "",
        "Key prefixes whose reads and watches are added to the audit log, comma-separated; * selects all keys",
    ),
    served(
        "audit-log-file",
        Text,
        "",
        "File for the audit log [default: the outputs of the log]",
    ),
    served(
        "bcrypt-cost",
        COUNT,
        "10",
        "bcrypt cost for password hashing, from 4 to 31; each step doubles the work. Any other number \
         selects the default",
    )
    .zero_is_default(),
    served(
        "lease-checkpoint-interval",
        Millis,
        "1m",
        "How often the remaining TTLs of leases are checkpointed to the Raft log; a leader change can \
         extend a lease by up to this interval",
    ),
    served(
        "auto-compaction-mode",
        Choice(&["periodic", "revision"]),
        "periodic",
        "How to interpret --auto-compaction-retention: periodic (a duration) or revision (a number of \
         revisions)",
    )
    .zero_is_default(),
    served(
        "auto-compaction-retention",
        Custom,
        "0",
        "How much history to keep: hours, a duration such as 30m, or a number of revisions; 0: keep \
         everything",
    )
    .zero_is_default(),
    served(
        "auto-compaction-interval",
        Millis,
        "5m",
        "How often to compact in revision mode (a bare number means milliseconds)",
    ),
    served(
        "max-feature-level",
        Custom,
        "",
        "Keep the cluster at this feature level after an upgrade, so that it can still be downgraded; 7 is the \
         level of 0.6.0. Empty: the highest level that all members support",
    ),
    served(
        "on-divergence",
        Choice(&["repair", "exit", "log"]),
        "repair",
        "Action when this member's data differs from that of the majority: repair (fetch the majority's data), \
         exit, or log (keep serving)",
    ),
    served(
        "corrupt-check-time",
        GoDuration,
        "0s",
        "How often to compare all data, including old revisions, with that of the voters (a bare number means \
         milliseconds); 0: never. Current data is compared every second regardless",
    ),
    served(
        "initial-corrupt-check",
        Bool,
        "false",
        "Compare all data, including old revisions, with that of the voters before serving clients",
    ),
    served(
        "feature-gates",
        Custom,
        "",
        "etcd feature gates. InitialCorruptCheck=true is the same as --initial-corrupt-check; the other \
         gates have no effect",
    ),
    served(
        "quota-backend-bytes",
        SizeLimit,
        "0",
        "Database size at which the NOSPACE alarm is raised; 0: 2 GiB; negative: no quota",
    ),
    served(
        "auto-recover-space",
        Bool,
        "true",
        "Reclaim space near the quota, and clear this member's own NOSPACE alarm once its data fits again; \
         false: the alarm stays until it is disarmed, as in etcd",
    ),
    served(
        "disk-reserve-bytes",
        Size,
        "",
        "Minimum free disk space. Below it, a member accepts no more data, and the NOSPACE alarm is raised \
         if too few members have enough space; 0: no minimum [default: 256 MiB, or an eighth of a volume \
         smaller than 2 GiB]",
    ),
    served(
        "memory-limit",
        Size,
        "",
        "Memory that the member may use; 128 MiB and more is supported. Requests wait or are refused to stay within it \
         [default: the cgroup's memory limit, or else the physical memory]",
    ),
    served(
        "cache-bytes",
        Size,
        "",
        "Memory for all caches together [default: 128 MiB, or a quarter of --memory-limit if that is less]",
    ),
    served(
        "scrub-bytes-per-second",
        Size,
        "2097152",
        "Rate at which the applied state, the snapshot and the log are read in the background to detect \
         corruption; 0: disabled",
    ),
    served(
        "listen-metrics-urls",
        Urls,
        "",
        "Additional URLs that serve /metrics and the health checks, comma-separated",
    ),
    served(
        "metrics",
        Choice(&["basic", "extensive"]),
        "basic",
        "Level of detail: basic, or extensive to add request durations by method",
    )
    .zero_is_default(),
    served(
        "enable-grpc-gateway",
        Bool,
        "true",
        "Serve etcd's JSON gateway under /v3/",
    ),
    served(
        "reported-etcd-version",
        Custom,
        pontoon_proto::ETCD_VERSION,
        "The etcd version to report, from 3.5.0 to 3.7.x, for tools that require a minimum version",
    ),
    served(
        "enable-web-page",
        Bool,
        "true",
        "Serve the cluster's web page at / on the client port",
    ),
    served(
        "cors",
        List,
        "",
        "Origins that may use the HTTP API from a browser (CORS) besides the members' own web pages, comma-separated; * allows every website",
    ),
    served(
        "host-whitelist",
        List,
        "",
        "The only names accepted in the Host header of plaintext HTTP requests to the client port, comma-separated; * accepts all [default: IP addresses, local and advertised names for browsers and anonymous GETs of keys, and any name otherwise]",
    ),
    served(
        "cert-file",
        Text,
        "",
        "Server certificate (PEM) for https:// URLs in --listen-client-urls and --listen-metrics-urls",
    ),
    served("key-file", Text, "", "Private key (PEM) for --cert-file"),
    served(
        "trusted-ca-file",
        Text,
        "",
        "CA certificates (PEM); clients must present a certificate signed by one of them",
    ),
    served(
        "client-cert-auth",
        Bool,
        "false",
        "Require client certificates (mutual TLS); needs --trusted-ca-file",
    ),
    served(
        "http-client-cert-auth",
        Bool,
        "false",
        "A client certificate also authenticates its user over HTTP and in the web page; needs \
         --client-cert-auth. Leave it off behind a reverse proxy, whose certificate would log in every visitor",
    ),
    served(
        "client-crl-file",
        Text,
        "",
        "Certificate revocation list (CRL) for client certificates: one or more in PEM, or one in DER",
    ),
    served(
        "client-cert-allowed-hostname",
        List,
        "",
        "Require client certificates to be valid for one of these host names, comma-separated",
    ),
    served(
        "auto-tls",
        Bool,
        "false",
        "Use a generated self-signed certificate for client TLS",
    ),
    served(
        "peer-cert-file",
        Text,
        "",
        "Certificate (PEM) for the peer port, also presented when connecting to peers",
    ),
    served(
        "peer-key-file",
        Text,
        "",
        "Private key (PEM) for --peer-cert-file",
    ),
    served(
        "peer-trusted-ca-file",
        Text,
        "",
        "CA certificates (PEM); peers must present a certificate signed by one of them",
    ),
    served(
        "peer-client-cert-auth",
        Bool,
        "false",
        "Require certificates from peers (mutual TLS); needs --peer-trusted-ca-file",
    ),
    served(
        "peer-crl-file",
        Text,
        "",
        "Certificate revocation list (CRL) for peer certificates: one or more in PEM, or one in DER",
    ),
    served(
        "peer-cert-allowed-cn",
        List,
        "",
        "Require peer certificates to have one of these common names, comma-separated",
    ),
    served(
        "peer-cert-allowed-hostname",
        List,
        "",
        "Require peer certificates to be valid for one of these host names, comma-separated",
    ),
    served(
        "peer-skip-client-san-verification",
        Bool,
        "false",
        "Accept a peer's certificate from any address, not only from the addresses in its SANs",
    ),
    served(
        "peer-client-cert-file",
        Text,
        "",
        "Client certificate (PEM) to present when connecting to peers [default: the peer port's certificate]",
    ),
    served(
        "peer-client-key-file",
        Text,
        "",
        "Private key (PEM) for --peer-client-cert-file",
    ),
    served(
        "peer-auto-tls",
        Bool,
        "false",
        "Like --auto-tls, but for peer traffic, which is then encrypted but not authenticated",
    ),
    served(
        "cipher-suites",
        List,
        "",
        "TLS 1.2 cipher suites, by IANA name, comma-separated [default: all six supported suites]",
    ),
    served(
        "tls-min-version",
        TLS_VERSION,
        "TLS1.2",
        "Minimum TLS version: TLS1.2 or TLS1.3",
    )
    .zero_is_default(),
    served(
        "tls-max-version",
        TLS_VERSION,
        "",
        "Maximum TLS version: TLS1.2 or TLS1.3 [default: the newest]",
    )
    .zero_is_default(),
    served(
        "log-level",
        Custom,
        "info",
        "Log level (error, warn, info, debug or trace), or a filter such as warn,pontoon=debug",
    )
    .zero_is_default(),
    served(
        "log-format",
        Choice(&["auto", "pretty", "console", "json"]),
        "auto",
        "Log format: auto, pretty or json; auto selects pretty on a terminal and json otherwise",
    )
    .zero_is_default(),
    served(
        "log-outputs",
        List,
        "default",
        "Where to write the log, comma-separated: stderr (or default), stdout, or file paths",
    )
    .zero_is_default(),
    served(
        "enable-log-rotation",
        Bool,
        "false",
        "Rotate log files when they reach their maximum size",
    ),
    served(
        "log-rotation-config-json",
        Custom,
        "",
        "Log rotation settings as JSON: maxsize (in MB, 100 by default), maxage (days to keep rotated \
         files), maxbackups (number of rotated files to keep) and compress. For maxage and maxbackups, 0 \
         means no limit. File names always use UTC, regardless of localtime",
    ),
    served(
        "warning-unary-request-duration",
        GoDuration,
        "300ms",
        "Log a warning with the slowest phase if a unary request takes longer than this",
    )
    .zero_is_default(),
    served(
        "warning-apply-duration",
        GoDuration,
        "100ms",
        "Log a warning with the slowest phase if a batch of log entries takes longer than this to apply",
    )
    .zero_is_default(),
    served(
        "enable-distributed-tracing",
        Bool,
        "false",
        "Send traces of sampled requests to an OpenTelemetry collector",
    ),
    served(
        "distributed-tracing-address",
        Custom,
        "localhost:4317",
        "The collector's host:port, for OTLP over gRPC without TLS",
    )
    .zero_is_default(),
    served(
        "distributed-tracing-service-name",
        Text,
        "etcd",
        "Service name in traces, identical on every member",
    )
    .zero_is_default(),
    served(
        "distributed-tracing-instance-id",
        Text,
        "",
        "Service instance ID in traces, unique to this member [default: the member's name]",
    ),
    served(
        "distributed-tracing-sampling-rate",
        Integer(0, 1_000_000),
        "0",
        "Requests to trace per million. A request with a trace context follows its caller's sampling \
         decision instead",
    ),
    ignored("logger", Text),
    ignored("enable-pprof", Bool),
    ignored("enable-v2", Bool),
    ignored("pre-vote", Bool),
    ignored("max-snapshots", COUNT),
    ignored("max-wals", COUNT),
    ignored("initial-election-tick-advance", Bool),
    ignored("grpc-keepalive-min-time", GoDuration),
    ignored("unsafe-no-fsync", Bool),
    ignored("backend-batch-interval", GoDuration),
    ignored("backend-batch-limit", INTEGER),
    ignored("backend-bbolt-freelist-type", Text),
    ignored("enable-lease-checkpoint", Bool),
    ignored("enable-lease-checkpoint-persist", Bool),
    ignored("compact-hash-check-enabled", Bool),
    ignored("compact-hash-check-time", GoDuration),
    ignored("compaction-batch-limit", INTEGER),
    ignored("snapshot-catchup-entries", COUNT),
    ignored("bootstrap-defrag-threshold-megabytes", COUNT),
    ignored("compaction-sleep-interval", GoDuration),
    ignored("client-cert-file", Text),
    ignored("client-key-file", Text),
    ignored("client-skip-client-san-verification", Bool),
    ignored("debug", Bool),
    // These only configure the discovery service, which is not supported.
    ignored("discovery-cacert", Text),
    ignored("discovery-cert", Text),
    ignored("discovery-dial-timeout", GoDuration),
    ignored("discovery-fallback", Text),
    ignored("discovery-insecure-skip-tls-verify", Bool),
    ignored("discovery-insecure-transport", Bool),
    ignored("discovery-keepalive-time", GoDuration),
    ignored("discovery-keepalive-timeout", GoDuration),
    ignored("discovery-key", Text),
    ignored("discovery-password", Secret),
    ignored("discovery-proxy", Text),
    ignored("discovery-request-timeout", GoDuration),
    ignored("discovery-user", Text),
    ignored("downgrade-check-time", GoDuration),
    ignored("log-output", List),
    ignored("log-package-levels", List),
    ignored("memory-mlock", Bool),
    ignored("proxy-dial-timeout", Millis),
    ignored("proxy-failure-wait", Millis),
    ignored("proxy-read-timeout", Millis),
    ignored("proxy-refresh-interval", Millis),
    ignored("proxy-write-timeout", Millis),
    ignored("raft-read-timeout", GoDuration),
    ignored("raft-write-timeout", GoDuration),
    ignored("self-signed-cert-validity", COUNT),
    ignored("socket-reuse-address", Bool),
    ignored("socket-reuse-port", Bool),
    ignored("stop-grpc-service-on-defrag", Bool),
    ignored("txn-mode-write-with-shared-buffer", Bool),
    ignored("v2-deprecation", Text),
    refused("client-cert-allowed-cn", NO_CLIENT_NAMES),
    refused("discovery", NO_DISCOVERY),
    refused("discovery-config", NO_DISCOVERY),
    refused("discovery-endpoints", NO_DISCOVERY),
    refused("discovery-token", NO_DISCOVERY),
    refused("enable-v2v3", "API v2 is not supported"),
    refused("proxy", "API v2 and its proxy are not supported"),
];

/// Settings that etcd once spelled with `experimental-`, as compose files still do.
pub(super) const FORMERLY_EXPERIMENTAL: &[&str] = &[
    "backend-bbolt-freelist-type",
    "bootstrap-defrag-threshold-megabytes",
    "compact-hash-check-enabled",
    "compact-hash-check-time",
    "compaction-batch-limit",
    "compaction-sleep-interval",
    "corrupt-check-time",
    "distributed-tracing-address",
    "distributed-tracing-instance-id",
    "distributed-tracing-sampling-rate",
    "distributed-tracing-service-name",
    "downgrade-check-time",
    "enable-distributed-tracing",
    "enable-lease-checkpoint",
    "enable-lease-checkpoint-persist",
    "enable-v2v3",
    "initial-corrupt-check",
    "max-learners",
    "memory-mlock",
    "peer-skip-client-san-verification",
    "snapshot-catchup-entries",
    "stop-grpc-service-on-defrag",
    "txn-mode-write-with-shared-buffer",
    "warning-apply-duration",
    "warning-unary-request-duration",
    "watch-progress-notify-interval",
];

/// The settings that etcd does not have, besides those for restores.
pub(super) const PONTOONS_OWN: &[&str] = &[
    "audit-log-file",
    "audit-reads",
    "auto-compaction-interval",
    "auto-recover-space",
    "bulk-read-cpu-percent",
    "cache-bytes",
    "discovery-nameserver",
    "disk-reserve-bytes",
    "enable-web-page",
    "founding-wait",
    "http-client-cert-auth",
    "join",
    "join-token",
    "leader-priority",
    "lease-checkpoint-interval",
    "max-feature-level",
    "max-in-flight",
    "max-read-replicas",
    "memory-limit",
    "on-divergence",
    "read-replica",
    "read-replica-statefulset",
    "recover",
    "reported-etcd-version",
    "require-auth",
    "root-password-file",
    "scrub-bytes-per-second",
    "service-account-dir",
    "statefulset",
    "termination-grace-period",
    "volume-claim-template",
];
