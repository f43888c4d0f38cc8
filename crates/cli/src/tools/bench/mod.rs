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
//! Memory depends on the number of clients and threads, not on the number of operations. Only `txn` and
//! `kubernetes` keep a revision for each key.

pub mod args;
pub mod client;
pub mod fan_out;
pub mod grpc_client;
pub mod keys;
pub mod kubernetes;
mod kubernetes_requests;
pub mod load;
mod other_keys;
pub mod plan;
pub mod prepare;
pub mod processes;
pub mod report;
pub mod schedule;
pub mod stats;
pub mod workers;

use std::future::pending;
use std::process::ExitCode;
use std::sync::Arc;

pub use args::Args;
use client::Shared;
use load::Load;
use other_keys::OtherKeys;
use plan::{Plan, Workload};
use processes::Usage;
use report::Report;
use workers::Workers;

use super::status;
use crate::terminal::context::Context;
use crate::terminal::error::{CommandError, failure_if};
use crate::terminal::format::{OutputFormat, Printable};
use crate::terminal::output;

pub async fn run(context: &Context, args: Args) -> Result<ExitCode, CommandError> {
    let plan = Plan::new(args)?;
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
    let mut other_keys = match plan.workload {
        Workload::Kubernetes(settings) if !settings.compact_every.is_zero() => {
            Some(OtherKeys::watch(&context.client, &plan.space).await?)
        }
        _ => None,
    };
    warn_if_unoptimized(context, &endpoints).await;
    let workers = Workers::open(context, &plan, &endpoints).await?;
    let shared = Arc::new(Shared::new(plan.clone(), context.options.timeout));
    prepare::prepare(&workers, &shared).await?;
    let measured = async { Load::begin(&workers, shared).await?.finish(pending()).await };
    let intrusion = async {
        match &mut other_keys {
            Some(other_keys) => other_keys.written().await,
            None => pending().await,
        }
    };
    let results = tokio::select! {
        biased;
        error = intrusion => return Err(error),
        results = measured => results?,
    };
    let report = Report {
        plan,
        endpoints,
        connections: workers.connection_count,
        results,
    };
    let table = report.table().unwrap_or_default();
    context.print(table.into_bytes(), &report)?;
    Ok(failure_if(report.results.stats.completed == 0))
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

/// Servers that do not report their build, such as etcd, get no warning.
async fn warn_if_unoptimized(context: &Context, endpoints: &[String]) {
    let warn = |subject: &str| {
        output::error_line(format!(
            "warning: {subject} is not a fully optimized build, so the figures are not representative; use \
             `cargo build --release`, or PONTOON_PROFILE=release with Docker Compose"
        ));
    };
    if !pontoon_proto::IS_FULLY_OPTIMIZED {
        warn("this benchmark client");
    }
    let check = async |endpoint: &String| {
        let metrics = status::metrics_at(&context.options, endpoint).await;
        if metrics.is_ok_and(|metrics| metrics.value("pontoon_build_optimized") == Some(0.0)) {
            warn(&format!("the server at {endpoint}"));
        }
    };
    futures::future::join_all(endpoints.iter().map(check)).await;
}
