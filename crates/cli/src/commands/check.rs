//! `check perf` and `check datascale`: check a cluster's write performance and memory usage.
//!
//! Both write under a prefix that must be empty, with a bounded number of concurrent requests: `perf` at a
//! given rate, `datascale` a given number of keys. Afterwards they delete their keys, even if interrupted.

use std::pin::pin;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use clap::{Arg, ArgMatches, Command};
use pontoon_client::Client;
use pontoon_proto::pb::etcdserverpb::{
    CompactionRequest, DefragmentRequest, DeleteRangeRequest, PutRequest, RangeRequest,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::Instant;

use crate::terminal::args::{flag, parse_duration, prefix_range, text, value};
use crate::terminal::context::Context;
use crate::terminal::error::{CommandError, exit};
use crate::terminal::output;
use crate::terminal::signals::Signals;

const VALUE_BYTES: usize = 1024;
/// `check perf` fails if any request takes longer.
const MAX_LATENCY: Duration = Duration::from_millis(500);
/// `check perf` fails if the standard deviation of latencies is higher, in seconds.
const MAX_STDDEV: f64 = 0.1;
/// `check perf` fails below this fraction of the requested rate.
const MIN_RATE_FRACTION: f64 = 0.9;
/// Concurrent requests of `check datascale`.
const DATASCALE_CLIENTS: u32 = 50;
const METRICS_LIMIT: u64 = 16 << 20;

#[derive(Clone, Copy)]
struct Load {
    rate: u32,
    clients: u32,
}

fn perf_load(name: &str) -> Option<Load> {
    let (rate, clients) = match name {
        "s" | "small" => (150, 50),
        "m" | "medium" => (1000, 200),
        "l" | "large" => (8000, 500),
        "xl" | "xLarge" => (15_000, 1000),
        _ => return None,
    };
    Some(Load { rate, clients })
}

fn datascale_load(name: &str) -> Option<u32> {
    match name {
        "s" | "small" => Some(10_000),
        "m" | "medium" => Some(100_000),
        "l" | "large" => Some(1_000_000),
        "xl" | "xLarge" => Some(3_000_000),
        _ => None,
    }
}

const HELP_PERF: &str = "\
Loads: s is 150 writes per second from 50 clients, m is 1000 from 200, l is 8000 from 500, and xl is 15000 \
from 1000. Values are 1 KiB. The check passes if throughput reaches 90% of that rate, no request takes \
longer than 0.5 s, and the standard deviation of the latency is below 0.1 s. Otherwise it exits with 1.";

const HELP_DATASCALE: &str = "\
Loads: s is 10,000 keys, m is 100,000, l is 1 million, and xl is 3 million. Values are 1 KiB. Memory usage \
is read from the first endpoint's /metrics before and after the writes.";

pub fn commands() -> Vec<Command> {
    let common = |prefix: &'static str| -> Vec<Arg> {
        vec![
            value("load", "Load size: s, m, l or xl").default_value("s"),
            value(
                "prefix",
                "Prefix of the keys to write; no existing key may have it",
            )
            .default_value(prefix),
            flag("auto-compact", "Compact afterwards"),
            flag("auto-defrag", "Defragment afterwards"),
        ]
    };
    let perf = Command::new("perf")
        .about("Check whether the cluster sustains a given write rate")
        .args(common("/pontoon-check-perf/"))
        .arg(value("duration", "How long to run the check").default_value("60s"))
        .after_help(HELP_PERF);
    let datascale = Command::new("datascale")
        .about("Measure the memory used by a given number of keys")
        .args(common("/pontoon-check-datascale/"))
        .after_help(HELP_DATASCALE);
    vec![
        Command::new("check")
            .about("Test a cluster under load: perf, datascale")
            .subcommand_required(true)
            .arg_required_else_help(true)
            .subcommand(perf)
            .subcommand(datascale),
    ]
}

pub async fn run(context: &Context, matches: &ArgMatches) -> Result<ExitCode, CommandError> {
    match matches.subcommand() {
        Some(("perf", matches)) => perf(context, matches).await,
        Some((_, matches)) => datascale(context, matches).await,
        None => Ok(ExitCode::SUCCESS),
    }
}

fn unknown_load(matches: &ArgMatches) -> CommandError {
    CommandError::unsupported(format!(
        "unknown load option {}: expected s, m, l or xl",
        text(matches, "load")
    ))
}

/// Latency statistics in constant memory.
#[derive(Default)]
struct LatencyStats {
    count: u64,
    sum: f64,
    squares: f64,
    slowest: Duration,
}

impl LatencyStats {
    fn add(&mut self, took: Duration) {
        self.count += 1;
        self.sum += took.as_secs_f64();
        self.squares += took.as_secs_f64().powi(2);
        self.slowest = self.slowest.max(took);
    }

