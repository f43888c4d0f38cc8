//! Every setting: its name, what it is by default, and what it does.

use clap::{Arg, ArgAction, Command};

/// What a setting does in this version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Support {
    /// What it says.
    Served,
    /// Accepted, as compose files set it; nothing yet.
    Ignored,
    /// Refused, if it asks for anything: to ignore it would do harm. Why, and what to do instead.
    Refused(&'static str),
}

/// One setting.
pub struct Setting {
    /// As a flag, without the dashes.
    pub name: &'static str,
    /// As text.
    pub default: &'static str,
    /// What it does, for `--help`.
    pub help: &'static str,
    /// Whether it does that.
    pub effect: Support,
}

const fn served(name: &'static str, default: &'static str, help: &'static str) -> Setting {
    Setting {
        name,
        default,
        help,
        effect: Support::Served,
    }
}

const fn ignored(name: &'static str) -> Setting {
    Setting {
        name,
        default: "",
        help: "Accepted for compatibility with etcd; has no effect",
        effect: Support::Ignored,
    }
}

const fn refused(name: &'static str, why: &'static str) -> Setting {
    Setting {
        name,
        default: "",
        help: "Not served",
        effect: Support::Refused(why),
    }
}

/// Why there is no discovery service.
const NO_DISCOVERY: &str = "there is no discovery service here: name the members with --initial-cluster, or let DNS \
                            name them with --discovery-srv";
/// Why a client's common name is no reason to let it in.
const NO_CLIENT_NAMES: &str = "clients are let in by authority, --trusted-ca-file, and by host, \
                               --client-cert-allowed-hostname; their names are users, if access control is on";

