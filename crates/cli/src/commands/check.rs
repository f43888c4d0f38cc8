//! `check perf` and `check datascale`: check a cluster's write performance and memory usage.
//!
//! Both run the load generator of [`crate::tools::bench`] under a prefix that must be empty: `perf` at a
//! given rate, `datascale` for a given number of keys. Afterwards they delete their keys, even if
//! interrupted.

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use pontoon_client::ClientError;
use pontoon_proto::pb::etcdserverpb::{
    CompactionRequest, DefragmentRequest, DeleteRangeRequest, RangeRequest,
};

use crate::terminal::args::parse_duration;
use crate::terminal::context::Context;
use crate::terminal::error::{CommandError, Exit, failure_if};
use crate::terminal::output;
use crate::terminal::requests::get_prefix;
use crate::terminal::signals::Signals;
use crate::tools::bench::client::Shared;
use crate::tools::bench::load::Load;
use crate::tools::bench::plan::Plan;
use crate::tools::bench::schedule::End;
use crate::tools::bench::stats::{LoadStats, per_second};
use crate::tools::bench::workers::Workers;
use crate::tools::status;

const VALUE_BYTES: usize = 1024;
/// `check perf` fails if any request takes longer, in seconds.
const MAX_LATENCY: f64 = 0.5;
/// `check perf` fails if the standard deviation of latencies is higher, in seconds.
const MAX_STDDEV: f64 = 0.1;
/// `check perf` fails below this fraction of the requested rate.
const MIN_RATE_FRACTION: f64 = 0.9;
/// Concurrent requests of `check datascale`.
const DATASCALE_CLIENTS: u64 = 50;

const HELP_PERF: &str = "\
Loads: s is 150 writes per second from 50 clients, m is 1000 from 200, l is 8000 from 500, and xl is 15000 \
from 1000. Values are 1 KiB. The check passes if throughput reaches 90% of that rate, no request takes \
longer than 0.5 s, and the standard deviation of the latency is below 0.1 s. Otherwise it exits with 1.";

const HELP_DATASCALE: &str = "\
Loads: s is 10,000 keys, m is 100,000, l is 1 million, and xl is 3 million. Values are 1 KiB. Memory usage \
is read from the first endpoint's /metrics before and after the writes.";

#[derive(clap::Args)]
#[command(about = "Test a cluster under load: perf, datascale")]
#[group(skip)]
pub struct Args {
    #[command(subcommand)]
    check: Check,
}

#[derive(clap::Subcommand)]
enum Check {
    /// Check whether the cluster sustains a given write rate
    #[command(after_help = HELP_PERF)]
    Perf {
        #[command(flatten)]
        common: CommonArgs,
        /// How long to run the check
        #[arg(long, value_name = "VALUE", default_value = "60s")]
        duration: String,
    },
    /// Measure the memory used by a given number of keys
    #[command(
        after_help = HELP_DATASCALE,
        mut_args = with_datascale_prefix
    )]
    Datascale(CommonArgs),
}

#[derive(clap::Args)]
#[group(skip)]
struct CommonArgs {
    /// Load size: s, m, l or xl
    #[arg(long, value_name = "VALUE", default_value = "s")]
    load: String,
    /// Prefix of the keys to write; no existing key may have it
    #[arg(long, value_name = "VALUE", default_value = "/pontoon-check-perf/")]
    prefix: String,
    /// Afterwards, discard the history of all keys in the store
    #[arg(long)]
    auto_compact: bool,
    /// Defragment afterwards
    #[arg(long)]
    auto_defrag: bool,
}

/// Unlike `Command::mut_arg`, `mut_args` keeps the order of the options.
fn with_datascale_prefix(arg: clap::Arg) -> clap::Arg {
    if arg.get_id() == "prefix" {
        arg.default_value("/pontoon-check-datascale/")
    } else {
        arg
    }
}

impl CommonArgs {
    /// Selects the value for `--load`.
    fn by_load<T>(&self, [small, medium, large, extra_large]: [T; 4]) -> Result<T, CommandError> {
        match self.load.as_str() {
            "s" | "small" => Ok(small),
            "m" | "medium" => Ok(medium),
            "l" | "large" => Ok(large),
            "xl" | "xLarge" => Ok(extra_large),
            load => Err(CommandError::unsupported(format!(
                "unknown load option {load}: expected s, m, l or xl"
            ))),
        }
    }
}

