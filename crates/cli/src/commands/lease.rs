//! `lease`: grant, revoke, timetolive, list, keep-alive.

use std::time::Duration;

use pontoon_client::clock::{BootInstant, sleep_until, timeout_at};
use pontoon_client::{ClientError, retry};
use pontoon_proto::pb::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveResponse, LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
};

use crate::terminal::args::{parse_decimal, parse_lease_id};
use crate::terminal::context::Context;
use crate::terminal::error::{CommandError, Exit};
use crate::terminal::format::OutputFormat;
use crate::terminal::output;
use crate::terminal::program::Program;

/// Keeps the deadline within the range of the clock.
const MAX_FIRST_RENEWAL: Duration = Duration::from_hours(24);

/// Manage leases: grant, revoke, timetolive, list, keep-alive
#[derive(clap::Subcommand)]
pub enum Command {
    /// Create a lease
    Grant {
        /// Time to live, in seconds
        ttl: String,
    },
    /// Revoke a lease and delete its keys
    Revoke {
        /// Lease ID, in hexadecimal
        id: String,
    },
    /// Show the remaining TTL of a lease
    #[command(name = "timetolive")]
    TimeToLive {
        /// Lease ID, in hexadecimal
        id: String,
        /// Also show the attached keys
        #[arg(long)]
        keys: bool,
    },
    /// List the leases
    List,
    /// Keep renewing a lease until it is revoked; exits with 2 if it does not exist or cannot be renewed
    KeepAlive {
        /// Lease ID, in hexadecimal
        id: String,
        /// Renew the lease once
        #[arg(long)]
        once: bool,
    },
}

impl Command {
    /// Whether etcdctl has no timeout for this command.
    pub fn waits_in_etcdctl(&self) -> bool {
        matches!(
            self,
            Command::TimeToLive { .. } | Command::List | Command::KeepAlive { once: true, .. }
        )
    }
}

/// etcdctl reports every failure of the commands without a timeout as one of the connection.
fn read_error(error: ClientError) -> CommandError {
    CommandError::from(error).in_etcd(Exit::Login)
}

pub async fn run(context: &Context, command: Command) -> Result<(), CommandError> {
    match command {
        Command::Grant { ttl } => grant(context, parse_decimal("TTL", &ttl)?).await,
        Command::Revoke { id } => revoke(context, parse_lease_id(&id)?).await,
        Command::TimeToLive { id, keys } => time_to_live(context, parse_lease_id(&id)?, keys).await,
        Command::List => list(context).await,
        Command::KeepAlive { id, once: true } => renew(context, parse_lease_id(&id)?).await,
        Command::KeepAlive { id, once: false } => keep_alive(context, parse_lease_id(&id)?).await,
    }
}

async fn grant(context: &Context, ttl: i64) -> Result<(), CommandError> {
    let request = LeaseGrantRequest { ttl, id: 0 };
    let response = context.client.lease_grant(request).await?;
    let message = format!("lease {:016x} granted with TTL({}s)", response.id, response.ttl);
    context.print_line(message, &response)
}

async fn revoke(context: &Context, id: i64) -> Result<(), CommandError> {
    let revoked = context.client.lease_revoke(LeaseRevokeRequest { id }).await;
    let response = revoked.map_err(|error| match error {
        ClientError::Server(status) => {
            CommandError::other(format!("failed to revoke lease ({})", status.message()))
        }
        error => error.into(),
    })?;
    context.print_line(format!("lease {id:016x} revoked"), &response)
}

async fn time_to_live(context: &Context, id: i64, keys: bool) -> Result<(), CommandError> {
    let response = context
        .client
        .lease_time_to_live(LeaseTimeToLiveRequest { id, keys })
        .await
        .map_err(read_error)?;
    if response.granted_ttl == 0 && response.ttl == -1 {
        return context.print_line(format!("lease {id:016x} already expired"), &response);
    }
    let mut message = format!(
        "lease {id:016x} granted with TTL({}s), remaining({}s)",
        response.granted_ttl, response.ttl
    )
    .into_bytes();
    if keys {
        message.extend([b", attached keys([", &response.keys.join(&b' ')[..], b"])"].concat());
    }
    message.push(b'\n');
    context.print(message, &response)
}

async fn list(context: &Context) -> Result<(), CommandError> {
    let response = context
        .client
        .lease_leases(LeaseLeasesRequest {})
        .await
        .map_err(read_error)?;
    let ids = response.leases.iter().map(|lease| format!("{:016x}\n", lease.id));
    let message = format!(
        "found {} leases\n{}",
        response.leases.len(),
        ids.collect::<String>()
    );
    context.print(message.into_bytes(), &response)
}

async fn renew(context: &Context, id: i64) -> Result<(), CommandError> {
    let response = context
        .client
        .lease_keep_alive_once(id)
        .await
        .map_err(read_error)?;
    if response.ttl <= 0 {
        return Err(not_found());
    }
    print_renewal(context, &response)
}

/// The exit code is etcdctl's.
fn not_found() -> CommandError {
    CommandError::new(Exit::Login, "etcdserver: requested lease not found")
}

fn print_renewal(context: &Context, response: &LeaseKeepAliveResponse) -> Result<(), CommandError> {
    let LeaseKeepAliveResponse { id, ttl, .. } = response;
    context.print_line(format!("lease {id:016x} keepalived with TTL({ttl})"), response)
}

/// Ends when the lease is gone, or has not been renewed for as long as its TTL.
async fn keep_alive(context: &Context, id: i64) -> Result<(), CommandError> {
    let report = |error: &_| output::error_line(format!("keep-alive failed, retrying: {error}"));
    let mut limit = context.options.timeout.min(MAX_FIRST_RENEWAL);
    let mut renewed = BootInstant::now();
    let mut has_renewed = false;
    loop {
        let sent = BootInstant::now();
        let renewal = retry(report, || context.client.lease_keep_alive_once(id));
        let response = match timeout_at(renewed + limit, renewal).await {
            Some(response) => response?,
            None if Program::current().is_etcds() => break,
            None => {
                let message =
                    format!("no member has renewed lease {id:016x} for {limit:?}, so it may have expired");
                return Err(CommandError::new(Exit::Connection, message));
            }
        };
        if response.ttl <= 0 && !has_renewed && !Program::current().is_etcds() {
            return Err(not_found());
        } else if response.ttl <= 0 {
            break;
        }
        has_renewed = true;
        print_renewal(context, &response)?;
        renewed = sent;
        limit = Duration::from_secs(response.ttl.unsigned_abs());
        sleep_until(renewed + limit / 3).await;
    }
    if context.format == OutputFormat::Simple {
        output::line(format!("lease {id:016x} expired or revoked."))?;
    }
    Ok(())
}
