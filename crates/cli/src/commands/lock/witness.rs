//! Distinguishes Ctrl-C from `kill -INT`.
//!
//! The terminal signals the whole process group, so the job has already received the signal. `kill` signals
//! only this process. Reading a signal's sender needs unsafe code, and being in the terminal's foreground
//! does not rule out `kill`. So an idle shell in the same group reports whether it has received the signal.

use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};

/// Exits with code 1 at the end of its input, unless it has been signaled.
const SCRIPT: &str = "trap 'exit 0' INT QUIT; read line; exit 1";

/// The shell, or `None` on a system without one.
pub struct Witness(Option<Child>);

impl Witness {
    /// Call this before the job starts, or the shell would be part of it.
    pub fn start() -> Witness {
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", SCRIPT]).env_clear().stdin(Stdio::piped());
        Witness(shell.stdout(Stdio::null()).stderr(Stdio::null()).spawn().ok())
    }

    /// Ends the shell, and returns whether the process group was signaled. Later calls return the same.
    pub async fn finish(&mut self) -> bool {
        let Some(shell) = &mut self.0 else {
            return false;
        };
        // After Ctrl-Z, this process may have been continued without its group.
        if let Some(id) = shell.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
            let _ = kill_process(id, Signal::CONT);
        }
        // This closes the shell's input.
        shell.wait().await.is_ok_and(|status| status.code() != Some(1))
    }
}