pub async fn run(context: &Context, args: Args) -> Result<ExitCode, CommandError> {
    let (passed, report) = match args.check {
        Check::Perf { common, duration } => perf(context, &common, &duration).await?,
        Check::Datascale(common) => datascale(context, &common).await?,
    };
    output::line(report)?;
    Ok(failure_if(!passed))
}

async fn perf(context: &Context, args: &CommonArgs, duration: &str) -> Result<(bool, String), CommandError> {
    let (rate, clients) = args.by_load([(150.0, 50), (1000.0, 200), (8000.0, 500), (15_000.0, 1000)])?;
    let duration = parse_duration("duration", duration)?;
    let mut signals = Signals::listen()?;
    ensure_prefix_is_empty(context, &args.prefix).await?;
    // The load generator does not fail over, but the check must work while a member is down.
    let mut reachable = Vec::new();
    for endpoint in context.client.endpoints() {
        if context.options.dial(endpoint).await.is_ok() {
            reachable.push(endpoint.clone());
        }
    }
    if reachable.is_empty() {
        return Err(CommandError::new(Exit::Connection, "no endpoint is reachable"));
    }
    let plan = Plan::unique_puts(
        &args.prefix,
        VALUE_BYTES,
        clients,
        Some(rate),
        End::After(duration),
    );
    let stats = write_keys(context, &plan, &reachable, &mut signals).await;
    clean_up(context, args, &plan).await?;
    Ok(verdict(&stats?, rate, duration))
}

/// Whether the cluster passed, and one line for each criterion.
fn verdict(stats: &LoadStats, rate: f64, elapsed: Duration) -> (bool, String) {
    let throughput = per_second(stats.recorded(), elapsed);
    let slowest = stats.max_ms() / 1000.0;
    let deviation = stats.stddev_ms() / 1000.0;
    let enough_throughput = throughput >= rate * MIN_RATE_FRACTION;
    let low_latency = slowest < MAX_LATENCY;
    let low_stddev = deviation < MAX_STDDEV;
    let mut report = if enough_throughput {
        format!("PASS: Throughput is {throughput:.0} writes/s\n")
    } else {
        format!("FAIL: Throughput too low: {throughput:.0} writes/s\n")
    };
    report += &if low_latency {
        format!("PASS: Slowest request took {slowest:.6}s\n")
    } else {
        format!("Slowest request took too long: {slowest:.6}s\n")
    };
    report += &if low_stddev {
        format!("PASS: Stddev is {deviation:.6}s\n")
    } else {
        format!("Stddev too high: {deviation:.6}s\n")
    };
    let passed = enough_throughput && low_latency && low_stddev;
    (passed, report + if passed { "PASS" } else { "FAIL" })
}

async fn datascale(context: &Context, args: &CommonArgs) -> Result<(bool, String), CommandError> {
    let keys = args.by_load([10_000, 100_000, 1_000_000, 3_000_000])?;
    let endpoints = &context.client.endpoints()[..1];
    let mut signals = Signals::listen()?;
    ensure_prefix_is_empty(context, &args.prefix).await?;
    let before = resident_memory(context, &endpoints[0]).await?;
    let plan = Plan::unique_puts(
        &args.prefix,
        VALUE_BYTES,
        DATASCALE_CLIENTS,
        None,
        End::Total(keys),
    );
    let written = write_keys(context, &plan, endpoints, &mut signals).await;
    let after = resident_memory(context, &endpoints[0]).await;
    clean_up(context, args, &plan).await?;
    written?;
    let used = (after? - before) / 1e6;
    let has_decreased = used < 0.0;
    let report = if has_decreased {
        format!("FAIL: memory usage decreased during the check: {used:.2} MB.")
    } else {
        format!("PASS: Approximate system memory used : {used:.2} MB.")
    };
    Ok((!has_decreased, report))
}