/// All of them, in the order of `--help`.
pub const SETTINGS: &[Setting] = &[
    served("name", "default", "This member's name, unique in the cluster"),
    served(
        "data-dir",
        "",
        "Directory for all data of this member [default: NAME.pontoon, or NAME.etcd if only that exists]",
    ),
    served(
        "wal-dir",
        "",
        "Directory for the log alone, such as one on a disk of its own [default: in the data directory]",
    ),
    served(
        "listen-client-urls",
        "http://localhost:2379",
        "URLs to listen on for clients, comma-separated: http://, https:// or unix://",
    ),
    served(
        "listen-client-http-urls",
        "",
        "More URLs to listen on for clients; like the others, they serve gRPC and HTTP",
    ),
    served(
        "advertise-client-urls",
        "",
        "URLs by which clients reach this member [default: the listen URLs]",
    ),
    served(
        "listen-peer-urls",
        "http://localhost:2380",
        "URLs to listen on for the other members, comma-separated",
    ),
    served(
        "initial-advertise-peer-urls",
        "",
        "URLs by which the other members reach this one [default: the listen URLs]",
    ),
    served(
        "initial-cluster",
        "",
        "All members of a new cluster, the same on each: name=url,name=url [default: this member alone]",
    ),
    served(
        "initial-cluster-token",
        "etcd-cluster",
        "Name of a new cluster, the same on all its first members: those with another one are refused",
    ),
    served(
        "initial-cluster-state",
        "new",
        "new; or existing: only join a running cluster, never start a new one",
    ),
    served(
        "discovery-srv",
        "",
        "Domain whose SRV records in DNS name all members' peer URLs, instead of --initial-cluster",
    ),
    served(
        "discovery-srv-name",
        "",
        "Suffix of the SRV records' names: _etcd-server-NAME and _etcd-server-ssl-NAME",
    ),
    served(
        "discovery-nameserver",
        "",
        "DNS servers to ask, such as 10.0.0.2 or 127.0.0.1:8600, comma-separated [default: the system's]",
    ),
    served(
        "founding-wait",
        "",
        "How long to wait before a new cluster is started, in case a running one has this member already (its disk was \
         lost); 0: don't wait [default: two election timeouts]",
    ),
    served(
        "join",
        "",
        "Join a running cluster as a new member: peer or client URLs of any of its members, comma-separated",
    ),
    served(
        "strict-reconfig-check",
        "true",
        "Refuse changes of the membership that could cost the majority",
    ),
    served("max-learners", "1", "Most learners in the cluster at once"),
    served(
        "force-new-cluster",
        "false",
        "Make this member a cluster of its own, once, when the majority is lost for good; it keeps its data",
    ),
    served(
        "heartbeat-interval",
        "100ms",
        "How often the leader sends heartbeats (a number is milliseconds)",
    ),
    served(
        "election-timeout",
        "1000ms",
        "How long followers wait for a heartbeat before they elect another leader (a number is milliseconds)",
    ),
    served(
        "snapshot-count",
        "0",
        "Take a snapshot after this many log entries too; 0: by the bytes written only",
    ),
    served("max-request-bytes", "1572864", "Largest request, in bytes"),
    served("max-txn-ops", "128", "Most operations in one transaction"),
    served(
        "watch-progress-notify-interval",
        "10m",
        "How often an idle watch that asks for progress notifications gets one",
    ),
    served(
        "bulk-read-cpu-percent",
        "12",
        "Share of all cores for reads of more than 10,000 keys or 16 MiB, while there are other requests; 100: no limit",
    ),
    served(
        "max-in-flight",
        "5000",
        "Most writes in progress on this member at once; more are refused with \"too many requests\"",
    ),
    served(
        "max-concurrent-streams",
        "4294967295",
        "Most requests and streams of one client connection at once; 0: no limit",
    ),
    served(
        "grpc-keepalive-interval",
        "10s",
        "How long a client connection may be idle before it is pinged (a number is milliseconds; 0: never)",
    ),
    served(
        "grpc-keepalive-timeout",
        "20s",
        "How long to wait for the answer to a ping before the connection is closed (a number is milliseconds)",
    ),
    served(
        "auth-token",
        "simple",
        "Tokens that users get when they log in: simple, or jwt,sign-method=…,pub-key=…,priv-key=…,ttl=…",
    ),
    served(
        "auth-token-ttl",
        "300",
        "Seconds after which an unused simple token expires",
    ),
    served(
        "bcrypt-cost",
        "10",
        "Cost of hashing a password, 4 to 31: each step doubles it",
    ),
    served(
        "lease-checkpoint-interval",
        "1m",
        "How often the remaining time of leases is written to the log: a change of the leader may prolong a lease by as \
         much",
    ),
    served(
        "auto-compaction-mode",
        "periodic",
        "What auto-compaction-retention counts: periodic (time) or revision",
    ),
    served(
        "auto-compaction-retention",
        "0",
        "How much history to keep: hours or a duration such as 30m, or a number of revisions; 0: all of it",
    ),
    served(
        "auto-compaction-interval",
        "5m",
        "How often to compact in mode revision (a number is milliseconds)",
    ),
    served(
        "corrupt-check-time",
        "0s",
        "How often to compare the data of all members (a number is milliseconds); 0: never",
    ),
    served(
        "initial-corrupt-check",
        "false",
        "Compare this member's data with the others' before it serves",
    ),
    served(
        "feature-gates",
        "",
        "etcd's switches, such as InitialCorruptCheck=true, which is --initial-corrupt-check; the others have no effect",
    ),
    served(
        "quota-backend-bytes",
        "0",
        "Size of the database at which the alarm NOSPACE is raised; 0: 2 GiB; negative: no quota",
    ),
    served(
        "disk-reserve-bytes",
        "268435456",
        "Free space of the disk below which a member takes no more, and NOSPACE is raised if too few members have more; 0: never",
    ),
    served(
        "listen-metrics-urls",
        "",
        "More URLs that serve /metrics and the health checks, comma-separated",
    ),
    served(
        "metrics",
        "basic",
        "basic; or extensive: with the duration of calls, by method",
    ),
    served(
        "enable-grpc-gateway",
        "true",
        "Serve etcd's JSON gateway below /v3/",
    ),
    served(
        "enable-web-page",
        "true",
        "Serve the web page that shows the cluster, at / of the client port",
    ),
    served(
        "cors",
        "*",
        "Origins whose web pages may use the HTTP API, comma-separated",
    ),
    served(
        "host-whitelist",
        "*",
        "Host names that HTTP requests may be addressed to, comma-separated",
    ),
    served(
        "cert-file",
        "",
        "Certificate (PEM) of the client port, for https:// in --listen-client-urls and --listen-metrics-urls",
    ),
    served("key-file", "", "Private key (PEM) of --cert-file"),
    served(
        "trusted-ca-file",
        "",
        "CA certificates (PEM): clients must show a certificate signed by one of them",
    ),
    served(
        "client-cert-auth",
        "false",
        "Clients must show a certificate; needs --trusted-ca-file",
    ),
    served(
        "client-crl-file",
        "",
        "Revoked client certificates: lists in PEM, or one in DER",
    ),
    served(
        "client-cert-allowed-hostname",
        "",
        "Clients must show a certificate for one of these host names, comma-separated",
    ),
    served(
        "auto-tls",
        "false",
        "Encrypt with a self-signed certificate that this member makes",
    ),
    served(
        "peer-cert-file",
        "",
        "Certificate (PEM) of the peer port, also shown to the other members",
    ),
    served("peer-key-file", "", "Private key (PEM) of --peer-cert-file"),
    served(
        "peer-trusted-ca-file",
        "",
        "CA certificates (PEM): members must show a certificate signed by one of them",
    ),
    served(
        "peer-client-cert-auth",
        "false",
        "Members must show a certificate; needs --peer-trusted-ca-file",
    ),
    served(
        "peer-crl-file",
        "",
        "Revoked certificates of members: lists in PEM, or one in DER",
    ),
    served(
        "peer-cert-allowed-cn",
        "",
        "Members must show a certificate with one of these common names, comma-separated",
    ),
    served(
        "peer-cert-allowed-hostname",
        "",
        "Members must show a certificate for one of these host names, comma-separated",
    ),
    served(
        "peer-skip-client-san-verification",
        "false",
        "Accept a member's certificate from any address, not only from those that it names",
    ),
    served(
        "peer-client-cert-file",
        "",
        "Certificate (PEM) to show to the other members [default: the one of the peer port]",
    ),
    served(
        "peer-client-key-file",
        "",
        "Private key (PEM) of --peer-client-cert-file",
    ),
    served(
        "peer-auto-tls",
        "false",
        "Like --auto-tls, between members: encrypted, but not authenticated",
    ),
    served(
        "cipher-suites",
        "",
        "Cipher suites of TLS 1.2, by their IANA names, comma-separated [default: all six that are served]",
    ),
    served(
        "tls-min-version",
        "TLS1.2",
        "Oldest version of TLS: TLS1.2 or TLS1.3",
    ),
    served(
        "tls-max-version",
        "",
        "Newest version of TLS: TLS1.2 or TLS1.3 [default: the newest]",
    ),
    served(
        "log-level",
        "info",
        "error, warn, info, debug or trace; or a filter such as warn,pontoon=debug",
    ),
    served(
        "log-format",
        "auto",
        "auto, pretty or json; auto: pretty on a terminal",
    ),
    served(
        "log-outputs",
        "default",
        "Where to write the log, comma-separated: stderr (or default), stdout, or files",
    ),
    served(
        "enable-log-rotation",
        "false",
        "Begin a new log file when one is full",
    ),
    served(
        "log-rotation-config-json",
        "",
        "JSON: when a log file is full, in MB (maxsize, 100); how many days (maxage) and how many full ones (maxbackups) \
         to keep, 0 for any; whether to compress them (compress). Their names have UTC, whatever localtime says",
    ),
    ignored("logger"),
    ignored("enable-pprof"),
    ignored("enable-v2"),
    ignored("pre-vote"),
    ignored("max-snapshots"),
    ignored("max-wals"),
    ignored("initial-election-tick-advance"),
    ignored("grpc-keepalive-min-time"),
    ignored("unsafe-no-fsync"),
    ignored("backend-batch-interval"),
    ignored("backend-batch-limit"),
    ignored("backend-bbolt-freelist-type"),
    ignored("enable-lease-checkpoint"),
    ignored("enable-lease-checkpoint-persist"),
    ignored("compact-hash-check-enabled"),
    ignored("compact-hash-check-time"),
    ignored("compaction-batch-limit"),
    ignored("snapshot-catchup-entries"),
    ignored("bootstrap-defrag-threshold-megabytes"),
    ignored("compaction-sleep-interval"),
    ignored("client-cert-file"),
    ignored("client-key-file"),
    ignored("client-skip-client-san-verification"),
    ignored("debug"),
    // Details of the discovery service, without which they mean nothing.
    ignored("discovery-cacert"),
    ignored("discovery-cert"),
    ignored("discovery-dial-timeout"),
    ignored("discovery-fallback"),
    ignored("discovery-insecure-skip-tls-verify"),
    ignored("discovery-insecure-transport"),
    ignored("discovery-keepalive-time"),
    ignored("discovery-keepalive-timeout"),
    ignored("discovery-key"),
    ignored("discovery-password"),
    ignored("discovery-proxy"),
    ignored("discovery-request-timeout"),
    ignored("discovery-user"),
    ignored("distributed-tracing-address"),
    ignored("distributed-tracing-instance-id"),
    ignored("distributed-tracing-sampling-rate"),
    ignored("distributed-tracing-service-name"),
    ignored("downgrade-check-time"),
    ignored("enable-distributed-tracing"),
    ignored("log-output"),
    ignored("log-package-levels"),
    ignored("memory-mlock"),
    ignored("proxy-dial-timeout"),
    ignored("proxy-failure-wait"),
    ignored("proxy-read-timeout"),
    ignored("proxy-refresh-interval"),
    ignored("proxy-write-timeout"),
    ignored("raft-read-timeout"),
    ignored("raft-write-timeout"),
    ignored("self-signed-cert-validity"),
    ignored("socket-reuse-address"),
    ignored("socket-reuse-port"),
    ignored("stop-grpc-service-on-defrag"),
    ignored("txn-mode-write-with-shared-buffer"),
    ignored("v2-deprecation"),
    ignored("warning-apply-duration"),
    ignored("warning-unary-request-duration"),
    refused("client-cert-allowed-cn", NO_CLIENT_NAMES),
    refused("discovery", NO_DISCOVERY),
    refused("discovery-config", NO_DISCOVERY),
    refused("discovery-endpoints", NO_DISCOVERY),
    refused("discovery-token", NO_DISCOVERY),
    refused("enable-v2v3", "API v2 is not served"),
    refused("proxy", "API v2 is not served, and so has no proxy"),
];

