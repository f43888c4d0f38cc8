//! `lock` and `elect`: distributed locks and leader election.
//!
//! The command itself waits in the queue (`queue.rs`), so it survives the failure of any member.
//!
//! Both depend on a [`Session`], a lease that is kept alive. If this process dies, the lease soon expires,
//! which releases the lock or the leadership. On a graceful exit, including Ctrl-C, it revokes the lease, so
//! the next waiter can proceed immediately.

mod queue;

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::ExitStatusExt;
use std::process::{ExitCode, ExitStatus};
use std::time::Duration;

use bytes::Bytes;
use pontoon_client::{ClientError, Session, retry};
use pontoon_proto::pb::etcdserverpb::{RangeRequest, RangeResponse};
use pontoon_proto::pb::v3electionpb::LeaderRequest;
use rustix::process::{Pid, kill_process};
use tokio::process::Child;

use crate::terminal::args::bytes_parser;
use crate::terminal::context::Context;
use crate::terminal::error::{CommandError, exit};
use crate::terminal::format::pair_lines;
use crate::terminal::output;
use crate::terminal::signals::Signals;

/// TTL of a candidate's lease, in seconds.
const ELECTION_TTL: i64 = 60;
/// Pause before the next attempt.
const RETRY: Duration = Duration::from_millis(200);

const HELP_LOCK: &str = "\
Acquires the lock, prints its key, and holds the lock until interrupted. If COMMAND is given, runs it while \
holding the lock, with the key in ETCD_LOCK_KEY and the revision in ETCD_LOCK_REV, and exits with its exit \
code.

If no member is reachable for the length of the TTL, the lock is lost and another client may acquire it. \
COMMAND is then terminated, and the exit code is 1.

Examples:
  pontoon lock backup -- ./backup.sh
  pontoon lock deploy --ttl 30 ./deploy --all";

const HELP_ELECT: &str = "\
With a proposal, campaigns until elected, prints its key and value, and remains the leader until \
interrupted. Without a proposal, or with -l, prints the current leader and each new leader.

Examples:
  pontoon elect primary \"$(hostname)\"
  pontoon elect -l primary";

/// Acquire a lock, and optionally run a command while holding it
#[derive(clap::Args)]
#[command(after_help = HELP_LOCK)]
pub struct LockArgs {
    /// Lock name
    #[arg(value_parser = bytes_parser())]
    name: Bytes,
    /// A command to run while the lock is held
    #[arg(num_args = 0.., trailing_var_arg = true)]
    command: Vec<OsString>,
    /// Seconds until the lock is released if its holder dies
    #[arg(long, value_name = "N", default_value_t = 10, allow_negative_numbers = true)]
    ttl: i64,
}

/// Campaign in a leader election, or observe it
#[derive(clap::Args)]
#[command(after_help = HELP_ELECT)]
pub struct ElectArgs {
    /// Election name
    #[arg(value_parser = bytes_parser())]
    name: Bytes,
    /// Value to publish while this candidate is the leader
    #[arg(value_parser = bytes_parser())]
    proposal: Option<Bytes>,
    /// Observe the election and print each leader
    #[arg(short, long)]
    listen: bool,
}

pub async fn elect(context: &Context, args: ElectArgs) -> Result<ExitCode, CommandError> {
    match args.proposal {
        Some(_) if args.listen => Err(CommandError::bad_arguments("proposal given but -l is set")),
        Some(value) => campaign(context, args.name, value).await,
        None => observe(context, args.name).await,
    }
}

async fn campaign(context: &Context, name: Bytes, value: Bytes) -> Result<ExitCode, CommandError> {
    let mut signals = Signals::listen()?;
    let session = Session::open(context.client.clone(), ELECTION_TTL).await?;
    let leading = async {
        let turn = queue::wait_for_turn(&context.client, &name, session.lease(), value, report);
        let turn = signals.unless_interrupted(turn).await?;
        print_key(context, &turn.key).await?;
        signals.received().await;
        Ok(ExitCode::SUCCESS)
    };
    let outcome = unless_session_lost(&session, leading).await;
    close_session(session, outcome).await
}

pub async fn lock(context: &Context, args: LockArgs) -> Result<ExitCode, CommandError> {
    let LockArgs { name, command, ttl } = args;
    let mut signals = Signals::listen()?;
    let session = Session::open(context.client.clone(), ttl).await?;
    let locking = async {
        let turn = queue::wait_for_turn(&context.client, &name, session.lease(), Bytes::new(), report);
        signals.unless_interrupted(turn).await
    };
    let outcome = match unless_session_lost(&session, locking).await {
        Err(failed) => Err(failed),
        Ok(owned) if command.is_empty() => {
            let holding = async {
                print_key(context, &owned.key).await?;
                signals.received().await;
                Ok(ExitCode::SUCCESS)
            };
            unless_session_lost(&session, holding).await
        }
        Ok(owned) => run_command(&session, &mut signals, &command, &owned.key, owned.revision).await,
    };
    close_session(session, outcome).await
}

