//! A member of `pontoon cluster`: its process, and the actions on it.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, bail};
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use serde::Serialize;
use tokio::process::{Child, ChildStdin, Command as Process};

use crate::terminal::output;
use crate::tools::cluster::playground::{self, DiskState, Playground};

/// After this time a member that is being stopped is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberAction {
    /// SIGKILL.
    Kill,
    /// SIGTERM.
    Stop,
    /// SIGSTOP: the process is paused.
    Pause,
    /// SIGCONT.
    Resume,
    /// Deletes the data directory of a stopped member.
    Wipe,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum ProcessState {
    Running,
    Paused,
    /// There is no process.
    Stopped,
}

pub struct Member {
    pub name: String,
    pub is_read_replica: bool,
    pub client_port: u16,
    pub peer_port: u16,
    pub log: PathBuf,
    /// The file with its process id. It exists while the process runs, so that `kill $(cat …)` cannot hit
    /// another process.
    pub pid: PathBuf,
    pub data_dir: PathBuf,
    /// Arguments of `pontoon`.
    pub args: Vec<String>,
    /// The settings passed to the member through its environment.
    pub playground: Playground,
    info: Mutex<ProcessInfo>,
    disk: Mutex<DiskControl>,
}

/// A disk fault belongs to the member, not to its process: it lasts across restarts.
#[derive(Default)]
struct DiskControl {
    state: DiskState,
    /// The stdin of the running process. The process stops when this is closed, and therefore whenever the
    /// supervisor exits.
    stdin: Option<ChildStdin>,
}

impl DiskControl {
    /// Sends a state to the process, if there is one.
    fn send(&self, state: DiskState) -> anyhow::Result<()> {
        let Some(stdin) = &self.stdin else { return Ok(()) };
        let line = serde_json::to_string(&state)? + "\n";
        // The pipe is non-blocking, and such a short write is atomic. It can only fill up while the process
        // is paused.
        match rustix::io::write(stdin, line.as_bytes()) {
            // A process that has just exited gets the state when it restarts.
            Ok(_) | Err(rustix::io::Errno::PIPE) => Ok(()),
            Err(error) => Err(error).context("cannot send the disk state to the member"),
        }
    }
}

#[derive(Clone, Copy)]
struct ProcessInfo {
    process: Option<u32>,
    state: ProcessState,
    stop_requested: bool,
}

impl Member {
    /// The member with this number, counted from 0. The read replicas follow the `voters`. `base` is the client
    /// port of the first member.
    pub fn new(number: u16, voters: u16, base: u16, dir: &Path) -> anyhow::Result<Member> {
        // 2379, 22379, 32379 as in docker-compose.yml; above 10000 there is no room for that, and ports are
        // 10 apart.
        let spread: [u16; 3] = [0, 20_000, 30_000];
        let offset = match spread.get(usize::from(number)) {
            Some(offset) if base < 10_000 => *offset,
            _ if base < 10_000 => 30_000 + 10 * (number - 2),
            _ => 10 * number,
        };
        let port = base
            .checked_add(offset)
            .filter(|port| *port < u16::MAX)
            .context("--base-port is too high")?;
        let name = match number.checked_sub(voters) {
            None => format!("node{}", number + 1),
            Some(replica) => format!("replica{}", replica + 1),
        };
        Ok(Member {
            is_read_replica: number >= voters,
            client_port: port,
            peer_port: port + 1,
            log: dir.join(format!("{name}.log")),
            pid: dir.join(format!("{name}.pid")),
            data_dir: dir.join(&name),
            args: Vec::new(),
            playground: Playground::default(),
            info: Mutex::new(ProcessInfo {
                process: None,
                state: ProcessState::Stopped,
                stop_requested: false,
            }),
            disk: Mutex::default(),
            name,
        })
    }

    pub fn client_url(&self) -> String {
        format!("http://127.0.0.1:{}", self.client_port)
    }

    pub fn peer_url(&self) -> String {
        format!("http://127.0.0.1:{}", self.peer_port)
    }

    pub fn disk(&self) -> DiskState {
        self.disk.lock().state
    }

    pub fn set_disk(&self, state: DiskState) -> anyhow::Result<()> {
        let mut disk = self.disk.lock();
        disk.send(state)?;
        disk.state = state;
        Ok(())
    }