    fn join(self, other: LatencyStats) -> LatencyStats {
        LatencyStats {
            count: self.count + other.count,
            sum: self.sum + other.sum,
            squares: self.squares + other.squares,
            slowest: self.slowest.max(other.slowest),
        }
    }

    fn deviation(&self) -> f64 {
        let count = self.count.max(1) as f64;
        let mean = self.sum / count;
        (self.squares / count - mean * mean).max(0.0).sqrt()
    }
}

/// Whether the cluster passed, and one line for each criterion.
fn verdict(times: &LatencyStats, rate: u32, elapsed: Duration) -> (bool, String) {
    let throughput = times.count as f64 / elapsed.as_secs_f64();
    let slowest = times.slowest.as_secs_f64();
    let deviation = times.deviation();
    let enough_throughput = throughput >= f64::from(rate) * MIN_RATE_FRACTION;
    let low_latency = times.slowest < MAX_LATENCY;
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
    (passed, report + if passed { "PASS\n" } else { "FAIL\n" })
}

async fn perf(context: &Context, matches: &ArgMatches) -> Result<ExitCode, CommandError> {
    let load = perf_load(text(matches, "load")).ok_or_else(|| unknown_load(matches))?;
    let duration = parse_duration("duration", text(matches, "duration"))?;
    let mut signals = Signals::listen()?;
    let scratch = ScratchPrefix::of(context, matches).await?;
    let start = Instant::now();
    let end = start + duration;
    let is_interrupted = Arc::new(AtomicBool::new(false));
    let mut writers = tokio::task::JoinSet::new();
    for number in 0..load.clients {
        let client = Client::with(context.client.endpoints(), context.options.clone())?;
        let prefix = scratch.prefix.clone();
        let is_interrupted = is_interrupted.clone();
        writers.spawn(async move {
            let mut times = LatencyStats::default();
            for turn in 0_u32.. {
                // Clients take turns, so that the rate is even.
                let at = f64::from(number) + f64::from(turn) * f64::from(load.clients);
                let due = start + Duration::from_secs_f64(at / f64::from(load.rate));
                if due.max(Instant::now()) >= end {
                    break;
                }
                tokio::time::sleep_until(due).await;
                if is_interrupted.load(Ordering::Relaxed) {
                    break;
                }
                let sent = Instant::now();
                client.put(pair(&prefix, &format!("{number}/{turn}"))).await?;
                times.add(sent.elapsed());
            }
            Ok::<LatencyStats, CommandError>(times)
        });
    }
    let mut times = LatencyStats::default();
    let mut failed = None;
    loop {
        let writer = tokio::select! {
            writer = writers.join_next() => writer,
            // Let in-flight writes finish, so that none lands after the keys are deleted.
            () = signals.received() => {
                is_interrupted.store(true, Ordering::Relaxed);
                continue;
            }
        };
        let Some(writer) = writer else { break };
        match writer {
            Ok(Ok(own)) => times = times.join(own),
            Ok(Err(error)) => failed = Some(error),
            Err(error) => failed = Some(CommandError::other(error.to_string())),
        }
    }
    let elapsed = start.elapsed();
    scratch.clean().await?;
    if let Some(failed) = failed {
        return Err(failed);
    }
    if is_interrupted.load(Ordering::Relaxed) {
        return Err(CommandError::silent(exit::INTERRUPTED));
    }
    let (passed, report) = verdict(&times, load.rate, elapsed);
    output::write(report.as_bytes())?;
    Ok(ExitCode::from(if passed { 0 } else { exit::ERROR }))
}

fn pair(prefix: &Bytes, name: &str) -> PutRequest {
    PutRequest {
        key: [prefix, name.as_bytes()].concat().into(),
        value: vec![b'x'; VALUE_BYTES].into(),
        ..PutRequest::default()
    }
}

/// A prefix for the test's keys. It is empty before the test and after it.
struct ScratchPrefix<'a> {
    context: &'a Context,
    prefix: Bytes,
    compact: bool,
    defrag: bool,
}

