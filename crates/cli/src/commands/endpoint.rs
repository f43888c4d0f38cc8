//! `endpoint status`, `endpoint health`, `endpoint hashkv`, and `health`.

use std::process::ExitCode;
use std::time::Instant;

use futures::future::try_join_all;
use pontoon_client::{Client, ClientError};
use pontoon_proto::pb::etcdserverpb::HashKvRequest;

use crate::terminal::context::Context;
use crate::terminal::error::{CommandError, Exit, failure_if};
use crate::terminal::format::{EndpointHealth, EndpointResponse, OutputFormat, PerEndpoint};
use crate::terminal::health::check_health;
use crate::terminal::output;
use crate::terminal::program::Program;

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
    if Program::current().is_etcds() && !matches!(args.command, Command::Health) {
        // etcdctl logs in first, and has another exit code if that fails.
        context.client.token_to_lend().await?;
    }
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
    let list = context.client.member_list().await;
    let members = list
        .map_err(|error| CommandError::from(error).in_etcd(Exit::Error))?
        .members;
    Ok(context
        .reachable(members)
        .into_iter()
        .flat_map(|member| member.client_ur_ls)
        .collect())
}

/// Sends a request to all endpoints concurrently, and returns the responses in their order.
async fn query_all<T>(
    context: &Context,
    endpoints: Vec<String>,
    query: impl AsyncFn(Client) -> T,
) -> Result<Vec<(String, T)>, ClientError> {
    let query = &query;
    try_join_all(endpoints.into_iter().map(|endpoint| async move {
        let response = query(context.client.of(&endpoint)?).await;
        Ok((endpoint, response))
    }))
    .await
}

/// Reports the endpoints that have failed, and returns the responses of the others.
fn successes<T>(
    what: &str,
    results: Vec<(String, Result<T, ClientError>)>,
) -> (PerEndpoint<EndpointResponse<T>>, ExitCode) {
    let count = results.len();
    let mut responses = Vec::new();
    for (endpoint, result) in results {
        match result {
            Ok(response) => responses.push(EndpointResponse { endpoint, response }),
            Err(error) => output::error_line(format!(
                "Failed to get the {what} of endpoint {endpoint} ({error})"
            )),
        }
    }
    let code = failure_if(responses.len() < count);
    (PerEndpoint(responses), code)
}

async fn status(context: &Context, endpoints: Vec<String>) -> Result<ExitCode, CommandError> {
    let results = query_all(context, endpoints, async |client| client.status().await).await?;
    let (responses, code) = successes("status", results);
    context.print(responses.lines(), &responses)?;
    Ok(code)
}

async fn hash_kv(context: &Context, endpoints: Vec<String>, revision: i64) -> Result<ExitCode, CommandError> {
    let hash = async |client: Client| client.hash_kv(HashKvRequest { revision }).await;
    let (responses, code) = successes("hash", query_all(context, endpoints, hash).await?);
    context.print(responses.lines(), &responses)?;
    Ok(code)
}

async fn health(context: &Context, endpoints: Vec<String>) -> Result<ExitCode, CommandError> {
    let started = Instant::now();
    let check = async |client| (check_health(&client).await, started.elapsed());
    let row = |(endpoint, (result, took)): (String, (Result<(), String>, _))| EndpointHealth {
        endpoint,
        error: result.err().unwrap_or_default(),
        took: format!("{took:?}"),
    };
    let responses = Vec::from_iter(query_all(context, endpoints, check).await?.into_iter().map(row));
    let is_healthy = responses.iter().all(|health| health.error.is_empty());
    if context.format == OutputFormat::Simple {
        responses.iter().try_for_each(print_health)?;
    }
    context.print(Vec::new(), &PerEndpoint(responses))?;
    if !is_healthy {
        output::error_line("Error: unhealthy cluster");
    }
    Ok(failure_if(!is_healthy))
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
            return Ok(Exit::Error.into());
        }
    }
    Ok(ExitCode::SUCCESS)
}
