//! `endpoint status`, `endpoint health`, `endpoint hashkv`, and `health`.

use std::process::ExitCode;
use std::time::Instant;

use clap::{ArgMatches, Command};
use pontoon_proto::pb::etcdserverpb::HashKvRequest;

use crate::terminal::args::{flag, int, number};
use crate::terminal::context::Context;
use crate::terminal::error::{CommandError, exit};
use crate::terminal::format::{EndpointHash, EndpointHealth, EndpointStatus, OutputFormat, PerEndpoint};
use crate::terminal::health::check_health;
use crate::terminal::output;

pub fn commands() -> Vec<Command> {
    let cluster = flag(
        "cluster",
        "Query all cluster members at their advertised client URLs",
    );
    vec![
        Command::new("endpoint")
            .about("Query each endpoint: status, health, hashkv; exits with 1 if any does not respond")
            .subcommand_required(true)
            .arg_required_else_help(true)
            .arg(cluster.global(true))
            .subcommand(
                Command::new("status")
                    .about("Show each endpoint's version, database size, leader and Raft index"),
            )
            .subcommand(
                Command::new("health")
                    .about("Check the health of each endpoint; exits with 1 if any is unhealthy"),
            )
            .subcommand(
                Command::new("hashkv")
                    .about("Show each endpoint's key-value hash, which should be equal on all members")
                    .arg(number("rev", "Hash up to this revision; the latest if omitted")),
            ),
        Command::new("health").about("Check whether a member is healthy; exits with 1 if not"),
    ]
}

pub async fn run(context: &Context, verb: &str, matches: &ArgMatches) -> Result<ExitCode, CommandError> {
    match matches.subcommand() {
        _ if verb == "health" => local_health(context).await,
        Some(("health", matches)) => health(context, matches).await,
        Some(("hashkv", matches)) => hash_kv(context, matches).await,
        Some((_, matches)) => status(context, matches).await,
        None => Ok(ExitCode::SUCCESS),
    }
}

/// The endpoints given, or with `--cluster` those that the members advertise.
pub async fn endpoints(context: &Context, matches: &ArgMatches) -> Result<Vec<String>, CommandError> {
    if !matches.get_flag("cluster") {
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

async fn status(context: &Context, matches: &ArgMatches) -> Result<ExitCode, CommandError> {
    let mut responses = Vec::new();
    let mut failed = false;
    for endpoint in endpoints(context, matches).await? {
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

async fn hash_kv(context: &Context, matches: &ArgMatches) -> Result<ExitCode, CommandError> {
    let mut responses = Vec::new();
    let mut failed = false;
    let revision = int(matches, "rev");
    for endpoint in endpoints(context, matches).await? {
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

async fn health(context: &Context, matches: &ArgMatches) -> Result<ExitCode, CommandError> {
    let mut responses = Vec::new();
    let mut healthy = true;
    for endpoint in endpoints(context, matches).await? {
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
async fn local_health(context: &Context) -> Result<ExitCode, CommandError> {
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
