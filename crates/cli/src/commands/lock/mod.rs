//! `lock` and `elect`: distributed locks and leader election.
//!
//! Both depend on a [`Session`], a lease that is kept alive. If this process dies, the lease soon expires,
//! which releases the lock or the leadership. On a graceful exit, including Ctrl-C, it revokes the lease, so
//! the next waiter can proceed immediately. The command under a lock ([`job`]) is stopped before the lock expires
//! ([`deadline`]), even if this process does not get to stop it ([`watchdog`]).

mod deadline;
mod job;
mod processes;
pub mod watchdog;
mod witness;

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::ExitStatusExt;
use std::process::{ExitCode, ExitStatus, Stdio};
use std::time::Duration;

use bytes::Bytes;
use pontoon_client::{MutexGuard, Session, StreamExt, retry};
use pontoon_proto::lock_queue::{get_key, oldest_key, prefix};
use pontoon_proto::message;
use pontoon_proto::pb::etcdserverpb::RangeResponse;
use rustix::process::Signal;
use tokio::sync::Notify;

use self::deadline::{Deadline, GRACE_PERIOD};
use self::job::Job;
use self::watchdog::Watchdog;
use self::witness::Witness;
use crate::terminal::args::bytes_parser;
use crate::terminal::context::Context;
use crate::terminal::error::{CommandError, Exit};
use crate::terminal::format::pair_lines;
use crate::terminal::output;
use crate::terminal::program::Program;
use crate::terminal::signals::Signals;

/// The environment variable with the key of the lock.
const KEY_VARIABLE: &str = "ETCD_LOCK_KEY";
/// The TTL of a candidate's lease, and of a lock without a positive TTL, in seconds.
const DEFAULT_TTL: i64 = 60;
/// How long the revocation of the lease may take after a signal or a failure. This allows for a failover.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(2);

const HELP_LOCK: &str = "\
Acquires the lock, prints its key, and holds the lock until interrupted. If COMMAND is given, runs it while \
holding the lock, with the key in ETCD_LOCK_KEY and the revision in ETCD_LOCK_REV, and exits with its exit \
code.

The lock is held until COMMAND and its background processes have exited, except for daemons that start \
their own session. COMMAND handles Ctrl-C itself. SIGINT, SIGTERM or SIGHUP from another process terminates \
all processes that COMMAND has started, and a second SIGINT or SIGTERM kills them.

If the lock cannot be renewed, all these processes are terminated shortly before it expires, and killed after \
at most one second. The exit code is 1. They are stopped in the same way if the lock's key is deleted, if this \
command or its watchdog is killed, or if it is suspended until the lock is about to expire.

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
    with_session(context, DEFAULT_TTL, async |session, signals| {
        let election = context.client.election(name);
        let elected = async { Ok(election.campaign_with(session, value).await?) };
        let leadership = signals.unless_interrupted(elected).await?;
        hold(context, &leadership, signals).await
    })
    .await
}

pub async fn lock(context: &Context, args: LockArgs) -> Result<ExitCode, CommandError> {
    let LockArgs { name, command, ttl } = args;
    let ttl = if ttl <= 0 && Program::current().is_etcds() {
        DEFAULT_TTL
    } else {
        ttl
    };
    with_session(context, ttl, async |session, signals| {
        let mutex = context.client.mutex(name);
        let locked = async { Ok(mutex.lock_with(session).await?) };
        let guard = signals.unless_interrupted(locked).await?;
        if command.is_empty() {
            return hold(context, &guard, signals).await;
        }
        let mut witness = Witness::start();
        let outcome = run_command(Deadline::new(&guard, ttl), signals, &mut witness, &command).await;
        witness.finish().await;
        outcome
    })
    .await
}

