//! `lease`: grant, revoke, timetolive, list, keep-alive.

use std::process::ExitCode;
use std::time::Duration;

use clap::{ArgMatches, Command};
use pontoon_client::ClientError;
use pontoon_proto::pb::etcdserverpb::{
    LeaseGrantRequest, LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
};

use crate::terminal::args::{flag, parse_decimal, parse_lease_id, positional_text, text};
use crate::terminal::context::Context;
use crate::terminal::error::{CommandError, exit};
use crate::terminal::output;

/// Pause after a failed renewal.
const RETRY: Duration = Duration::from_millis(200);

pub fn commands() -> Vec<Command> {
    let id = || positional_text("id", "Lease ID, in hexadecimal").required(true);
    vec![
        Command::new("lease")
            .about("Manage leases: grant, revoke, timetolive, list, keep-alive")
            .subcommand_required(true)
            .arg_required_else_help(true)
            .subcommand(
                Command::new("grant")
                    .about("Create a lease")
                    .arg(positional_text("ttl", "Time to live, in seconds").required(true)),
            )
            .subcommand(
                Command::new("revoke")
                    .about("Revoke a lease and delete its keys")
                    .arg(id()),
            )
            .subcommand(
                Command::new("timetolive")
                    .about("Show the remaining TTL of a lease")
                    .arg(id())
                    .arg(flag("keys", "Also show the attached keys")),
            )
            .subcommand(Command::new("list").about("List the leases"))
            .subcommand(
                Command::new("keep-alive")
                    .about(
                        "Keep renewing a lease until it expires or is revoked, or the command is interrupted",
                    )
                    .arg(id())
                    .arg(flag(
                        "once",
                        "Renew the lease once; exits with 2 if it does not exist",
                    )),
            ),
    ]
}

pub async fn run(context: &Context, matches: &ArgMatches) -> Result<ExitCode, CommandError> {
    match matches.subcommand() {
        Some(("grant", matches)) => grant(context, matches).await?,
        Some(("revoke", matches)) => revoke(context, matches).await?,
        Some(("timetolive", matches)) => time_to_live(context, matches).await?,
        Some(("keep-alive", matches)) => keep_alive(context, matches).await?,
        _ => list(context).await?,
    }
    Ok(ExitCode::SUCCESS)
}

fn id(matches: &ArgMatches) -> Result<i64, CommandError> {
    parse_lease_id(text(matches, "id"))
}

async fn grant(context: &Context, matches: &ArgMatches) -> Result<(), CommandError> {
    let ttl = parse_decimal(matches, "ttl", "TTL")?;
    let request = LeaseGrantRequest { ttl, id: 0 };
    let response = context.client.lease_grant(request).await?;
    let message = format!("lease {:016x} granted with TTL({}s)", response.id, response.ttl);
    context.print_line(message, &response)
}

async fn revoke(context: &Context, matches: &ArgMatches) -> Result<(), CommandError> {
    let id = id(matches)?;
    let revoked = context.client.lease_revoke(LeaseRevokeRequest { id }).await;
    let response = revoked.map_err(|error| match error {
        ClientError::Server(status) => {
            CommandError::other(format!("failed to revoke lease ({})", status.message()))
        }
        error => error.into(),
    })?;
    context.print_line(format!("lease {id:016x} revoked"), &response)
}

async fn time_to_live(context: &Context, matches: &ArgMatches) -> Result<(), CommandError> {
    let id = id(matches)?;
    let keys = matches.get_flag("keys");
    let response = context
        .client
        .lease_time_to_live(LeaseTimeToLiveRequest { id, keys })
        .await?;
    if response.granted_ttl == 0 && response.ttl == -1 {
        return context.print_line(format!("lease {id:016x} already expired"), &response);
    }
    let mut message = format!(
        "lease {id:016x} granted with TTL({}s), remaining({}s)",
        response.granted_ttl, response.ttl
    );
    if keys {
        let keys = response.keys.iter().map(|key| String::from_utf8_lossy(key));
        message += &format!(", attached keys([{}])", keys.collect::<Vec<_>>().join(" "));
    }
    context.print_line(message, &response)
}

async fn list(context: &Context) -> Result<(), CommandError> {
    let response = context.client.lease_leases(LeaseLeasesRequest {}).await?;
    let ids = response.leases.iter().map(|lease| format!("{:016x}\n", lease.id));
    let message = format!(
        "found {} leases\n{}",
        response.leases.len(),
        ids.collect::<String>()
    );
    context.print(message.into_bytes(), &response)
}

async fn keep_alive(context: &Context, matches: &ArgMatches) -> Result<(), CommandError> {
    let id = id(matches)?;
    let once = matches.get_flag("once");
    loop {
        let response = match context.client.lease_keep_alive_once(id).await {
            Ok(response) => response,
            // Another member may answer before the lease expires.
            Err(error) if !once && error.is_retryable() => {
                output::error_line(format!("keep-alive failed, retrying: {error}"));
                tokio::time::sleep(RETRY).await;
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        match (response.ttl, once) {
            (..=0, true) => {
                let gone = "etcdserver: requested lease not found";
                return Err(CommandError::new(exit::BAD_CONNECTION, gone));
            }
            (..=0, false) => return output::line(format!("lease {id:016x} expired or revoked.")),
            (ttl, _) => {
                context.print_line(format!("lease {id:016x} keepalived with TTL({ttl})"), &response)?
            }
        }
        if once {
            return Ok(());
        }
        let interval = Duration::from_secs(response.ttl.unsigned_abs()) / 3;
        tokio::time::sleep(interval).await;
    }
}
