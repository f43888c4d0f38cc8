//! The command that runs under a lock, and every process that it starts.
//!
//! The job is the tree of descendants, not a process group. It therefore shares this process's group, and
//! with it the terminal, Ctrl-C and Ctrl-Z, also in a pipeline. The tree also includes programs that create
//! their own groups, such as `timeout`.
//!
//! On Linux, this process adopts the job's orphans, so none can leave the tree. Other systems lack that, and
//! an orphan is tracked only if its parent was alive when the job was stopped.

use std::collections::BTreeSet;
use std::io;
use std::process::ExitStatus;
use std::time::Duration;

use rustix::process::{Pid, Signal, WaitOptions, getpgid, getpgrp, kill_process_group, waitpid};
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::processes::{self, POLL_INTERVAL, Process, own_id};

/// How often adopted orphans are reaped while the command runs.
const REAP_INTERVAL: Duration = Duration::from_secs(1);

pub struct Job {
    command: Child,
    own_session: i32,
    /// Descendants that are older than the job, such as those of a shell that has run `exec pontoon lock`.
    unrelated: BTreeSet<i32>,
    /// The processes that have been signaled, and still existed at the last check.
    signaled: BTreeSet<i32>,
    roots: watch::Sender<Vec<i32>>,
}

impl Job {
    pub fn start(command: &mut Command) -> io::Result<Job> {
        // Some emulators do not support this. The job is then tracked as on other systems.
        #[cfg(target_os = "linux")]
        let _ = rustix::process::set_child_subreaper(Some(rustix::process::getpid()));
        let family = processes::with_descendants(&process_table(), |process| process.id == own_id());
        let command = command.spawn()?;
        Ok(Job {
            roots: watch::Sender::new(Vec::from_iter(command.id().map(u32::cast_signed))),
            command,
            own_session: family.first().map_or(0, |own| own.session),
            unrelated: family.iter().map(|process| process.id).collect(),
            signaled: BTreeSet::new(),
        })
    }

    /// The job's processes that are children of this one. Their IDs cannot be reused until it reaps them.
    pub fn roots(&self) -> watch::Receiver<Vec<i32>> {
        self.roots.subscribe()
    }

    /// Waits for the command and its background processes, but not for daemons, which have their own
    /// sessions. Cancel-safe.
    pub async fn wait(&mut self) -> io::Result<ExitStatus> {
        while timeout(REAP_INTERVAL, self.command.wait()).await.is_err() {
            self.scan();
        }
        while self
            .scan()
            .iter()
            .any(|process| process.session == self.own_session)
        {
            sleep(POLL_INTERVAL).await;
        }
        self.command.wait().await
    }

    /// Whether the command itself has exited. Its background processes may still be running.
    pub fn has_command_exited(&mut self) -> bool {
        matches!(self.command.try_wait(), Ok(Some(_)))
    }

    /// Forwards a signal that the terminal has sent to this process's group, if the command has left that
    /// group, as `timeout` does. Otherwise, the command has already received it.
    pub fn forward(&self, signal: Signal) {
        let command = self.command.id().and_then(|id| Pid::from_raw(id.cast_signed()));
        if let Some(command) = command
            && let Ok(group) = getpgid(Some(command))
            && group != getpgrp()
        {
            // This fails for the same reasons as `Process::signal`.
            let _ = kill_process_group(group, signal);
        }
    }

    /// Sends SIGTERM to the whole job, and waits until all of it has exited. Cancel-safe.
    ///
    /// A process that starts afterward may be part of its parent's cleanup, so it is signaled only if it
    /// outlives that parent.
    pub async fn terminate(&mut self) -> io::Result<ExitStatus> {
        self.stop(Signal::TERM).await
    }

    /// Sends SIGKILL to the whole job, and waits until all of it has exited.
    pub async fn kill(&mut self) -> io::Result<ExitStatus> {
        self.stop(Signal::KILL).await
    }

    async fn stop(&mut self, signal: Signal) -> io::Result<ExitStatus> {
        let mut signals_all = signal == Signal::KILL || self.signaled.is_empty();
        loop {
            self.command.try_wait()?;
            let remaining = self.scan();
            if remaining.is_empty() {
                return self.command.wait().await;
            }
            // Parents come first, so that a script cannot continue with its next step.
            for process in remaining {
                if signals_all || (process.parent == own_id() && !self.signaled.contains(&process.id)) {
                    self.signaled.insert(process.id);
                    process.signal(signal);
                }
            }
            signals_all = signal == Signal::KILL;
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Lists the processes of the job, and then reaps the orphans that have exited. Those are still listed,
    /// because they may have started a child that this scan has missed.
    fn scan(&mut self) -> Vec<Process> {
        let parent = own_id();
        let command = self.command.id().map(u32::cast_signed);
        let mut table = process_table();
        let exists = |id: &i32| table.iter().any(|process| process.id == *id);
        self.signaled.retain(|id| exists(id) || Some(*id) == command);
        self.unrelated.retain(exists);
        if let Some(id) = command.filter(|id| !exists(id)) {
            let session = self.own_session;
            table.push(Process { id, parent, session });
        }
        let job = processes::with_descendants(&table, |process| {
            (process.parent == parent && !self.unrelated.contains(&process.id))
                || self.signaled.contains(&process.id)
        });
        let children = job.iter().filter(|process| process.parent == parent);
        let mut roots = Vec::from_iter(children.map(|process| process.id));
        let reap = |id| matches!(waitpid(Pid::from_raw(id), WaitOptions::NOHANG), Ok(Some(_)));
        roots.retain(|&id| Some(id) == command || !reap(id));
        self.roots.send_replace(roots);
        job
    }
}

/// Without a process table, as in a chroot without `/proc`, the job is only the command itself.
fn process_table() -> Vec<Process> {
    processes::list().unwrap_or_default()
}
