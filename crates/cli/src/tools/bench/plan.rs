//! The settings of a run, read from the command line.

use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;

use super::args::{Args, Consistency, DistributionKind, KeyArgs, LoadArgs, Preload, Target, WorkloadArgs};
use super::keys::{Distribution, KeySpace};
use super::schedule::{End, Length};
use crate::terminal::args::parse_duration;
use crate::terminal::error::CommandError;

/// The sizes of Kubernetes objects.
const OBJECT_SIZES: RangeInclusive<usize> = (2 << 10)..=(8 << 10);

/// The default of kube-apiserver's `--event-ttl`.
const EVENT_TTL_S: i64 = 3600;

#[derive(Debug, Clone, Copy, PartialEq)]
pub struct KubernetesSettings {
    pub watchers: u64,
    /// Lists per 1,000 operations.
    pub lists: u64,
    /// Zero disables compaction.
    pub compact_every: Duration,
}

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
        reads: u64,
    },
    Watch {
        watchers: u64,
        streams: u64,
    },
    LeaseGrant,
    /// Renew a lease; each client has its own.
    LeaseKeepAlive,
    Kubernetes(KubernetesSettings),
}

#[derive(Debug, Clone)]
pub struct Plan {
    pub name: &'static str,
    pub workload: Workload,
    /// The number of clients. Each has at most one request in flight.
    pub clients: u64,
    /// The number of HTTP/2 connections; `None` means one per thread and endpoint.
    pub connections: Option<u64>,
    pub threads: u64,
    /// Operations per second; `None` means a closed loop.
    pub rate: Option<f64>,
    /// Whether latency includes the time that a due operation waited for a free client.
    pub measures_queueing: bool,
    pub length: Length,
    pub space: KeySpace,
    pub value_size: usize,
    pub distribution: Distribution,
    pub seed: u64,
    pub serializable: bool,
    pub ttl_s: i64,
    pub leader_only: bool,
    pub preload: Preload,
    pub pids: Vec<u32>,
    /// Whether to report per-second statistics.
    pub seconds: bool,
}

impl Plan {
    pub fn new(args: Args) -> Result<Plan, CommandError> {
        let serializable = match &args.workload {
            WorkloadArgs::Get(read) | WorkloadArgs::Range { read, .. } | WorkloadArgs::Mixed { read, .. } => {
                read.consistency == Consistency::Serializable
            }
            _ => false,
        };
        let ttl_s = match &args.workload {
            WorkloadArgs::LeaseGrant(lease) | WorkloadArgs::LeaseKeepAlive(lease) => lease.ttl as i64,
            WorkloadArgs::Kubernetes { .. } => EVENT_TTL_S,
            _ => 0,
        };
        let (name, workload, args) = match args.workload {
            WorkloadArgs::Put(common) => ("put", Workload::Put, common),
            WorkloadArgs::Get(read) => ("get", Workload::Get, read.common),
            WorkloadArgs::Range { keys, read } => ("range", Workload::Range { keys }, read.common),
            WorkloadArgs::Txn(common) => ("txn", Workload::Txn, common),
            WorkloadArgs::Mixed { reads, read } => ("mixed", Workload::Mixed { reads }, read.common),
            WorkloadArgs::Watch {
                watchers,
                streams,
                common,
            } => {
                let streams = if streams == 0 {
                    watchers
                } else {
                    streams.min(watchers)
                };
                ("watch", Workload::Watch { watchers, streams }, common)
            }
            WorkloadArgs::LeaseGrant(lease) => ("lease-grant", Workload::LeaseGrant, lease.common),
            WorkloadArgs::LeaseKeepAlive(lease) => {
                ("lease-keep-alive", Workload::LeaseKeepAlive, lease.common)
            }
            WorkloadArgs::Kubernetes {
                watchers,
                lists,
                compact_every,
                common,
            } => {
                let settings = KubernetesSettings {
                    watchers,
                    lists,
                    compact_every: parse_duration("compact-every", &compact_every)?,
                };
                ("kubernetes", Workload::Kubernetes(settings), common)
            }
        };
        let plan = Plan {
            name,
            workload,
            clients: args.load.clients,
            connections: Some(args.load.connections).filter(|count| *count > 0),
            threads: threads(args.load.threads),
            rate: rate(args.load.rate)?,
            measures_queueing: true,
            length: length(&args.load)?,
            space: space(&args.keys)?,
            value_size: args.keys.value_size as usize,
            distribution: distribution(&args.keys)?,
            seed: args.keys.seed.unwrap_or_else(rand::random),
            serializable,
            ttl_s,
            leader_only: args.load.target == Target::Leader,
            preload: args.keys.preload,
            pids: args.report.pids,
            seconds: args.report.seconds,
        };
        if let Workload::Range { keys } = plan.workload
            && keys > plan.space.size
        {
            let reason = format!("--keys {keys}: must not exceed --key-space {}", plan.space.size);
            return Err(CommandError::bad_arguments(reason));
        }
        Ok(plan)
    }

    /// A plan that puts a new key with each operation and measures from the start. Latency covers only the
    /// request itself, as in etcdctl.
    pub fn unique_puts(prefix: &str, value_size: usize, clients: u64, rate: Option<f64>, end: End) -> Plan {
        let space = KeySpace::new(prefix.to_string().into(), prefix.len() + 12, 10_u64.pow(11));
        Plan {
            name: "put",
            workload: Workload::Put,
            clients,
            connections: None,
            threads: threads(0),
            rate,
            measures_queueing: false,
            length: Length {
                warmup: Duration::ZERO,
                end,
            },
            space: space.expect("the key numbers fit in 12 digits"),
            value_size,
            distribution: Distribution::Sequential,
            seed: 0,
            serializable: false,
            ttl_s: 0,
            leader_only: false,
            preload: Preload::None,
            pids: Vec::new(),
            seconds: false,
        }
    }

