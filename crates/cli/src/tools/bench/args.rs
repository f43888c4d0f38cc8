//! The command line of `pontoon bench`: a subcommand for each workload.

use clap::{ValueEnum, value_parser};

/// The limit for clients, connections and watchers.
const MAX_COUNT: u64 = 100_000;
/// `txn` and `kubernetes` keep eight bytes for each key.
pub(super) const MAX_KEYS: u64 = 1_000_000_000;

const HELP: &str = "\
Each client has one request in flight. With --rate, operations start on a fixed schedule, whether or not \
earlier ones have completed, and latency is measured from the scheduled time. Operations for which no \
client became free are reported as not started. Exits with 1 if no operation got a response.

Examples:
  pontoon bench put --clients 128 --endpoints 127.0.0.1:2379,127.0.0.1:22379,127.0.0.1:32379
  pontoon bench get --consistency s --rate 5000 --clients 64 --duration 30s --seconds
  pontoon bench kubernetes --clients 64 --key-space 10000
  pontoon bench mixed --reads 50 --distribution zipf --pids $(pgrep -d, -x etcd) -w json";

const KUBERNETES_HELP: &str = "\
Nine in ten writes update an object of 2 to 8 KiB, in a transaction that compares its mod_revision and \
reads the object on a conflict. Conflicts are reported as missed. The other writes are Events: values of \
--value-size bytes with a lease of one hour. A list reads 2,000 objects in pages of 500, at one revision. \
Each watcher watches all keys with prev_kv, and undelivered events are reported as missing.

Compaction applies to the whole store, so the benchmark refuses a store with other keys unless \
--compact-every is 0s. The default --key-space needs 500 MB for the objects alone.";

#[derive(clap::Args)]
#[command(
    about = "Benchmark an etcd v3 endpoint: put, get, range, txn, mixed, watch, leases, Kubernetes",
    after_help = HELP,
    args_override_self = true
)]
#[group(skip)]
pub struct Args {
    #[command(subcommand)]
    pub workload: WorkloadArgs,
}

#[derive(clap::Subcommand)]
pub enum WorkloadArgs {
    /// Write keys
    Put(CommonArgs),
    /// Read keys
    Get(ReadArgs),
    /// Read ranges of consecutive keys
    Range {
        /// Keys per request
        #[arg(long, value_name = "N", default_value_t = 1000)]
        #[arg(value_parser = value_parser!(u64).range(1..=MAX_KEYS))]
        keys: u64,
        #[command(flatten)]
        read: ReadArgs,
    },
    /// Compare-and-swap: write a key if its revision has not changed since it was last seen
    Txn(CommonArgs),
    /// Run a mix of reads and writes
    Mixed {
        /// Percentage of reads
        #[arg(long, value_name = "N", default_value_t = 90, value_parser = value_parser!(u64).range(0..=100))]
        reads: u64,
        #[command(flatten)]
        read: ReadArgs,
    },
    /// Write one key and measure event delivery to many watchers
    Watch {
        /// Number of watchers
        #[arg(long, value_name = "N", default_value_t = 1000)]
        #[arg(value_parser = value_parser!(u64).range(1..=MAX_COUNT))]
        watchers: u64,
        /// Number of gRPC streams that the watchers share; 0: one per watcher
        #[arg(long, value_name = "N", default_value_t = 0)]
        #[arg(value_parser = value_parser!(u64).range(0..=MAX_COUNT))]
        streams: u64,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// Grant leases and let them expire
    LeaseGrant(LeaseArgs),
    /// Renew leases, with one lease and one stream per client
    LeaseKeepAlive(LeaseArgs),
    /// Imitate Kubernetes: guarded updates, prefix watches, paginated lists, leases and compaction
    #[command(after_help = KUBERNETES_HELP)]
    Kubernetes {
        /// Number of watchers, each on its own stream
        #[arg(long, value_name = "N", default_value_t = 3)]
        #[arg(value_parser = value_parser!(u64).range(1..=MAX_COUNT))]
        watchers: u64,
        /// Lists per 1,000 operations
        #[arg(long, value_name = "N", default_value_t = 1, value_parser = value_parser!(u64).range(0..=1000))]
        lists: u64,
        /// Interval between compactions of the whole store; 0s: never compact
        #[arg(long, value_name = "VALUE", default_value = "3s")]
        compact_every: String,
        #[command(flatten)]
        common: CommonArgs,
    },
}

#[derive(clap::Args)]
#[group(skip)]
pub struct ReadArgs {
    /// l: linearizable; s: serializable, served locally by any member
    #[arg(long, value_name = "VALUE", default_value = "l")]
    pub consistency: Consistency,
    #[command(flatten)]
    pub common: CommonArgs,
}

#[derive(clap::Args)]
#[group(skip)]
pub struct LeaseArgs {
    /// Lease TTL in seconds
    #[arg(long, value_name = "N", default_value_t = 60, value_parser = value_parser!(u64).range(1..=86_400))]
    pub ttl: u64,
    #[command(flatten)]
    pub common: CommonArgs,
}

#[derive(clap::Args)]
#[group(skip)]
pub struct CommonArgs {
    #[command(flatten)]
    pub load: LoadArgs,
    #[command(flatten)]
    pub keys: KeyArgs,
    #[command(flatten)]
    pub report: ReportArgs,
}

#[derive(clap::Args)]
#[command(next_help_heading = "Load")]
#[group(skip)]
pub struct LoadArgs {
    /// Number of clients, each with one request in flight
    #[arg(long, value_name = "N", default_value_t = 1)]
    #[arg(value_parser = value_parser!(u64).range(1..=MAX_COUNT))]
    pub clients: u64,
    /// Number of HTTP/2 connections that the clients share; 0: one per thread and endpoint
    #[arg(long, value_name = "N", default_value_t = 0)]
    #[arg(value_parser = value_parser!(u64).range(0..=MAX_COUNT))]
    pub connections: u64,
    /// Number of worker threads; 0: one per core
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = value_parser!(u64).range(0..=1024))]
    pub threads: u64,
    /// Open loop: start this many operations per second
    #[arg(long, value_name = "VALUE")]
    pub rate: Option<f64>,
    /// How long to run before measuring
    #[arg(long, value_name = "VALUE", default_value = "2s")]
    pub warmup: String,
    /// How long to measure
    #[arg(long, value_name = "VALUE", default_value = "10s")]
    pub duration: String,
    /// Measure this many operations (for watch, writes) instead of a fixed duration
    #[arg(long, value_name = "N", default_value_t = 0, hide_default_value = true)]
    #[arg(value_parser = value_parser!(u64).range(0..=u64::MAX / 2))]
    pub total: u64,
    /// Send requests to all endpoints in turn, or only to the leader
    #[arg(long, value_name = "VALUE", default_value = "all")]
    pub target: Target,
}

