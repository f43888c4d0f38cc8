//! Stops the job if `lock` itself cannot, because it was killed or is suspended.
//!
//! The watchdog is this binary under another name. It has its own process group, so that neither Ctrl-Z nor a
//! signal for the group or for the name `pontoon` reaches it. `lock` writes a heartbeat to its stdin:
//!
//! ```text
//! 8400 5121 5187      the milliseconds until the next heartbeat is overdue, and the job's topmost processes
//! ```
//!
//! At the end of that input, or when a heartbeat is overdue, the watchdog terminates the job, early enough
//! for it to be gone when the lease expires. It first writes a line to its stdout, from which a resumed `lock`
//! learns that the job did not finish by itself.
//!
//! A process that was orphaned after the last heartbeat is recognized by the lock's key in its environment.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use pontoon_client::MutexGuard;
use rustix::process::Signal;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::unix::pipe;
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::processes::{self, POLL_INTERVAL, Process};
use super::{GRACE_PERIOD, KEY_VARIABLE};
use crate::terminal::signals::Signals;

const NAME: &str = "lock-watchdog";
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);
/// A shorter silence may be a busy machine. Near the lease's end, a running `lock` stops the job itself.
const MIN_SILENCE: Duration = Duration::from_secs(1);

/// The watchdog's process, as `lock` sees it.
pub(super) struct Watchdog(Child);

impl Watchdog {
    /// Call this before the job starts, or the watchdog would be part of it.
    pub fn start(guard: &MutexGuard) -> io::Result<Watchdog> {
        let mut command = Command::new(own_program()?);
        command.arg0(NAME).process_group(0);
        command.env(KEY_VARIABLE, OsStr::from_bytes(guard.key()));
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        Ok(Watchdog(command.stderr(Stdio::null()).spawn()?))
    }

    /// Sends heartbeats until the future is dropped.
    pub async fn feed(&mut self, guard: &MutexGuard, roots: watch::Receiver<Vec<i32>>) -> ! {
        loop {
            let remaining = guard.expires_at().saturating_duration_since(Instant::now());
            let patience = remaining.saturating_sub(GRACE_PERIOD).max(MIN_SILENCE);
            let ids = String::from_iter(roots.borrow().iter().map(|id| format!(" {id}")));
            if let Some(input) = &mut self.0.stdin {
                // This fails if the watchdog has been killed. The job is then still supervised by this process.
                let _ = input
                    .write_all(format!("{}{ids}\n", patience.as_millis()).as_bytes())
                    .await;
            }
            sleep(HEARTBEAT_INTERVAL).await;
        }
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
        let roots = await_silence().await?;
        let _ = writeln!(io::stdout(), "stopping the job");
        stop(roots).await;
        Ok(())
    })
}

/// Returns the processes of the last heartbeat.
async fn await_silence() -> io::Result<BTreeSet<i32>> {
    let input = pipe::Receiver::from_owned_fd(io::stdin().as_fd().try_clone_to_owned()?)?;
    let mut heartbeats = BufReader::new(input).lines();
    let mut patience = MIN_SILENCE;
    let mut roots = BTreeSet::new();
    while let Ok(Ok(Some(line))) = timeout(patience, heartbeats.next_line()).await {
        let mut words = line.split(' ');
        patience = Duration::from_millis(words.next().and_then(|word| word.parse().ok()).unwrap_or(0));
        roots = words.filter_map(|word| word.parse().ok()).collect();
    }
    Ok(roots)
}

/// Sends SIGTERM to the job, and SIGKILL after the grace period.
async fn stop(mut known: BTreeSet<i32>) {
    let deadline = Instant::now() + GRACE_PERIOD;
    for process in scan(&mut known) {
        process.signal(Signal::TERM);
    }
    while Instant::now() < deadline && !scan(&mut known).is_empty() {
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
    let job = processes::with_descendants(&table, |process| {
        known.contains(&process.id) || (process.id != processes::own_id() && process.has_variable(&variable))
    });
    *known = job.iter().map(|process| process.id).collect();
    job
}