    /// Whether the workload reads keys, which must exist.
    pub fn reads(&self) -> bool {
        matches!(
            self.workload,
            Workload::Get
                | Workload::Range { .. }
                | Workload::Txn
                | Workload::Mixed { .. }
                | Workload::Kubernetes(_)
        )
    }

    /// Whether the workload needs the revision of each key.
    pub fn compares_revisions(&self) -> bool {
        matches!(self.workload, Workload::Txn | Workload::Kubernetes(_))
    }

    /// The number of watchers, and the number of streams that they share.
    pub fn watchers_and_streams(&self) -> (u64, u64) {
        match self.workload {
            Workload::Watch { watchers, streams } => (watchers, streams),
            Workload::Kubernetes(settings) => (settings.watchers, settings.watchers),
            _ => (0, 0),
        }
    }

    /// The sizes of the values in the key space.
    pub fn value_sizes(&self) -> RangeInclusive<usize> {
        match self.workload {
            Workload::Kubernetes(_) => OBJECT_SIZES,
            _ => self.value_size..=self.value_size,
        }
    }

    /// The number of keys at which an operation may start. A range must end within the key space.
    pub fn start_keys(&self) -> u64 {
        match self.workload {
            Workload::Range { keys } => self.space.size - keys + 1,
            _ => self.space.size,
        }
    }
}

fn threads(given: u64) -> u64 {
    match given {
        0 => std::thread::available_parallelism().map_or(1, |cores| cores.get() as u64),
        threads => threads,
    }
}

fn rate(given: Option<f64>) -> Result<Option<f64>, CommandError> {
    match given {
        Some(rate) if rate > 0.0 && rate <= 1e9 => Ok(Some(rate)),
        Some(rate) => Err(CommandError::bad_arguments(format!(
            "--rate {rate}: expected operations per second, above 0 and at most 1e9"
        ))),
        None => Ok(None),
    }
}

fn length(args: &LoadArgs) -> Result<Length, CommandError> {
    let end = match args.total {
        0 => End::After(parse_duration("duration", &args.duration)?),
        total => End::Total(total),
    };
    if end == End::After(Duration::ZERO) {
        return Err(CommandError::bad_arguments(
            "--duration 0s: must be greater than zero",
        ));
    }
    Ok(Length {
        warmup: parse_duration("warmup", &args.warmup)?,
        end,
    })
}

fn space(args: &KeyArgs) -> Result<KeySpace, CommandError> {
    let prefix = Bytes::from(args.key_prefix.clone());
    let key_size = args.key_size as usize;
    let keys = args.key_space;
    KeySpace::new(prefix, key_size, keys).ok_or_else(|| {
        let reason = format!("--key-size {key_size} is too small for the prefix and {keys} distinct keys");
        CommandError::bad_arguments(reason)
    })
}

fn distribution(args: &KeyArgs) -> Result<Distribution, CommandError> {
    let skew = args.skew;
    match args.distribution {
        DistributionKind::Uniform => Ok(Distribution::Uniform),
        DistributionKind::Sequential => Ok(Distribution::Sequential),
        DistributionKind::Zipf if (0.0..=100.0).contains(&skew) => Ok(Distribution::Zipf { skew }),
        DistributionKind::Zipf => Err(CommandError::bad_arguments(format!(
            "--skew {skew}: must be between 0 and 100"
        ))),
    }
}

#[cfg(test)]
pub fn plan(line: &str) -> Result<Plan, CommandError> {
    use clap::{Args as _, FromArgMatches};

    let command = Args::augment_args(clap::Command::new("bench")).no_binary_name(true);
    Plan::new(Args::from_arg_matches(&command.get_matches_from(line.split(' '))).unwrap())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_have_defaults() {
        let plan = plan("put").unwrap();
        assert_eq!((plan.clients, plan.connections, plan.rate), (1, None, None));
        assert_eq!((plan.value_size, plan.space.size), (256, 100_000));
        assert_eq!(plan.length.end, End::After(Duration::from_secs(10)));
        assert!(!plan.serializable && !plan.leader_only && !plan.reads());
    }

    #[test]
    fn workloads_have_their_own_options() {
        let workload = |line: &str| plan(line).unwrap().workload;
        assert_eq!(workload("mixed --reads 50"), Workload::Mixed { reads: 50 });
        assert_eq!(workload("range --keys 10"), Workload::Range { keys: 10 });
        let watchers = 7;
        let streams = 7;
        assert_eq!(
            workload("watch --watchers 7"),
            Workload::Watch { watchers, streams }
        );
        assert_eq!(plan("range --keys 10 --key-space 10").unwrap().start_keys(), 1);
        assert!(plan("get --consistency s").unwrap().serializable);
        assert_eq!(plan("put --pids 1,2 --pids 3").unwrap().pids, [1, 2, 3]);
        assert_eq!(plan("put --total 5").unwrap().length.end, End::Total(5));
    }

    #[test]
    fn invalid_options_are_refused() {
        for line in [
            "put --rate 0",
            "put --rate nan",
            "put --duration 0s",
            "put --key-size 8",
            "kubernetes --compact-every soon",
            "range --keys 11 --key-space 10",
            "get --distribution zipf --skew=-1",
        ] {
            assert!(plan(line).is_err(), "{line}");
        }
    }
}