#[derive(clap::Args)]
#[command(next_help_heading = "Keys and values")]
#[group(skip)]
pub struct KeyArgs {
    /// Prefix of all keys
    #[arg(long, value_name = "VALUE", default_value = "/bench/")]
    pub key_prefix: String,
    /// Key size in bytes
    #[arg(long, value_name = "N", default_value_t = 32, value_parser = value_parser!(u64).range(1..=1 << 16))]
    pub key_size: u64,
    /// Value size in bytes
    #[arg(long, value_name = "N", default_value_t = 256)]
    #[arg(value_parser = value_parser!(u64).range(0..=1 << 30))]
    pub value_size: u64,
    /// Number of distinct keys
    #[arg(long, value_name = "N", default_value_t = 100_000)]
    #[arg(value_parser = value_parser!(u64).range(1..=MAX_KEYS))]
    pub key_space: u64,
    /// Key distribution: uniform, sequential, or zipf (a few hot keys)
    #[arg(long, value_name = "VALUE", default_value = "uniform")]
    pub distribution: DistributionKind,
    /// Zipf exponent: the n-th hottest key is chosen with a weight of 1/n^skew
    #[arg(long, value_name = "VALUE", default_value = "0.99")]
    pub skew: f64,
    /// Keys to write before the run: auto (the keys to be read, unless they exist), all or none
    #[arg(long, value_name = "VALUE", default_value = "auto")]
    pub preload: Preload,
    /// Random seed; generated and reported if omitted
    #[arg(long, value_name = "VALUE")]
    pub seed: Option<u64>,
}

#[derive(clap::Args)]
#[command(next_help_heading = "Report")]
#[group(skip)]
pub struct ReportArgs {
    /// Server process IDs, comma-separated; also reports their CPU time, memory and bytes written
    #[arg(long, value_name = "VALUE", value_delimiter = ',')]
    pub pids: Vec<u32>,
    /// Also report per-second statistics
    #[arg(long)]
    pub seconds: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, ValueEnum)]
pub enum Consistency {
    #[value(name = "l")]
    Linearizable,
    #[value(name = "s")]
    Serializable,
}

#[derive(Debug, Clone, Copy, PartialEq, ValueEnum)]
pub enum Target {
    All,
    Leader,
}

#[derive(Debug, Clone, Copy, PartialEq, ValueEnum)]
pub enum DistributionKind {
    Uniform,
    Sequential,
    Zipf,
}

#[derive(Debug, Clone, Copy, PartialEq, ValueEnum)]
pub enum Preload {
    Auto,
    All,
    None,
}