async fn resident_memory(context: &Context, endpoint: &str) -> Result<f64, CommandError> {
    let failed =
        |why: &str| CommandError::other(format!("cannot read memory usage from {endpoint}/metrics: {why}"));
    let metrics = status::metrics_at(&context.options, endpoint).await;
    let metrics = metrics.map_err(|error| failed(&error.to_string()))?;
    metrics
        .value("process_resident_memory_bytes")
        .ok_or_else(|| failed("process_resident_memory_bytes is missing"))
}

/// Runs the load until its end, the first error or a signal. Writes in flight finish first, so that none
/// lands after the keys are deleted.
async fn write_keys(
    context: &Context,
    plan: &Plan,
    endpoints: &[String],
    signals: &mut Signals,
) -> Result<LoadStats, CommandError> {
    let workers = Workers::open(context, plan, endpoints).await?;
    let shared = Arc::new(Shared::new(plan.clone(), context.options.timeout));
    let mut errors = shared.last_error.subscribe();
    let mut is_interrupted = false;
    let stop = async {
        tokio::select! {
            () = signals.received() => is_interrupted = true,
            _ = errors.changed() => {}
        }
    };
    let results = Load::begin(&workers, shared.clone()).await?.finish(stop).await?;
    match shared.last_error.send_replace(None) {
        Some(status) => Err(ClientError::Server(status).into()),
        None if is_interrupted => Err(CommandError::silent(Exit::Interrupted)),
        None => Ok(results.stats),
    }
}

async fn ensure_prefix_is_empty(context: &Context, prefix: &str) -> Result<(), CommandError> {
    let request = RangeRequest {
        count_only: true,
        ..get_prefix(prefix.to_string().into())
    };
    if context.client.range(request).await?.count > 0 {
        let reason = format!("prefix {prefix:?} has keys: choose another --prefix, or delete them first");
        return Err(CommandError::invalid_input(reason));
    }
    Ok(())
}

/// Other clients may have written under the prefix since the start, so this deletes only the numbered keys.
async fn clean_up(context: &Context, args: &CommonArgs, plan: &Plan) -> Result<(), CommandError> {
    let client = &context.client;
    let (key, range_end) = plan.space.range(0, plan.space.size - 1);
    let request = DeleteRangeRequest {
        key,
        range_end,
        prev_kv: false,
    };
    let deleted = client.delete_range(request).await?;
    if args.auto_compact {
        let revision = deleted.header.as_ref().map_or(0, |header| header.revision);
        output::line(format!("Compacting with revision {revision}"))?;
        let physical = true;
        client.compact(CompactionRequest { revision, physical }).await?;
        output::line(format!("Compacted with revision {revision}"))?;
    }
    if args.auto_defrag {
        for endpoint in client.endpoints() {
            client.of(endpoint)?.defragment(DefragmentRequest {}).await?;
            output::line(format!("Defragmented {endpoint:?}"))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;
    use crate::tools::bench::schedule::Interval;
    use crate::tools::bench::stats::Outcome;

    fn verdict_of(latencies_ms: &[u64], rate: f64) -> (bool, String) {
        let from = Instant::now();
        let mut stats = LoadStats::default();
        for ms in latencies_ms {
            let end = from + Duration::from_millis(*ms);
            stats.record(&Interval { from, until: None }, from, end, Outcome::Done);
        }
        verdict(&stats, rate, Duration::from_secs(1))
    }

    #[test]
    fn verdict_checks_throughput_latency_and_deviation() {
        let cases: [(&[u64], f64, bool, &str); 4] = [
            (&[2; 150], 150.0, true, "PASS: Throughput is 150 writes/s\n"),
            (
                &[2; 150],
                200.0,
                false,
                "FAIL: Throughput too low: 150 writes/s\n",
            ),
            (&[600], 1.0, false, "Slowest request took too long: 0.600"),
            (&[1, 402], 2.0, false, "Stddev too high: 0.200"),
        ];
        for (latencies_ms, rate, expected, line) in cases {
            let (passed, report) = verdict_of(latencies_ms, rate);
            assert_eq!(passed, expected, "{report}");
            assert!(report.contains(line), "{report}");
            assert!(report.ends_with(if passed { "PASS" } else { "FAIL" }), "{report}");
        }
    }
}
