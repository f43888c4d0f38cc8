//! `endpoint status`, `endpoint health`, `endpoint hashkv`, and `health`.

use std::process::ExitCode;
use std::time::Instant;

use pontoon_proto::pb::etcdserverpb::HashKvRequest;

use crate::terminal::context::Context;
use crate::terminal::error::{CommandError, exit};
use crate::terminal::format::{EndpointHash, EndpointHealth, EndpointStatus, OutputFormat, PerEndpoint};
use crate::terminal::health::check_health;
use crate::terminal::output;

/// Query each endpoint: status, health, hashkv; exits with 1 if any does not respond
#[derive(clap::Args)]
pub struct Args {
    /// Query all cluster members at their advertised client URLs
    #[arg(long, global = true)]
    cluster: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(clap::Subcommand)]
enum Command {
    /// Show each endpoint's version, database size, leader and Raft index
    Status,
    /// Check the health of each endpoint; exits with 1 if any is unhealthy
    Health,
    /// Show each endpoint's key-value hash, which should be equal on all members
    Hashkv {
        /// Hash up to this revision; the latest if omitted
        #[arg(long, value_name = "N", allow_negative_numbers = true)]
        rev: Option<i64>,
    },
}

pub async fn run(context: &Context, args: Args) -> Result<ExitCode, CommandError> {
    let endpoints = endpoints(context, args.cluster).await?;
    match args.command {
        Command::Status => status(context, endpoints).await,
        Command::Health => health(context, endpoints).await,
        Command::Hashkv { rev } => hash_kv(context, endpoints, rev.unwrap_or(0)).await,
    }
}

/// The client's endpoints or, with `--cluster`, those that the members advertise.
pub async fn endpoints(context: &Context, cluster: bool) -> Result<Vec<String>, CommandError> {
    if !cluster {
        return Ok(context.client.endpoints().to_vec());
    }
    let members = context.client.member_list().await?.members;
    Ok(members
        .into_iter()
        .flat_map(|member| member.client_ur_ls)
        .collect())
}

fn exit_code(failed: bool) -> ExitCode {
    ExitCode::from(if failed { exit::ERROR } else { 0 })
}

async fn status(context: &Context, endpoints: Vec<String>) -> Result<ExitCode, CommandError> {
    let mut responses = Vec::new();
    let mut failed = false;
    for endpoint in endpoints {
        match context.client.of(&endpoint)?.status().await {
            Ok(response) => responses.push(EndpointStatus { endpoint, response }),
            Err(error) => {
                output::error_line(format!(
                    "Failed to get the status of endpoint {endpoint} ({error})"
                ));
                failed = true;
            }
        }
    }
    let responses = PerEndpoint(responses);
    context.print(responses.lines(), &responses)?;
    Ok(exit_code(failed))
}

async fn hash_kv(context: &Context, endpoints: Vec<String>, revision: i64) -> Result<ExitCode, CommandError> {
    let mut responses = Vec::new();
    let mut failed = false;
    for endpoint in endpoints {
        match context
            .client
            .of(&endpoint)?
            .hash_kv(HashKvRequest { revision })
            .await
        {
            Ok(response) => responses.push(EndpointHash { endpoint, response }),
            Err(error) => {
                output::error_line(format!("Failed to get the hash of endpoint {endpoint} ({error})"));
                failed = true;
            }
        }
    }
    let responses = PerEndpoint(responses);
    context.print(responses.lines(), &responses)?;
    Ok(exit_code(failed))
}

async fn health(context: &Context, endpoints: Vec<String>) -> Result<ExitCode, CommandError> {
    let mut responses = Vec::new();
    let mut healthy = true;
    for endpoint in endpoints {
        let started = Instant::now();
        let error = check_health(&context.client.of(&endpoint)?)
            .await
            .err()
            .unwrap_or_default();
        let took = format!("{:?}", started.elapsed());
        healthy &= error.is_empty();
        let health = EndpointHealth {
            endpoint,
            error,
            took,
        };
        if context.format == OutputFormat::Simple {
            print_health(&health)?;
        }
        responses.push(health);
    }
    let responses = PerEndpoint(responses);
    context.print(Vec::new(), &responses)?;
    if !healthy {
        output::error_line("Error: unhealthy cluster");
    }
    Ok(exit_code(!healthy))
}

fn print_health(health: &EndpointHealth) -> Result<(), CommandError> {
    let EndpointHealth {
        endpoint,
        error,
        took,
    } = health;
    if error.is_empty() {
        return output::line(format!(
            "{endpoint} is healthy: successfully committed proposal: took = {took}"
        ));
    }
    output::error_line(format!(
        "{endpoint} is unhealthy: failed to commit proposal: {error}"
    ));
    Ok(())
}

/// `pontoon health`, for container health checks.
pub async fn local_health(context: &Context) -> Result<ExitCode, CommandError> {
    let started = Instant::now();
    match check_health(&context.client).await {
        Ok(()) => output::line(format!("healthy: took {:?}", started.elapsed()))?,
        Err(error) => {
            output::error_line(format!("unhealthy: {error}"));
            return Ok(exit_code(true));
        }
    }
    Ok(ExitCode::SUCCESS)
}
