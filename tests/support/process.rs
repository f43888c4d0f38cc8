//! Child processes with log files that are killed on drop, free ports, and waiting for conditions.

use std::fs::File;
use std::future::Future;
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use tempfile::TempDir;

/// Timeout for anything that normally takes a few seconds at most.
pub const PATIENCE: Duration = Duration::from_secs(30);
/// How much of a log is printed when a test fails.
const TAIL_BYTES: usize = 4000;

/// A child process. Its output goes to `log` in its directory; dropping it kills it and removes the
/// directory.
pub struct Process {
    child: Child,
    dir: TempDir,
}

impl Process {
    /// Starts `command` with output to a file in `dir`. No ETCD_* or PONTOON_* variable is inherited.
    pub fn spawn(mut command: Command, dir: TempDir) -> Process {
        let child = spawn_logged(&mut command, &dir.path().join("log"));
        Process { child, dir }
    }

    /// Returns the end of the process's output.
    pub fn log_tail(&self) -> String {
        tail(&self.dir.path().join("log"))
    }

    /// Waits for the process to exit.
    pub async fn exited(&mut self) -> ExitStatus {
        await_exit(&mut self.child).await
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        kill_and_reap(&mut self.child);
    }
}

/// Removes the environment variables that a member reads as settings.
pub fn remove_settings(command: &mut Command) {
    for (name, _) in std::env::vars_os() {
        let name_text = name.to_string_lossy();
        if name_text.starts_with("ETCD") || name_text.starts_with("PONTOON") {
            command.env_remove(&name);
        }
    }
}

/// Starts `command` with stdout and stderr appended to `log`, and without etcd or Pontoon environment
/// variables.
pub fn spawn_logged(command: &mut Command, log: &PathBuf) -> Child {
    remove_settings(command);
    let output = File::options().create(true).append(true).open(log).unwrap();
    let errors = output.try_clone().unwrap();
    let child = command.stdin(Stdio::null()).stdout(output).stderr(errors).spawn();
    child.unwrap_or_else(|error| panic!("cannot start {command:?}: {error}"))
}

/// Polls until the child exits. Tests don't need the exact time.
pub async fn await_exit(child: &mut Child) -> ExitStatus {
    loop {
        if let Some(status) = child.try_wait().unwrap() {
            return status;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Kills and reaps a child, if it is still running.
pub fn kill_and_reap(child: &mut Child) {
    let _ = child.kill();
    let _ = child.wait();
}

/// Sends a signal by its kill(1) name.
pub fn signal(child: &Child, name: &str) {
    // The shell's built-in is used because minimal systems have no kill(1).
    let status = Command::new("sh")
        .args(["-c", &format!("kill -{name} {}", child.id())])
        .status();
    assert!(
        status.is_ok_and(|status| status.success()),
        "kill -{name} {} failed",
        child.id()
    );
}

/// Sends SIGSTOP and waits until every thread has stopped, because a running thread continues briefly after
/// the signal is sent.
pub fn freeze(child: &Child) {
    signal(child, "STOP");
    let start = Instant::now();
    while !is_stopped(child.id()) {
        assert!(start.elapsed() < Duration::from_secs(30), "SIGSTOP has no effect");
        std::thread::sleep(Duration::from_millis(1));
    }
}

#[cfg(not(target_os = "linux"))]
fn is_stopped(process: u32) -> bool {
    let output = Command::new("ps")
        .args(["-o", "state=", "-p", &process.to_string()])
        .output();
    output.unwrap().stdout.contains(&b'T')
}

/// In `stat`, the state is the first field after the parenthesized name.
#[cfg(target_os = "linux")]
fn is_stopped(process: u32) -> bool {
    let threads = std::fs::read_dir(format!("/proc/{process}/task")).unwrap();
    threads.filter_map(Result::ok).all(|thread| {
        let stat = std::fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
        stat.rsplit_once(") ")
            .is_none_or(|(_, rest)| rest.starts_with('T'))
    })
}

/// Waits until a member has written the lines that it has queued. Its log threads are runnable until then.
/// Without `/proc`, this returns at once.
pub fn await_log_threads(process: u32) {
    let is_writing = |thread: std::fs::DirEntry| {
        let stat = std::fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
        stat.contains(" (log) R ") || stat.contains(" (log) D ")
    };
    let threads = || {
        std::fs::read_dir(format!("/proc/{process}/task"))
            .into_iter()
            .flatten()
            .flatten()
    };
    let start = Instant::now();
    // A member that logs continuously may never be idle.
    while threads().any(is_writing) && start.elapsed() < Duration::from_secs(1) {
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// The last lines of a file.
pub fn tail(file: &std::path::Path) -> String {
    let bytes = std::fs::read(file).unwrap_or_default();
    String::from_utf8_lossy(&bytes[bytes.len().saturating_sub(TAIL_BYTES)..]).into_owned()
}

/// Returns an unused loopback port that no other caller has been given, for a child process to listen on.
pub fn free_port() -> u16 {
    let listener = free_listener();
    listener.local_addr().unwrap().port()
}

/// Returns a listener on an unused port, for tests that listen themselves. Releasing and rebinding a port can
/// fail, because a child that another test has just forked holds the socket until it calls exec.
///
/// Ports come from below the kernel's ephemeral range, so that an outgoing connection can't take one before
/// the server does. Concurrent test processes start at different offsets.
pub fn free_listener() -> TcpListener {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    const FIRST: u32 = 12_000;
    const COUNT: u32 = 20_000;
    for _ in 0..COUNT {
        let step = NEXT.fetch_add(1, Ordering::Relaxed);
        let port = FIRST + (std::process::id().wrapping_mul(131) + step) % COUNT;
        let port = u16::try_from(port).unwrap();
        if let Ok(listener) = TcpListener::bind(("127.0.0.1", port)) {
            return listener;
        }
    }
    panic!("no free port on 127.0.0.1");
}

/// Retries `probe` until it returns a value. Panics after `limit`.
pub async fn wait_for<T, F>(limit: Duration, what: &str, mut probe: impl FnMut() -> F) -> T
where
    F: Future<Output = Option<T>>,
{
    let start = Instant::now();
    while start.elapsed() < limit {
        let left = limit.saturating_sub(start.elapsed());
        if let Ok(Some(found)) = tokio::time::timeout(left, probe()).await {
            return found;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    panic!("timed out after {limit:?} waiting for {what}");
}
