//! Stops the job if `lock` itself cannot, because it was killed or is suspended.
//!
//! The watchdog is this binary under another name. It has its own process group, so that neither Ctrl-Z nor a
//! signal for the group or for the name `pontoon` reaches it. `lock` writes a heartbeat to its stdin:
//!
//! ```text
//! 8400 9400 5121 5187     the milliseconds until the next heartbeat is overdue and until the job must be
//!                         killed, and the job's topmost processes
//! ```
//!
//! At the end of that input, or when a heartbeat is overdue, the watchdog terminates the job, early enough
//! for it to be gone when the lease expires. It first writes a line to its stdout, from which a resumed `lock`
//! learns that the job did not finish by itself.
//!
//! A process that was orphaned after the last heartbeat is recognized by the lock's key in its environment, or as
//! a new child of a suspended `lock`. The watchdog's arguments are `lock` and its descendants before the job.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use pontoon_client::clock::{BootInstant, timeout_at};
use rustix::process::{Pid, Signal, getppid};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::unix::pipe;
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio::time::sleep;

use super::KEY_VARIABLE;
use super::deadline::{Deadline, GRACE_PERIOD};
use super::processes::{self, POLL_INTERVAL, Process};
use crate::terminal::signals::Signals;

const NAME: &str = "lock-watchdog";
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);
/// Near the lease's end, a running `lock` terminates the job itself, which must not get the signal twice.
const MIN_SILENCE: Duration = HEARTBEAT_INTERVAL.saturating_mul(3);

/// The watchdog's process, as `lock` sees it.
pub(super) struct Watchdog(Child);

impl Watchdog {
    /// Call this before the job starts, or the watchdog would be part of it.
    pub async fn start(deadline: Deadline<'_>) -> io::Result<Watchdog> {
        let table = processes::list().unwrap_or_default();
        let family = processes::with_descendants(&table, |process| process.id == processes::own_id());
        let mut command = Command::new(own_program()?);
        command.arg0(NAME).process_group(0);
        command.args(family.iter().map(|process| process.id.to_string()));
        command.env(KEY_VARIABLE, OsStr::from_bytes(deadline.guard.key()));
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut watchdog = Watchdog(command.stderr(Stdio::null()).spawn()?);
        watchdog.send_heartbeat(deadline, &[]).await?;
        Ok(watchdog)
    }

    /// Sends heartbeats. Returns if the watchdog has exited.
    pub async fn feed(&mut self, deadline: Deadline<'_>, roots: watch::Receiver<Vec<i32>>) {
        loop {
            let roots = roots.borrow().clone();
            if self.send_heartbeat(deadline, &roots).await.is_err() {
                return;
            }
            sleep(HEARTBEAT_INTERVAL).await;
        }
    }

    async fn send_heartbeat(&mut self, deadline: Deadline<'_>, roots: &[i32]) -> io::Result<()> {
        let until_kill = deadline.until_kill();
        let patience = deadline.until_terminate().max(MIN_SILENCE).min(until_kill);
        let ids = String::from_iter(roots.iter().map(|id| format!(" {id}")));
        let line = format!("{} {}{ids}\n", patience.as_millis(), until_kill.as_millis());
        let input = self.0.stdin.as_mut().ok_or(io::ErrorKind::BrokenPipe)?;
        input.write_all(line.as_bytes()).await
    }

    /// Ends the watchdog, so that it spares the job's daemons. Returns whether it had begun to stop the job.
    pub async fn finish(mut self) -> bool {
        let _ = self.0.start_kill();
        let output = self.0.wait_with_output().await;
        output.is_ok_and(|output| !output.stdout.is_empty())
    }
}

/// The link in `/proc` also works after an upgrade has replaced the file.
fn own_program() -> io::Result<PathBuf> {
    let link = Path::new("/proc/self/exe");
    if link.exists() {
        return Ok(link.to_path_buf());
    }
    std::env::current_exe().or_else(|error| std::env::args_os().next().map(PathBuf::from).ok_or(error))
}

/// Whether this process was started as a watchdog.
pub fn is_invoked() -> bool {
    std::env::args_os().next().is_some_and(|name| name == NAME)
}

/// The watchdog's main function.
pub fn run() -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        // A service manager signals all processes at once, and the job may outlast that.
        let _ignored = Signals::listen().map_err(io::Error::other)?;
        let (roots, kill_at) = await_silence().await?;
        let _ = writeln!(io::stdout(), "stopping the job");
        stop(roots, kill_at).await;
        Ok(())
    })
}

/// Returns the processes of the last heartbeat, and the time by which they must be killed.
async fn await_silence() -> io::Result<(BTreeSet<i32>, BootInstant)> {
    let input = pipe::Receiver::from_owned_fd(io::stdin().as_fd().try_clone_to_owned()?)?;
    let mut heartbeats = BufReader::new(input).lines();
    // No job starts before the first heartbeat.
    let mut heartbeat = heartbeats.next_line().await;
    let mut last = (BTreeSet::new(), BootInstant::now());
    while let Ok(Some(line)) = heartbeat {
        let mut words = line.split(' ');
        let mut duration =
            || Duration::from_millis(words.next().and_then(|word| word.parse().ok()).unwrap_or(0));
        let overdue_at = BootInstant::now() + duration();
        let kill_at = BootInstant::now() + duration();
        last = (words.filter_map(|word| word.parse().ok()).collect(), kill_at);
        heartbeat = timeout_at(overdue_at, heartbeats.next_line())
            .await
            .unwrap_or(Ok(None));
    }
    Ok(last)
}

/// Sends SIGTERM to the job, and SIGKILL after the grace period or at `kill_at`.
async fn stop(mut known: BTreeSet<i32>, kill_at: BootInstant) {
    let deadline = kill_at.min(BootInstant::now() + GRACE_PERIOD);
    for process in scan(&mut known) {
        process.signal(Signal::TERM);
    }
    while BootInstant::now() < deadline && !scan(&mut known).is_empty() {
        sleep(POLL_INTERVAL).await;
    }
    // A suspended `lock` reaps no process, so the killed ones may stay in the table.
    let mut killed = BTreeSet::new();
    loop {
        let count = killed.len();
        for process in scan(&mut known) {
            if killed.insert(process.id) {
                process.signal(Signal::KILL);
            }
        }
        if killed.len() == count {
            return;
        }
    }
}

/// Lists the processes of the job. `known` remembers them, because they lose their parents as those exit.
fn scan(known: &mut BTreeSet<i32>) -> Vec<Process> {
    let key = std::env::var_os(KEY_VARIABLE).unwrap_or_default();
    let variable = [KEY_VARIABLE.as_bytes(), b"=", key.as_bytes()].concat();
    let without_table = |_| {
        Vec::from_iter(known.iter().map(|&id| Process {
            id,
            parent: 0,
            session: 0,
        }))
    };
    let table = processes::list().unwrap_or_else(without_table);
    let family = Vec::from_iter(std::env::args().skip(1).filter_map(|id| id.parse::<i32>().ok()));
    // Once `lock` has exited, its ID may belong to another process.
    let lock = family.first().filter(|id| Pid::from_raw(**id) == getppid());
    let is_adopted = |process: &Process| lock == Some(&process.parent) && !family.contains(&process.id);
    let job = processes::with_descendants(&table, |process| {
        known.contains(&process.id)
            || process.id != processes::own_id() && (is_adopted(process) || process.has_variable(&variable))
    });
    *known = job.iter().map(|process| process.id).collect();
    job
}
