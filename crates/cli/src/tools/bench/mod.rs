//! `pontoon bench`: benchmarks an etcd v3 endpoint, either Pontoon or etcd.
//!
//! ```text
//! Plan ──► Workers: threads and their connections ──► prepare: keys that must exist
//!            │
//!            ├─► Clients ◄── Schedule: when operations start
//!            │      ├─────► GrpcClient: sends a call; wire: scans the response
//!            │      └─────► LoadStats: outcomes and latencies
//!            └─► Load: progress each second, the servers' CPU time, the end ──► Report
//! ```
//!
//! A load generator that needs as much CPU time as the servers on the same machine distorts the results. So
//! this one has its own gRPC client on h2, without tonic's layers ([`grpc_client::connection`],
//! [`grpc_client`]). It scans responses instead of decoding them ([`grpc_client::wire`]), and its threads
//! share nothing ([`workers`]).
//!
//! Memory depends on the number of clients and threads, not on the number of operations. Only `txn` keeps a revision
//! for each key.

pub mod args;
pub mod client;
pub mod fan_out;
pub mod grpc_client;
pub mod keys;
pub mod load;
pub mod plan;
pub mod prepare;
pub mod processes;
pub mod report;
pub mod schedule;
pub mod stats;
pub mod workers;

use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::AtomicI64;

pub use args::command;
use clap::ArgMatches;
use client::Shared;
use fan_out::FanOut;
use keys::ValuePool;
use load::Load;
use plan::{Plan, Workload};
use processes::Usage;
use report::Report;
use workers::Workers;

use crate::terminal::context::Context;
use crate::terminal::error::{CommandError, exit};
use crate::terminal::format::{OutputFormat, Printable};

pub async fn run(context: &Context, matches: &ArgMatches) -> Result<ExitCode, CommandError> {
    let Some((name, matches)) = matches.subcommand() else {
        return Ok(ExitCode::SUCCESS);
    };
    let plan = Plan::new(name, matches)?;
    // Fails early if a process or the output format is not supported.
    Usage::read_all(&plan.pids)?;
    if matches!(context.format, OutputFormat::Fields | OutputFormat::Protobuf) {
        return Err(context.unsupported_format());
    }
    let endpoints = if plan.leader_only {
        vec![leader(context).await?]
    } else {
        context.client.endpoints().to_vec()
    };
    let workers = Workers::open(context, &plan, &endpoints).await?;
    let shared = Arc::new(shared_state(context, plan.clone()));
    prepare::prepare(&workers, &shared).await?;
    let load = Load::begin(&workers, shared).await?;
    let report = Report {
        plan,
        endpoints,
        connections: workers.connection_count,
        results: load.finish(context.options.timeout).await?,
    };
    let table = report.table().unwrap_or_default();
    context.print(table.into_bytes(), &report)?;
    Ok(ExitCode::from(match report.results.stats.answered {
        0 => exit::ERROR,
        _ => 0,
    }))
}

async fn leader(context: &Context) -> Result<String, CommandError> {
    for endpoint in context.client.endpoints() {
        let status = context.client.of(endpoint)?.status().await?;
        let own = status.header.as_ref().map_or(0, |header| header.member_id);
        if status.leader == own && own != 0 {
            return Ok(endpoint.clone());
        }
    }
    Err(CommandError::other(
        "no endpoint is the leader: list all members in --endpoints",
    ))
}

fn shared_state(context: &Context, plan: Plan) -> Shared {
    let revisions = match plan.workload {
        Workload::Txn => plan.space.size,
        _ => 0,
    };
    let fan_out = match plan.workload {
        Workload::Watch { watchers, .. } => Some(Arc::new(FanOut::new(watchers))),
        _ => None,
    };
    Shared {
        values: ValuePool::new(plan.value_size, plan.seed),
        timeout: context.options.timeout,
        revisions: (0..revisions).map(|_| AtomicI64::new(0)).collect(),
        fan_out,
        plan,
    }
}