/// Runs `work`, unless the session is lost first.
async fn unless_session_lost<T>(
    session: &Session,
    work: impl Future<Output = Result<T, CommandError>>,
) -> Result<T, CommandError> {
    tokio::select! {
        done = work => done,
        () = session.lost() => Err(CommandError::other("session expired")),
    }
}

/// Closes the session and returns `outcome`.
async fn close_session(
    session: Session,
    outcome: Result<ExitCode, CommandError>,
) -> Result<ExitCode, CommandError> {
    if let Err(error) = session.close().await {
        output::error_line(format!(
            "cannot revoke the lease, which will expire after its TTL: {error}"
        ));
    }
    outcome
}

/// Reports an error that is about to be retried.
fn report(error: &ClientError) {
    output::error_line(format!("retrying: {error}"));
}

/// Prints the key-value pair that represents the lock or the leadership.
async fn print_key(context: &Context, key: &[u8]) -> Result<(), CommandError> {
    let request = RangeRequest {
        key: key.to_vec().into(),
        ..RangeRequest::default()
    };
    let response = context.client.range(request).await?;
    context.print(pair_lines(&response.kvs, context.style), &response)
}

/// Runs a command while the lock is held, and returns its exit code.
async fn run_command(
    session: &Session,
    signals: &mut Signals,
    command: &[OsString],
    key: &[u8],
    revision: i64,
) -> Result<ExitCode, CommandError> {
    let spawned = tokio::process::Command::new(&command[0])
        .args(&command[1..])
        .env("ETCD_LOCK_KEY", OsStr::from_bytes(key))
        .env("ETCD_LOCK_REV", revision.to_string())
        .spawn();
    let mut child = spawned.map_err(|error| {
        let name = command[0].to_string_lossy();
        CommandError::other(format!("cannot run {name:?}: {error}"))
    })?;
    tokio::select! {
        status = child.wait() => return exit_code(status),
        () = session.lost() => {
            output::error_line("Error: session expired: the lock was lost, terminating the command");
            terminate(&child);
            exit_code(child.wait().await)?;
            // Ignore the command's exit code: part of its work was done without the lock.
            return Ok(ExitCode::from(exit::ERROR));
        }
        // Ctrl-C at a terminal also reaches the command, but a signal sent only to this process must be
        // forwarded.
        () = signals.received() => terminate(&child),
    }
    exit_code(child.wait().await)
}

fn terminate(child: &Child) {
    let id = child
        .id()
        .and_then(|id| i32::try_from(id).ok())
        .and_then(Pid::from_raw);
    if let Some(id) = id {
        // An error means that the process has already exited.
        let _ = kill_process(id, rustix::process::Signal::TERM);
    }
}

fn exit_code(status: std::io::Result<ExitStatus>) -> Result<ExitCode, CommandError> {
    let status =
        status.map_err(|error| CommandError::other(format!("cannot wait for the command: {error}")))?;
    let by_signal = || {
        status
            .signal()
            .map_or(i32::from(exit::ERROR), |signal| 128 + signal)
    };
    let code = status.code().unwrap_or_else(by_signal);
    Ok(ExitCode::from(u8::try_from(code).unwrap_or(exit::ERROR)))
}

/// Prints each new leader. Fails over to another endpoint if the connection is lost.
async fn observe(context: &Context, name: Bytes) -> Result<ExitCode, CommandError> {
    let mut signals = Signals::listen()?;
    let observing = async {
        let mut last = 0;
        loop {
            let request = LeaderRequest { name: name.clone() };
            let mut leaders = retry(report, || context.client.observe(request.clone())).await?;
            while let Ok(Some(leader)) = leaders.message().await {
                let revision = leader.kv.as_ref().map_or(0, |kv| kv.mod_revision);
                if std::mem::replace(&mut last, revision) == revision {
                    // Already printed, before the endpoint was lost.
                    continue;
                }
                let response = RangeResponse {
                    header: leader.header,
                    kvs: leader.kv.into_iter().collect(),
                    ..RangeResponse::default()
                };
                context.print(pair_lines(&response.kvs, context.style), &response)?;
            }
            tokio::time::sleep(RETRY).await;
        }
    };
    tokio::select! {
        outcome = observing => outcome,
        () = signals.received() => Ok(ExitCode::SUCCESS),
    }
}