    pub fn state(&self) -> (ProcessState, Option<u32>) {
        let info = self.info.lock();
        (info.state, info.process)
    }

    pub fn start(&self) -> anyhow::Result<Child> {
        let log = File::options().create(true).append(true).open(&self.log)?;
        let mut process = Process::new(std::env::current_exe().context("cannot find the pontoon binary")?);
        process
            .args(&self.args)
            .env("NO_COLOR", "1")
            .env(playground::VARIABLE, serde_json::to_string(&self.playground)?)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(log)
            .kill_on_drop(true)
            // Out of the terminal's process group: Ctrl-C reaches only the parent, which then shuts the
            // members down gracefully.
            .process_group(0);
        let mut child = process.spawn().context("cannot start a member")?;
        {
            let mut disk = self.disk.lock();
            // Taken out of `child`, because waiting for the process would close it.
            disk.stdin = child.stdin.take();
            disk.send(disk.state)?;
        }
        let id = child.id().context("a member exited immediately")?;
        std::fs::write(&self.pid, format!("{id}\n"))
            .with_context(|| format!("cannot write {}", self.pid.display()))?;
        *self.info.lock() = ProcessInfo {
            process: Some(id),
            state: ProcessState::Running,
            stop_requested: false,
        };
        Ok(child)
    }

    /// Records that the process has exited; its id may soon belong to another one. Returns whether the exit
    /// was requested.
    pub fn mark_exited(&self) -> bool {
        // An error means that the file was never written.
        let _ = std::fs::remove_file(&self.pid);
        let mut info = self.info.lock();
        info.process = None;
        info.state = ProcessState::Stopped;
        info.stop_requested
    }

    /// The process has not been waited for yet, so its id cannot belong to another one.
    fn signal(&self, info: &ProcessInfo, signal: Signal) -> anyhow::Result<()> {
        let id = info.process.and_then(|id| Pid::from_raw(id.cast_signed()));
        let id = id.with_context(|| format!("{} is not running", self.name))?;
        kill_process(id, signal).with_context(|| format!("cannot signal {}", self.name))
    }

    /// Returns a message for the user.
    pub fn perform(&self, action: MemberAction) -> anyhow::Result<String> {
        let mut info = self.info.lock();
        let name = &self.name;
        match (action, info.state) {
            (MemberAction::Wipe, ProcessState::Stopped) => {
                remove_dir(&self.data_dir)?;
                Ok(format!("wiped the data directory of {name}"))
            }
            (MemberAction::Wipe, _) => bail!("{name} is still running: kill it first"),
            (_, ProcessState::Stopped) => bail!("{name} is not running"),
            (MemberAction::Kill, _) => {
                info.stop_requested = true;
                self.signal(&info, Signal::KILL)?;
                Ok(format!("{name} was killed"))
            }
            (MemberAction::Stop, state) => {
                info.stop_requested = true;
                self.signal(&info, Signal::TERM)?;
                if state == ProcessState::Paused {
                    // A paused process handles no signal.
                    self.signal(&info, Signal::CONT)?;
                }
                Ok(format!("{name} is stopping"))
            }
            (MemberAction::Pause, _) => {
                self.signal(&info, Signal::STOP)?;
                info.state = ProcessState::Paused;
                Ok(format!("{name} is paused"))
            }
            (MemberAction::Resume, _) => {
                self.signal(&info, Signal::CONT)?;
                info.state = ProcessState::Running;
                Ok(format!("{name} was resumed"))
            }
        }
    }

    /// Stops the process, and kills it if it does not stop in time.
    pub async fn shut_down(&self, child: &mut Child) {
        // A graceful shutdown would block on a hung disk. If this fails, the timeout below applies.
        let _ = self.set_disk(DiskState::default());
        // An error means that it is not running.
        let _ = self.perform(MemberAction::Stop);
        if tokio::time::timeout(STOP_TIMEOUT, child.wait()).await.is_err() {
            output::error_line(format!("{} did not stop in time; killing it", self.name));
            // An error means that it has exited.
            let _ = child.kill().await;
        }
        self.mark_exited();
    }
}

fn remove_dir(dir: &Path) -> anyhow::Result<()> {
    match std::fs::remove_dir_all(dir) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("cannot remove {}", dir.display()))
        }
        _ => Ok(()),
    }
}