/// Settings that etcd once spelled with `experimental-`, as compose files still do.
const ONCE_EXPERIMENTAL: &[&str] = &[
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

/// The names of a setting, the usual one first.
pub fn spellings(name: &str) -> impl Iterator<Item = String> {
    let once = ONCE_EXPERIMENTAL
        .contains(&name)
        .then(|| format!("experimental-{name}"));
    std::iter::once(name.to_string()).chain(once)
}

/// The setting of this name, in any of its spellings.
pub fn find(name: &str) -> Option<&'static Setting> {
    let is_it = |setting: &&Setting| spellings(setting.name).any(|spelling| spelling == name);
    SETTINGS.iter().find(is_it)
}

/// The prefixes of environment variables.
pub const PREFIXES: [&str; 2] = ["PONTOON_", "ETCD_"];

/// The name that a variable would have as a flag.
pub fn name_of_variable(variable: &str) -> Option<String> {
    let rest = PREFIXES.iter().find_map(|prefix| variable.strip_prefix(prefix))?;
    Some(rest.to_lowercase().replace('_', "-"))
}

/// The arguments of `pontoon serve`, added to a command. As Go's flags have it, the last of several wins.
pub fn arguments(command: Command) -> Command {
    let switch = |name: &'static str| Arg::new(name).long(name).action(ArgAction::SetTrue);
    let file = Arg::new("config-file")
        .long("config-file")
        .value_name("FILE")
        .help("Settings in TOML, in YAML or JSON as etcd has them, or as lines of KEY=value");
    let print = switch("print-config").help("Print each setting and where it came from, and exit");
    let version = switch("version").help("Print the versions, and exit");
    command
        .args(SETTINGS.iter().map(argument))
        .args([file, print, version])
        .args_override_self(true)
}

fn argument(setting: &Setting) -> Arg {
    let help = match setting.default {
        "" => setting.help.to_string(),
        default => format!("{} [default: {default}]", setting.help),
    };
    let argument = Arg::new(setting.name)
        .long(setting.name)
        .aliases(spellings(setting.name).skip(1))
        .value_name("VALUE")
        .help(help)
        .hide(setting.effect != Support::Served)
        .allow_negative_numbers(true)
        .action(ArgAction::Set);
    let may_be_alone = matches!(setting.default, "true" | "false") || setting.effect != Support::Served;
    match may_be_alone {
        // `--flag` alone means true, as etcd has it.
        true => argument.num_args(0..=1).default_missing_value("true"),
        false => argument,
    }
}

/// The setting that was meant, if one is close.
pub fn suggestion(key: &str) -> String {
    let common = |name: &str| name.chars().zip(key.chars()).take_while(|(a, b)| a == b).count();
    let closest = SETTINGS
        .iter()
        .max_by_key(|setting| common(setting.name))
        .filter(|setting| common(setting.name) >= 3);
    closest
        .map(|setting| format!(": is {:?} meant?", setting.name))
        .unwrap_or_default()
}
