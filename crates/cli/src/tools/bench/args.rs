//! The command line of `pontoon bench`: a subcommand for each workload.

use clap::builder::PossibleValuesParser;
use clap::{Arg, ArgAction, Command, value_parser};

use crate::terminal::args::{flag, value};

/// The limit for clients, connections and watchers.
const MAX_COUNT: u64 = 100_000;
/// `txn` keeps eight bytes for each key.
const MAX_KEYS: u64 = 1_000_000_000;

const HELP: &str = "\
Each client has one request in flight. With --rate, operations start on a fixed schedule, whether or not \
earlier ones have completed, and latency is measured from the scheduled time. Operations for which no \
client became free are reported as not started. Exits with 1 if no operation got a response.

Examples:
  pontoon bench put --clients 128 --endpoints 127.0.0.1:2379,127.0.0.1:22379,127.0.0.1:32379
  pontoon bench get --consistency s --rate 5000 --clients 64 --duration 30s --seconds
  pontoon bench mixed --reads 50 --distribution zipf --pids $(pgrep -d, -x etcd) -w json";

const HELP_KEYS: &str = "Keys and values";
const HELP_LOAD: &str = "Load";
const HELP_REPORT: &str = "Report";

pub fn command() -> Command {
    let consistency = || {
        value(
            "consistency",
            "l: linearizable; s: serializable, served locally by any member",
        )
        .default_value("l")
        .value_parser(PossibleValuesParser::new(["l", "s"]))
    };
    let ttl = || count("ttl", "Lease TTL in seconds", "60", 1..=86_400);
    let workload = |name: &'static str, about: &'static str| Command::new(name).about(about);
    let workloads = [
        workload("put", "Write keys"),
        workload("get", "Read keys").arg(consistency()),
        workload("range", "Read ranges of consecutive keys")
            .arg(count("keys", "Keys per request", "1000", 1..=MAX_KEYS))
            .arg(consistency()),
        workload(
            "txn",
            "Compare-and-swap: write a key if its revision has not changed since it was last seen",
        ),
        workload("mixed", "Run a mix of reads and writes")
            .arg(count("reads", "Percentage of reads", "90", 0..=100))
            .arg(consistency()),
        workload(
            "watch",
            "Write one key and measure event delivery to many watchers",
        )
        .arg(count("watchers", "Number of watchers", "1000", 1..=MAX_COUNT))
        .arg(count(
            "streams",
            "Number of gRPC streams that the watchers share; 0: one per watcher",
            "0",
            0..=MAX_COUNT,
        )),
        workload("lease-grant", "Grant leases and let them expire").arg(ttl()),
        workload(
            "lease-keep-alive",
            "Renew leases, with one lease and one stream per client",
        )
        .arg(ttl()),
    ];
    Command::new("bench")
        .about("Benchmark an etcd v3 endpoint: put, get, range, txn, mixed, watch, leases")
        .subcommand_required(true)
        .arg_required_else_help(true)
        .after_help(HELP)
        .subcommands(workloads.map(|command| command.args(options()).args_override_self(true)))
}

fn options() -> Vec<Arg> {
    let under =
        |heading: &'static str, args: Vec<Arg>| args.into_iter().map(move |arg| arg.help_heading(heading));
    let load = vec![
        count(
            "clients",
            "Number of clients, each with one request in flight",
            "1",
            1..=MAX_COUNT,
        ),
        count(
            "connections",
            "Number of HTTP/2 connections that the clients share; 0: one per thread and endpoint",
            "0",
            0..=MAX_COUNT,
        ),
        count(
            "threads",
            "Number of worker threads; 0: one per core",
            "0",
            0..=1024,
        ),
        value("rate", "Open loop: start this many operations per second").value_parser(value_parser!(f64)),
        value("warmup", "How long to run before measuring").default_value("2s"),
        value("duration", "How long to measure").default_value("10s"),
        count(
            "total",
            "Measure this many operations (for watch, writes) instead of a fixed duration",
            "0",
            0..=u64::MAX / 2,
        )
        .hide_default_value(true),
        value(
            "target",
            "Send requests to all endpoints in turn, or only to the leader",
        )
        .default_value("all")
        .value_parser(PossibleValuesParser::new(["all", "leader"])),
    ];
    let keys = vec![
        value("key-prefix", "Prefix of all keys").default_value("/bench/"),
        count("key-size", "Key size in bytes", "32", 1..=1 << 16),
        count("value-size", "Value size in bytes", "256", 0..=1 << 30),
        count("key-space", "Number of distinct keys", "100000", 1..=MAX_KEYS),
        value(
            "distribution",
            "Key distribution: uniform, sequential, or zipf (a few hot keys)",
        )
        .default_value("uniform")
        .value_parser(PossibleValuesParser::new(["uniform", "sequential", "zipf"])),
        value(
            "skew",
            "Zipf exponent: the n-th hottest key is chosen with a weight of 1/n^skew",
        )
        .default_value("0.99")
        .value_parser(value_parser!(f64)),
        value(
            "preload",
            "Keys to write before the run: auto (the keys to be read, unless they exist), all or none",
        )
        .default_value("auto")
        .value_parser(PossibleValuesParser::new(["auto", "all", "none"])),
        value("seed", "Random seed; generated and reported if omitted").value_parser(value_parser!(u64)),
    ];
    let report = vec![
        value(
            "pids",
            "Server process IDs, comma-separated; also reports their CPU time, memory and bytes written",
        )
        .alias("pid")
        .value_delimiter(',')
        .action(ArgAction::Append)
        .value_parser(value_parser!(u32)),
        flag("seconds", "Also report per-second statistics"),
    ];
    under(HELP_LOAD, load)
        .chain(under(HELP_KEYS, keys))
        .chain(under(HELP_REPORT, report))
        .collect()
}

fn count(
    name: &'static str,
    help: &'static str,
    default: &'static str,
    range: std::ops::RangeInclusive<u64>,
) -> Arg {
    Arg::new(name)
        .long(name)
        .value_name("N")
        .help(help)
        .default_value(default)
        .value_parser(value_parser!(u64).range(range))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_definition_is_consistent() {
        command().debug_assert();
    }
}
