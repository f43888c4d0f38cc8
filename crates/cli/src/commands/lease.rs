//! `lease`: grant, revoke, timetolive, list, keep-alive.

use std::time::Duration;

use pontoon_client::ClientError;
use pontoon_proto::pb::etcdserverpb::{
    LeaseGrantRequest, LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
};

use crate::terminal::args::{parse_decimal, parse_lease_id};
use crate::terminal::context::Context;
use crate::terminal::error::{CommandError, exit};
use crate::terminal::output;

/// Pause after a failed renewal.
const RETRY: Duration = Duration::from_millis(200);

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
    /// Keep renewing a lease until it expires or is revoked, or the command is interrupted
    KeepAlive {
        /// Lease ID, in hexadecimal
        id: String,
        /// Renew the lease once; exits with 2 if it does not exist
        #[arg(long)]
        once: bool,
    },
}

pub async fn run(context: &Context, command: Command) -> Result<(), CommandError> {
    match command {
        Command::Grant { ttl } => grant(context, parse_decimal("TTL", &ttl)?).await,
        Command::Revoke { id } => revoke(context, parse_lease_id(&id)?).await,
        Command::TimeToLive { id, keys } => time_to_live(context, parse_lease_id(&id)?, keys).await,
        Command::List => list(context).await,
        Command::KeepAlive { id, once } => keep_alive(context, parse_lease_id(&id)?, once).await,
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

async fn keep_alive(context: &Context, id: i64, once: bool) -> Result<(), CommandError> {
    loop {
        let response = match context.client.lease_keep_alive_once(id).await {
            Ok(response) => response,
            // Another member may respond before the lease expires.
            Err(error) if !once && error.is_retryable() => {
                output::error_line(format!("keep-alive failed, retrying: {error}"));
                tokio::time::sleep(RETRY).await;
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        match (response.ttl, once) {
            (..=0, true) => {
                let message = "etcdserver: requested lease not found";
                return Err(CommandError::new(exit::BAD_CONNECTION, message));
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