impl<'a> ScratchPrefix<'a> {
    async fn of(context: &'a Context, matches: &ArgMatches) -> Result<ScratchPrefix<'a>, CommandError> {
        let prefix = Bytes::from(text(matches, "prefix").to_string());
        let (key, range_end) = prefix_range(prefix.clone());
        let request = RangeRequest {
            key,
            range_end,
            count_only: true,
            ..RangeRequest::default()
        };
        if context.client.range(request).await?.count > 0 {
            let name = String::from_utf8_lossy(&prefix);
            let reason = format!("prefix {name:?} has keys. Delete with `del --prefix {name}` first");
            return Err(CommandError::invalid_input(reason));
        }
        Ok(ScratchPrefix {
            context,
            prefix,
            compact: matches.get_flag("auto-compact"),
            defrag: matches.get_flag("auto-defrag"),
        })
    }

    async fn clean(&self) -> Result<(), CommandError> {
        let client = &self.context.client;
        let (key, range_end) = prefix_range(self.prefix.clone());
        let request = DeleteRangeRequest {
            key,
            range_end,
            prev_kv: false,
        };
        let deleted = client.delete_range(request).await?;
        if self.compact {
            let revision = deleted.header.as_ref().map_or(0, |header| header.revision);
            output::line(format!("Compacting with revision {revision}"))?;
            let physical = true;
            client.compact(CompactionRequest { revision, physical }).await?;
            output::line(format!("Compacted with revision {revision}"))?;
        }
        if self.defrag {
            for endpoint in client.endpoints() {
                client.of(endpoint)?.defragment(DefragmentRequest {}).await?;
                output::line(format!("Defragmented {endpoint:?}"))?;
            }
        }
        Ok(())
    }
}

async fn datascale(context: &Context, matches: &ArgMatches) -> Result<ExitCode, CommandError> {
    let pairs = datascale_load(text(matches, "load")).ok_or_else(|| unknown_load(matches))?;
    let endpoint = &context.client.endpoints()[0];
    let mut signals = Signals::listen()?;
    let scratch = ScratchPrefix::of(context, matches).await?;
    let before = resident_memory(endpoint).await?;
    let next = AtomicU64::new(0);
    let write = async || -> Result<(), CommandError> {
        let client = context.client.of(endpoint)?;
        while let number @ 0.. = next.fetch_add(1, Ordering::Relaxed)
            && number < u64::from(pairs)
        {
            client.put(pair(&scratch.prefix, &format!("{number:08}"))).await?;
        }
        Ok(())
    };
    let mut writing = pin!(futures::future::try_join_all(
        (0..DATASCALE_CLIENTS).map(|_| write())
    ));
    let (written, is_interrupted) = tokio::select! {
        written = &mut writing => (written, false),
        () = signals.received() => {
            next.store(u64::from(pairs), Ordering::Relaxed);
            (writing.await, true)
        }
    };
    let after = resident_memory(endpoint).await;
    scratch.clean().await?;
    written?;
    if is_interrupted {
        return Err(CommandError::silent(exit::INTERRUPTED));
    }
    let used = after? - before;
    if used < 0.0 {
        output::line(format!(
            "FAIL: memory usage decreased during the check: {:.2} MB.",
            used / 1e6
        ))?;
        return Ok(ExitCode::from(exit::ERROR));
    }
    output::line(format!(
        "PASS: Approximate system memory used : {:.2} MB.",
        used / 1e6
    ))?;
    Ok(ExitCode::SUCCESS)
}

async fn resident_memory(endpoint: &str) -> Result<f64, CommandError> {
    let failed =
        |why: String| CommandError::other(format!("cannot read memory usage from {endpoint}/metrics: {why}"));
    let address = endpoint.trim_start_matches("http://").trim_end_matches('/');
    let fetch = async {
        let mut stream = TcpStream::connect(address).await?;
        // An HTTP/1.0 response ends with the connection.
        let request = format!("GET /metrics HTTP/1.0\r\nHost: {address}\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        let mut answer = Vec::new();
        stream.take(METRICS_LIMIT).read_to_end(&mut answer).await?;
        Ok::<_, std::io::Error>(answer)
    };
    let answer = tokio::time::timeout(Duration::from_secs(5), fetch).await;
    let answer = answer.map_err(|_| failed("no response within 5s".to_string()))?;
    let answer = answer.map_err(|error| failed(error.to_string()))?;
    let text = String::from_utf8_lossy(&answer);
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix("process_resident_memory_bytes "));
    let value = line.and_then(|value| value.trim().parse().ok());
    value.ok_or_else(|| failed("process_resident_memory_bytes is missing".to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verdict_checks_throughput_and_latency() {
        let mut times = LatencyStats::default();
        (0..150).for_each(|_| times.add(Duration::from_millis(2)));
        let (passed, report) = verdict(&times, 150, Duration::from_secs(1));
        assert!(passed, "{report}");
        assert!(
            report.starts_with("PASS: Throughput is 150 writes/s\n"),
            "{report}"
        );
        assert!(!verdict(&times, 200, Duration::from_secs(1)).0);
        times.add(Duration::from_millis(600));
        let (passed, report) = verdict(&times, 150, Duration::from_secs(1));
        assert!(
            !passed && report.contains("too long: 0.600000s") && report.ends_with("FAIL\n"),
            "{report}"
        );
    }

    #[test]
    fn standard_deviation_covers_all_latencies() {
        let mut times = LatencyStats::default();
        times.add(Duration::from_secs(1));
        times.add(Duration::from_secs(3));
        assert!((times.deviation() - 1.0).abs() < 1e-9);
    }
}
