//! `lock` and `elect`: distributed locks and leader election.
//!
//! Both depend on a [`Session`], a lease that is kept alive. If this process dies, the lease soon expires,
//! which releases the lock or the leadership. On a graceful exit, including Ctrl-C, it revokes the lease, so
//! the next waiter can proceed immediately.

mod job;
mod processes;

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::ExitStatusExt;
use std::process::{ExitCode, ExitStatus};
use std::time::Duration;

use bytes::Bytes;
use pontoon_client::{MutexGuard, Session, StreamExt, retry};
use pontoon_proto::lock_queue::{oldest_key, prefix};
use pontoon_proto::pb::etcdserverpb::{RangeRequest, RangeResponse};

use self::job::Job;
use crate::terminal::args::bytes_parser;
use crate::terminal::context::Context;
use crate::terminal::error::{CommandError, exit};
use crate::terminal::format::pair_lines;
use crate::terminal::output;
use crate::terminal::signals::Signals;

/// TTL of a candidate's lease, in seconds.
const ELECTION_TTL: i64 = 60;
/// The time between SIGTERM and SIGKILL after the lock is lost. The next holder may already be running.
const GRACE_PERIOD: Duration = Duration::from_secs(1);

const HELP_LOCK: &str = "\
Acquires the lock, prints its key, and holds the lock until interrupted. If COMMAND is given, runs it while \
holding the lock, with the key in ETCD_LOCK_KEY and the revision in ETCD_LOCK_REV, and exits with its exit \
code.

The lock is held until COMMAND and its background processes have exited, except for daemons that start \
their own session. SIGINT or SIGTERM terminates all processes that COMMAND has started, and a second signal \
kills them.

If no member is reachable for the length of the TTL, the lock is lost and another client may acquire it. \
All these processes are then terminated, and killed after one second. The exit code is 1.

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
    with_session(context, ELECTION_TTL, async |session| {
        let election = context.client.election(name);
        let elected = async { Ok(election.campaign_with(session, value).await?) };
        let leadership = signals.unless_interrupted(elected).await?;
        hold(context, &leadership, &mut signals).await
    })
    .await
}

pub async fn lock(context: &Context, args: LockArgs) -> Result<ExitCode, CommandError> {
    let LockArgs { name, command, ttl } = args;
    let mut signals = Signals::listen()?;
    with_session(context, ttl, async |session| {
        let mutex = context.client.mutex(name);
        let locked = async { Ok(mutex.lock_with(session).await?) };
        let guard = signals.unless_interrupted(locked).await?;
        if command.is_empty() {
            hold(context, &guard, &mut signals).await
        } else {
            run_command(&guard, &mut signals, &command).await
        }
    })
    .await
}

/// Runs `work` with a new session, and waits for the revocation of its lease. A revocation in the background
/// would not complete before this process exits.
async fn with_session(
    context: &Context,
    ttl: i64,
    work: impl AsyncFnOnce(Session) -> Result<ExitCode, CommandError>,
) -> Result<ExitCode, CommandError> {
    let session = Session::open(context.client.clone(), ttl).await?;
    let lease = session.lease();
    let outcome = work(session).await;
    if let Err(error) = context.client.ensure_revoked(lease).await {
        output::error_line(format!(
            "cannot revoke the lease, which will expire after its TTL: {error}"
        ));
    }
    outcome
}

/// Holds a lock or a leadership until a signal arrives.
async fn hold(
    context: &Context,
    guard: &MutexGuard,
    signals: &mut Signals,
) -> Result<ExitCode, CommandError> {
    let holding = async {
        print_key(context, guard.key()).await?;
        signals.received().await;
        Ok(ExitCode::SUCCESS)
    };
    tokio::select! {
        outcome = holding => outcome,
        () = guard.lost() => Err(pontoon_client::Error::LockLost.into()),
    }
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
    guard: &MutexGuard,
    signals: &mut Signals,
    words: &[OsString],
) -> Result<ExitCode, CommandError> {
    let mut command = tokio::process::Command::new(&words[0]);
    command
        .args(&words[1..])
        .env("ETCD_LOCK_KEY", OsStr::from_bytes(guard.key()))
        .env("ETCD_LOCK_REV", guard.revision().to_string());
    let mut job = Job::start(&mut command).map_err(|error| {
        let name = words[0].to_string_lossy();
        CommandError::other(format!("cannot run {name:?}: {error}"))
    })?;
    tokio::select! {
        status = supervise(&mut job, signals) => return exit_code(status),
        () = guard.lost() => {}
    }
    output::error_line("Error: session expired: the lock was lost, terminating the command");
    if tokio::time::timeout(GRACE_PERIOD, job.terminate()).await.is_err() {
        exit_code(job.kill().await)?;
    }
    // Ignore the command's exit code: part of its work was done without the lock.
    Ok(ExitCode::from(exit::ERROR))
}

/// Waits for a job. The first signal terminates it, and the second kills it. The lock is still held, so the
/// job's cleanup needs no time limit.
async fn supervise(job: &mut Job, signals: &mut Signals) -> std::io::Result<ExitStatus> {
    tokio::select! {
        biased;
        () = signals.received() => {}
        status = job.wait() => return status,
    }
    tokio::select! {
        status = job.terminate() => return status,
        () = signals.received() => {}
    }
    job.kill().await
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

/// Prints each new leader.
async fn observe(context: &Context, name: Bytes) -> Result<ExitCode, CommandError> {
    let mut signals = Signals::listen()?;
    let observing = async {
        // The observer waits silently for an unavailable cluster, which would hide a wrong endpoint.
        let report = |error: &_| output::error_line(format!("retrying: {error}"));
        retry(report, || context.client.range(oldest_key(&prefix(&name)))).await?;
        let mut leaders = context.client.election(&name).observe();
        while let Some(leader) = leaders.next().await.transpose()? {
            let Some(kv) = leader.kv else { continue };
            let response = RangeResponse {
                header: leader.header,
                kvs: vec![kv],
                ..RangeResponse::default()
            };
            context.print(pair_lines(&response.kvs, context.style), &response)?;
        }
        Ok(ExitCode::SUCCESS)
    };
    tokio::select! {
        outcome = observing => outcome,
        () = signals.received() => Ok(ExitCode::SUCCESS),
    }
}