/// Runs `work` with a new session, and waits for the revocation of its lease. A revocation in the background
/// would not complete before this process exits.
async fn with_session(
    context: &Context,
    ttl: i64,
    work: impl AsyncFnOnce(Session, &mut Signals) -> Result<ExitCode, CommandError>,
) -> Result<ExitCode, CommandError> {
    let mut signals = Signals::listen()?;
    let opened = async { Ok(Session::open(context.client.clone(), ttl).await?) };
    let session = signals.unless_interrupted(opened).await?;
    let lease = session.lease();
    let outcome = work(session, &mut signals).await;
    let has_failed = outcome.is_err();
    let overdue = async {
        if !has_failed {
            // After its TTL, the lease has expired anyway.
            let ttl = Duration::from_secs(ttl.max(0).unsigned_abs());
            let _ = tokio::time::timeout(ttl, signals.ever_received()).await;
        }
        tokio::time::sleep(REVOKE_TIMEOUT).await;
    };
    let revoked = tokio::select! {
        revoked = context.client.ensure_revoked(lease) => revoked.map_err(|error| error.to_string()),
        () = overdue => Err(format!("no response within {REVOKE_TIMEOUT:?}")),
    };
    if let Err(error) = revoked {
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
    tokio::select! {
        Err(error) = print_key(context, guard.key()) => Err(error),
        () = signals.received() => Ok(ExitCode::SUCCESS),
        () = guard.lost() => Err(pontoon_client::Error::LockLost.into()),
    }
}

/// Prints the key-value pair that represents the lock or the leadership.
async fn print_key(context: &Context, key: &[u8]) -> Result<(), CommandError> {
    let response = context.client.range(get_key(&key.to_vec().into())).await?;
    context.print(pair_lines(&response.kvs, context.style), &response)
}

/// Runs a command while the lock is held, and returns its exit code.
async fn run_command(
    deadline: Deadline<'_>,
    signals: &mut Signals,
    witness: &mut Witness,
    words: &[OsString],
) -> Result<ExitCode, CommandError> {
    let guard = deadline.guard;
    let mut command = tokio::process::Command::new(&words[0]);
    command
        .args(&words[1..])
        .env(KEY_VARIABLE, OsStr::from_bytes(guard.key()))
        .env("ETCD_LOCK_REV", guard.revision().to_string());
    // etcdctl gives the command no input, so scripts call it in a loop that reads from stdin.
    if Program::current().is_etcds() {
        command.stdin(Stdio::null());
    }
    let mut watchdog = Watchdog::start(deadline)
        .await
        .map_err(|error| CommandError::other(format!("cannot start the lock's watchdog: {error}")))?;
    let started = if deadline.has_passed() {
        Err(pontoon_client::Error::LockLost.into())
    } else {
        let name = words[0].to_string_lossy();
        Job::start(&mut command).map_err(|error| CommandError::other(format!("cannot run {name:?}: {error}")))
    };
    let mut job = match started {
        Ok(job) => job,
        Err(error) => {
            watchdog.finish().await;
            return Err(error);
        }
    };
    let (roots, watchdog_exited) = (job.roots(), Notify::new());
    let feed = async {
        watchdog.feed(deadline, roots).await;
        watchdog_exited.notify_one();
        std::future::pending().await
    };
    let status = tokio::select! {
        never = feed => never,
        status = run_while_held(&mut job, deadline, &watchdog_exited, signals, witness) => status,
    };
    let was_stopped = watchdog.finish().await;
    if was_stopped {
        // The watchdog may not have got as far as the job's daemons.
        let _ = exit_code(job.kill().await)?;
    }
    if let Some(code) = status?.filter(|_| !was_stopped) {
        return Ok(code);
    }
    // Printing blocks on a full pipe or a paused terminal, so it must not come before the job is stopped.
    output::error_line(message::locked_command_terminated());
    // Ignore the command's exit code: it was stopped, or part of its work was done without the lock.
    Err(CommandError::silent(Exit::Error))
}

/// Returns the job's exit code, or stops the job and returns `None` if the lock is lost first. It does the same
/// without a watchdog, because nothing would stop the job if this process were killed next.
async fn run_while_held(
    job: &mut Job,
    deadline: Deadline<'_>,
    watchdog_exited: &Notify,
    signals: &mut Signals,
    witness: &mut Witness,
) -> Result<Option<ExitCode>, CommandError> {
    tokio::select! {
        biased;
        () = deadline.passed() => {}
        () = watchdog_exited.notified() => {}
        status = supervise(job, signals, witness) => return exit_code(status).map(Some),
    }
    let grace = GRACE_PERIOD.min(deadline.until_kill());
    if tokio::time::timeout(grace, job.terminate()).await.is_err() {
        let _ = exit_code(job.kill().await)?;
    }
    Ok(None)
}

/// Waits for a job. The first signal terminates it, and the second kills it. The lock is still held, so the
/// job's cleanup needs no time limit.
///
/// Ctrl-C and Ctrl-\ do not count while the command runs, because the terminal sends them to the job too. It
/// may clean up, or return to its prompt.
async fn supervise(
    job: &mut Job,
    signals: &mut Signals,
    witness: &mut Witness,
) -> std::io::Result<ExitStatus> {
    let mut is_repeated = false;
    loop {
        let signal = tokio::select! {
            biased;
            signal = signals.receive() => signal,
            status = job.wait() => return status,
        };
        let is_key_press = [Signal::INT, Signal::QUIT].contains(&signal) && witness.finish().await;
        // The first key press may itself have ended the command, whose children are then still cleaning up.
        if !is_key_press || (is_repeated && job.has_command_exited()) {
            break;
        }
        job.forward(signal);
        is_repeated = true;
    }
    // A closed terminal causes two hangups: one from the shell, and one from the kernel.
    let second_signal = async { while signals.receive().await == Signal::HUP {} };
    tokio::select! {
        status = job.terminate() => return status,
        () = second_signal => {}
    }
    job.kill().await
}

fn exit_code(status: std::io::Result<ExitStatus>) -> Result<ExitCode, CommandError> {
    let status =
        status.map_err(|error| CommandError::other(format!("cannot wait for the command: {error}")))?;
    let by_signal = || match status.signal() {
        Some(signal) if !Program::current().is_etcds() => 128 + signal,
        _ => 255,
    };
    Ok(ExitCode::from(status.code().unwrap_or_else(by_signal) as u8))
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
