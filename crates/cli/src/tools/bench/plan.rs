//! The settings of a run, read from the command line.

use std::time::Duration;

use bytes::Bytes;
use clap::ArgMatches;

use super::keys::{Distribution, KeySpace};
use super::schedule::{End, Length};
use crate::terminal::args::{parse_duration, text};
use crate::terminal::error::CommandError;

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Workload {
    Put,
    Get,
    /// Read a range.
    Range {
        keys: u64,
    },
    /// Write a key if it has not changed since it was last seen (compare-and-swap).
    Txn,
    Mixed {
        /// Percentage of reads.
        reads: u32,
    },
    Watch {
        watchers: u64,
        streams: u64,
    },
    LeaseGrant,
    /// Renew a lease; each client has its own.
    LeaseKeepAlive,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Preload {
    /// Write all keys if the workload reads keys and any are missing.
    Auto,
    All,
    None,
}

#[derive(Debug, Clone)]
pub struct Plan {
    pub name: String,
    pub workload: Workload,
    /// The number of clients. Each has at most one request in flight.
    pub clients: u64,
    /// The number of HTTP/2 connections; `None` means one per thread and endpoint.
    pub connections: Option<u64>,
    pub threads: u64,
    /// Operations per second; `None` means a closed loop.
    pub rate: Option<f64>,
    pub length: Length,
    pub space: KeySpace,
    pub value_size: usize,
    pub distribution: Distribution,
    pub distribution_name: String,
    pub seed: u64,
    pub serializable: bool,
    pub ttl_s: i64,
    pub leader_only: bool,
    pub preload: Preload,
    pub pids: Vec<u32>,
    /// Whether to report per-second statistics.
    pub seconds: bool,
}

/// 0 if the workload does not have this option.
fn number(matches: &ArgMatches, name: &str) -> u64 {
    matches.try_get_one(name).ok().flatten().copied().unwrap_or(0)
}

fn size(matches: &ArgMatches, name: &str) -> usize {
    usize::try_from(number(matches, name)).unwrap_or(usize::MAX)
}

impl Plan {
    pub fn new(name: &str, matches: &ArgMatches) -> Result<Plan, CommandError> {
        let plan = Plan {
            name: name.to_string(),
            workload: workload(name, matches),
            clients: number(matches, "clients"),
            connections: Some(number(matches, "connections")).filter(|count| *count > 0),
            threads: threads(number(matches, "threads")),
            rate: rate(matches)?,
            length: length(matches)?,
            space: space(matches)?,
            value_size: size(matches, "value-size"),
            distribution: distribution(matches)?,
            distribution_name: text(matches, "distribution").to_string(),
            seed: matches.get_one("seed").copied().unwrap_or_else(rand::random),
            serializable: matches
                .try_get_one::<String>("consistency")
                .is_ok_and(|given| given.is_some_and(|given| given == "s")),
            ttl_s: i64::try_from(number(matches, "ttl")).unwrap_or(i64::MAX),
            leader_only: text(matches, "target") == "leader",
            preload: match text(matches, "preload") {
                "all" => Preload::All,
                "none" => Preload::None,
                _ => Preload::Auto,
            },
            pids: matches.get_many("pids").unwrap_or_default().copied().collect(),
            seconds: matches.get_flag("seconds"),
        };
        if let Workload::Range { keys } = plan.workload
            && keys > plan.space.size
        {
            let reason = format!("--keys {keys}: must not exceed --key-space {}", plan.space.size);
            return Err(CommandError::bad_arguments(reason));
        }
        Ok(plan)
    }

    /// Whether the workload reads keys, which must exist.
    pub fn reads(&self) -> bool {
        matches!(
            self.workload,
            Workload::Get | Workload::Range { .. } | Workload::Txn | Workload::Mixed { .. }
        )
    }

    /// The number of keys at which an operation may start. A range must end within the key space.
    pub fn start_keys(&self) -> u64 {
        match self.workload {
            Workload::Range { keys } => self.space.size - keys + 1,
            _ => self.space.size,
        }
    }
}

fn workload(name: &str, matches: &ArgMatches) -> Workload {
    match name {
        "put" => Workload::Put,
        "get" => Workload::Get,
        "range" => Workload::Range {
            keys: number(matches, "keys"),
        },
        "txn" => Workload::Txn,
        "mixed" => Workload::Mixed {
            reads: u32::try_from(number(matches, "reads")).unwrap_or(100),
        },
        "watch" => {
            let watchers = number(matches, "watchers");
            let streams = match number(matches, "streams") {
                0 => watchers,
                streams => streams.min(watchers),
            };
            Workload::Watch { watchers, streams }
        }
        "lease-grant" => Workload::LeaseGrant,
        _ => Workload::LeaseKeepAlive,
    }
}

fn threads(given: u64) -> u64 {
    match given {
        0 => std::thread::available_parallelism().map_or(1, |cores| cores.get() as u64),
        threads => threads,
    }
}

fn rate(matches: &ArgMatches) -> Result<Option<f64>, CommandError> {
    match matches.get_one::<f64>("rate") {
        Some(rate) if *rate > 0.0 && *rate <= 1e9 => Ok(Some(*rate)),
        Some(rate) => Err(CommandError::bad_arguments(format!(
            "--rate {rate}: expected operations per second, above 0 and at most 1e9"
        ))),
        None => Ok(None),
    }
}

fn length(matches: &ArgMatches) -> Result<Length, CommandError> {
    let end = match number(matches, "total") {
        0 => End::After(parse_duration("duration", text(matches, "duration"))?),
        total => End::Total(total),
    };
    if end == End::After(Duration::ZERO) {
        return Err(CommandError::bad_arguments(
            "--duration 0s: must be greater than zero",
        ));
    }
    Ok(Length {
        warmup: parse_duration("warmup", text(matches, "warmup"))?,
        end,
    })
}

fn space(matches: &ArgMatches) -> Result<KeySpace, CommandError> {
    let prefix = Bytes::from(text(matches, "key-prefix").to_string());
    let key_size = size(matches, "key-size");
    let keys = number(matches, "key-space");
    KeySpace::new(prefix, key_size, keys).ok_or_else(|| {
        let reason = format!("--key-size {key_size} is too small for the prefix and {keys} distinct keys");
        CommandError::bad_arguments(reason)
    })
}

fn distribution(matches: &ArgMatches) -> Result<Distribution, CommandError> {
    let skew = matches.get_one("skew").copied().unwrap_or_default();
    match text(matches, "distribution") {
        "sequential" => Ok(Distribution::Sequential),
        "zipf" if (0.0..=100.0).contains(&skew) => Ok(Distribution::Zipf { skew }),
        "zipf" => Err(CommandError::bad_arguments(format!(
            "--skew {skew}: must be between 0 and 100"
        ))),
        _ => Ok(Distribution::Uniform),
    }
}

#[cfg(test)]
pub fn plan(line: &str) -> Result<Plan, CommandError> {
    let words = std::iter::once("bench").chain(line.split(' '));
    let matches = super::args::command().get_matches_from(words);
    let (name, matches) = matches.subcommand().expect("a workload");
    Plan::new(name, matches)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_have_defaults() {
        let plan = plan("put").expect("no option is needed");
        assert_eq!((plan.clients, plan.connections, plan.rate), (1, None, None));
        assert_eq!((plan.value_size, plan.space.size), (256, 100_000));
        assert_eq!(plan.length.end, End::After(Duration::from_secs(10)));
        assert!(!plan.serializable && !plan.leader_only && !plan.reads());
    }

    #[test]
    fn workloads_have_their_own_options() {
        let workload = |line: &str| plan(line).expect("good options").workload;
        assert_eq!(workload("mixed --reads 50"), Workload::Mixed { reads: 50 });
        assert_eq!(workload("range --keys 10"), Workload::Range { keys: 10 });
        let watchers = 7;
        let streams = 7;
        assert_eq!(
            workload("watch --watchers 7"),
            Workload::Watch { watchers, streams }
        );
        assert_eq!(
            plan("range --keys 10 --key-space 10").expect("good").start_keys(),
            1
        );
        assert!(plan("get --consistency s").expect("good").serializable);
        assert_eq!(plan("put --pids 1,2 --pid 3").expect("good").pids, [1, 2, 3]);
        assert_eq!(plan("put --total 5").expect("good").length.end, End::Total(5));
    }

    #[test]
    fn invalid_options_are_refused() {
        for line in [
            "put --rate 0",
            "put --rate nan",
            "put --duration 0s",
            "put --key-size 8",
            "range --keys 11 --key-space 10",
            "get --distribution zipf --skew=-1",
        ] {
            assert!(plan(line).is_err(), "{line}");
        }
    }
}
