//! Runs a shell command with a time limit, and keeps the beginning of its output for error messages.
//!
//! A command may leave a process behind that holds the output pipe open, such as a member that it started. So
//! the command counts as finished when its own process exits. Later output is read and dropped, so that it
//! does not block the process left behind. The command has a process group of its own: the time limit kills
//! the whole group, and Ctrl-C at the terminal does not reach it.

use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::process::Command;

const MAX_OUTPUT_BYTES: usize = 4 << 10;
/// How long to wait for the last output if the pipe stays open.
const OUTPUT_GRACE: Duration = Duration::from_millis(100);

/// Runs `sh -c COMMAND`. An error contains its output.
pub async fn run(command: &str, limit: Duration) -> anyhow::Result<()> {
    let (reader, writer) = std::io::pipe()?;
    let mut child = Command::new("sh")
        .args(["-c", command])
        .stdin(Stdio::null())
        .stdout(writer.try_clone()?)
        .stderr(writer)
        .process_group(0)
        .kill_on_drop(true)
        .spawn()
        .context("cannot start sh")?;
    let group = child.id().and_then(|id| Pid::from_raw(id.cast_signed()));
    let output = Arc::new(Mutex::new(Vec::new()));
    let reading = tokio::spawn(collect_output(
        pipe::Receiver::from_owned_fd(reader.into())?,
        output.clone(),
    ));
    let ended = tokio::time::timeout(limit, child.wait()).await;
    if let Some(group) = group.filter(|_| ended.is_err()) {
        // The command's own process has not been waited for, so the group's id cannot belong to another one.
        // An error means that no process is left.
        let _ = kill_process_group(group, Signal::KILL);
    }
    // The task keeps reading after this time: a closed pipe would stop a process that still writes to it.
    let _ = tokio::time::timeout(OUTPUT_GRACE, reading).await;
    let output = output.lock().clone();
    let output = String::from_utf8_lossy(&output).trim().to_string();
    match ended {
        Ok(status) if status.as_ref().is_ok_and(std::process::ExitStatus::success) => Ok(()),
        Ok(status) => bail!("`{command}` failed ({}): {output}", status?),
        Err(_) => bail!("`{command}` took longer than {limit:?}: {output}"),
    }
}

async fn collect_output(mut pipe: pipe::Receiver, output: Arc<Mutex<Vec<u8>>>) {
    let mut buffer = [0; 1024];
    while let Ok(length @ 1..) = pipe.read(&mut buffer).await {
        let mut output = output.lock();
        let room = MAX_OUTPUT_BYTES.saturating_sub(output.len());
        output.extend_from_slice(&buffer[..length.min(room)]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(30);

    #[test]
    async fn error_contains_the_output() {
        run("cat", TIMEOUT).await.unwrap();
        let error = run("echo one; echo two >&2; exit 3", TIMEOUT).await;
        let output = error.unwrap_err().to_string();
        assert!(output.contains("exit status: 3"), "{output}");
        assert!(output.ends_with("one\ntwo"), "{output}");
    }

    #[test]
    async fn long_output_is_truncated() {
        let error = run("head -c 1000000 /dev/zero | tr '\\0' x; false", TIMEOUT).await;
        assert!(error.unwrap_err().to_string().len() < 2 * MAX_OUTPUT_BYTES);
    }

    #[test]
    async fn background_process_is_not_waited_for_and_survives() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("written");
        // The background process writes to the pipe after the command has exited.
        let command = format!(
            "(while kill -0 $$; do sleep 0.01; done; echo late; echo lives >{}) & exit 0",
            file.display()
        );
        tokio::time::timeout(TIMEOUT, run(&command, TIMEOUT))
            .await
            .unwrap()
            .unwrap();
        let still_runs = async {
            while std::fs::read_to_string(&file).unwrap_or_default() != "lives\n" {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, still_runs).await.unwrap();
    }

    #[test]
    #[ignore = "timing"]
    async fn time_limit_kills_the_whole_group() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("pid");
        let command = format!("sleep 1000 & echo $! >{}; wait", file.display());
        let error = run(&command, Duration::from_millis(300)).await;
        assert!(error.unwrap_err().to_string().contains("took longer than"));
        let id = std::fs::read_to_string(&file).unwrap();
        let gone = async {
            loop {
                let stat = std::fs::read_to_string(format!("/proc/{}/stat", id.trim()));
                // Its new parent may not have waited for it yet.
                if stat.is_err() || stat.is_ok_and(|stat| stat.contains(") Z ")) {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, gone).await.unwrap();
    }
}
