//! `pontoon lock` holds the lock for as long as any process of its job runs.
#![cfg(target_os = "linux")]

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use pontoon::client::Client;
use tokio::io::AsyncWriteExt;

use super::{await_queue, expect};
use crate::support::cluster::{BINARY, Cluster, PATIENCE};
use crate::support::process::{await_exit, kill_and_reap, signal, spawn_logged, wait_for};
use crate::support::programs::require;
use crate::support::proxy::{Link, Proxy};

/// Sets its argument as the handler of SIGTERM, and runs until the file `pid` is removed.
const WORKER: &str = r#"trap "$1" TERM; echo $$ > pid; while [ -e pid ]; do sleep 0.05; done"#;

/// A `pontoon lock` whose script starts the worker.
struct Holder {
    process: Child,
    worker: u32,
}

impl Holder {
    async fn start(cluster: &Cluster, script: &str) -> Holder {
        Holder::start_with(cluster, "--default-signal", script).await
    }

    /// `signals` is an option of env(1), which replaces the dispositions that the test has inherited.
    async fn start_with(cluster: &Cluster, signals: &str, script: &str) -> Holder {
        let dir = cluster.dir();
        let _ = std::fs::remove_file(dir.join("pid"));
        std::fs::write(dir.join("worker"), WORKER).unwrap();
        let mut command = Command::new("env");
        // A script may signal its process group.
        command.args([signals, BINARY]).process_group(0);
        command.args(["--endpoints", &cluster.members[0].client_url]);
        command.args(["lock", "job", "--ttl", "60", "--", "sh", "-c", script]);
        let process = spawn_logged(command.current_dir(dir), &dir.join("log"));
        Holder::await_worker(process, dir).await
    }

    async fn await_worker(process: Child, dir: &Path) -> Holder {
        let worker = wait_for(PATIENCE, "the worker", || async {
            std::fs::read_to_string(dir.join("pid")).ok()?.trim().parse().ok()
        });
        Holder {
            process,
            worker: worker.await,
        }
    }

    fn is_working(&self) -> bool {
        Path::new(&format!("/proc/{}", self.worker)).exists()
    }

    async fn exit_code(&mut self) -> Option<i32> {
        expect("the holder to exit", await_exit(&mut self.process))
            .await
            .code()
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        kill_and_reap(&mut self.process);
    }
}

async fn start() -> (Cluster, Client) {
    let cluster = Cluster::start(1).await;
    let client = cluster.members[0].client_url.parse().unwrap();
    (cluster, client)
}

#[test]
#[ignore = "gate"]
async fn terminated_lock_waits_for_the_cleanup_of_its_whole_job() {
    let (cluster, client) = start().await;
    let worker = "sh worker 'sleep 0.1 && touch clean; exit'";
    for script in [
        format!("{worker}; echo done"),
        format!("(setsid {worker} &); sleep 60"),
    ] {
        let holder = Holder::start(&cluster, &script).await;
        signal(&holder.process, "TERM");
        let _next = expect("the lock", client.mutex("job").lock()).await.unwrap();
        assert!(!holder.is_working(), "{script}");
        std::fs::remove_file(cluster.dir().join("clean")).unwrap();
    }
}

#[test]
#[ignore = "gate"]
async fn every_termination_signal_stops_the_job_before_the_lock_is_released() {
    let (cluster, client) = start().await;
    for name in ["HUP", "INT", "QUIT", "USR1", "USR2", "ALRM"] {
        let mut holder = Holder::start(&cluster, "sh worker exit; echo done").await;
        signal(&holder.process, name);
        holder.exit_code().await;
        assert!(!holder.is_working(), "{name}");
        assert_eq!(client.get_prefix("job/").await.unwrap(), [], "{name}");
    }
}

#[test]
#[ignore = "gate"]
async fn lock_and_its_job_ignore_a_hangup_under_nohup() {
    let (cluster, _) = start().await;
    let script = "kill -HUP 0; sh worker 'exit 1'; exit 7";
    let mut holder = Holder::start_with(&cluster, "--ignore-signal=HUP", script).await;
    std::fs::remove_file(cluster.dir().join("pid")).unwrap();
    assert_eq!(holder.exit_code().await, Some(7));
}

#[test]
#[ignore = "timing"]
async fn interrupted_lock_does_not_wait_for_a_paused_cluster() {
    let (cluster, client) = start().await;
    let _holder = client.mutex("job").ttl(10 * PATIENCE).lock().await.unwrap();
    let start_waiter = || {
        let mut command = Command::new(BINARY);
        command.args(["--endpoints", &client.endpoints()[0]]);
        command.args(["--command-timeout", "1h", "--keepalive-time", "1h", "lock", "job"]);
        spawn_logged(&mut command, &cluster.dir().join("log"))
    };
    let queued = start_waiter();
    await_queue(&client, "job", 2).await;
    cluster.pause(0);
    let without_lease = start_waiter();
    wait_for(PATIENCE, "a signal handler", || async {
        let status = std::fs::read_to_string(format!("/proc/{}/status", without_lease.id())).ok()?;
        let caught = status.lines().find_map(|line| line.strip_prefix("SigCgt:"))?;
        (u64::from_str_radix(caught.trim(), 16).ok()? & 2 != 0).then_some(())
    })
    .await;
    let mut waiters = [queued, without_lease].map(|process| Holder { process, worker: 0 });
    for waiter in &mut waiters {
        signal(&waiter.process, "INT");
        assert_eq!(waiter.exit_code().await, Some(1));
    }
}

#[test]
#[ignore = "gate"]
async fn job_that_ignores_sigterm_is_killed_by_a_lost_lock_or_a_second_signal() {
    let (cluster, client) = start().await;
    let mut holder = Holder::start(&cluster, "sh worker ''; echo done").await;
    client.delete_prefix("job/").await.unwrap();
    assert_eq!(holder.exit_code().await, Some(1));
    assert!(!holder.is_working());

    let mut holder = Holder::start(&cluster, "sh worker ''; echo done").await;
    signal(&holder.process, "TERM");
    signal(&holder.process, "INT");
    holder.exit_code().await;
    assert!(!holder.is_working());
}

#[test]
#[ignore = "gate"]
async fn lost_lock_stops_the_job_while_stderr_is_blocked() {
    let (cluster, client) = start().await;
    let dir = cluster.dir();
    // `yes` fills the pipe, which is never read.
    let script = "timeout 1 yes >&2; echo $$ > pid; exec sleep 600";
    let mut command = Command::new(BINARY);
    command.args(["--endpoints", &cluster.members[0].client_url]);
    command.args(["lock", "job", "--", "sh", "-c", script]);
    let process = command.current_dir(dir).stderr(Stdio::piped()).spawn().unwrap();
    let holder = Holder::await_worker(process, dir).await;
    client.delete_prefix("job/").await.unwrap();
    wait_for(PATIENCE, "the job to end", || async {
        (!holder.is_working()).then_some(())
    })
    .await;
}

#[test]
#[ignore = "gate"]
async fn background_process_holds_the_lock_but_a_daemon_does_not() {
    let (cluster, client) = start().await;
    let mut holder = Holder::start(&cluster, "sh worker exit & exit 7").await;
    assert!(client.mutex("job").try_lock().await.unwrap().is_none());
    std::fs::remove_file(cluster.dir().join("pid")).unwrap();
    assert_eq!(holder.exit_code().await, Some(7));

    let mut holder = Holder::start(&cluster, "setsid sh worker exit &").await;
    assert_eq!(holder.exit_code().await, Some(0));
    assert!(holder.is_working());
}

/// Whether the worker runs. Without its parent, it can remain a zombie.
fn is_alive(worker: u32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{worker}/stat"));
    stat.is_ok_and(|stat| !stat.contains(") Z "))
}

#[test]
#[ignore = "gate"]
async fn killed_lock_takes_its_whole_job_with_it() {
    let (cluster, client) = start().await;
    for script in [
        "sh worker 'touch clean; exit'; touch next-step",
        "exec env -i sh worker ''",
        "(setsid sh worker exit &); sleep 60",
    ] {
        let holder = Holder::start(&cluster, script).await;
        signal(&holder.process, "KILL");
        wait_for(PATIENCE, script, || async {
            (!is_alive(holder.worker)).then_some(())
        })
        .await;
        assert_eq!(
            client.delete_prefix("job/").await.unwrap(),
            1,
            "the lock expired first"
        );
    }
    assert!(cluster.dir().join("clean").exists() && !cluster.dir().join("next-step").exists());
}

#[test]
#[ignore = "timing"]
async fn job_of_a_suspended_lock_ends_before_the_next_holder_starts() {
    let (cluster, client) = start().await;
    let dir = cluster.dir();
    std::fs::write(dir.join("worker"), WORKER).unwrap();
    let mut command = Command::new(BINARY);
    command.args(["--endpoints", &cluster.members[0].client_url]);
    command.args(["lock", "job", "--ttl", "4", "--", "sh", "worker", "exit 0"]);
    let mut holder =
        Holder::await_worker(spawn_logged(command.current_dir(dir), &dir.join("log")), dir).await;
    signal(&holder.process, "STOP");
    let _next = expect("the lock", client.mutex("job").lock()).await.unwrap();
    assert!(!is_alive(holder.worker));
    signal(&holder.process, "CONT");
    assert_eq!(holder.exit_code().await, Some(1));
}

/// Starts a holder with the shortest TTL.
async fn start_short_lived(cluster: &Cluster, endpoint: &str, script: &str) -> Holder {
    let dir = cluster.dir();
    let _ = std::fs::remove_file(dir.join("pid"));
    std::fs::write(dir.join("worker"), WORKER).unwrap();
    let mut command = Command::new(BINARY);
    command.args([
        "--endpoints",
        endpoint,
        "lock",
        "job",
        "--ttl",
        "2",
        "--",
        "sh",
        "-c",
        script,
    ]);
    Holder::await_worker(spawn_logged(command.current_dir(dir), &dir.join("log")), dir).await
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn job_that_ignores_sigterm_is_gone_when_a_partitioned_lock_expires() {
    let (cluster, client) = start().await;
    let port = cluster.members[0].client_url.rsplit_once(':').unwrap().1;
    let proxy = Proxy::start(port.parse().unwrap()).await;
    let endpoint = format!("127.0.0.1:{}", proxy.port());
    let mut holder = start_short_lived(&cluster, &endpoint, "sh worker ''").await;
    proxy.set(Link::Hold);
    let _next = expect("the lock", client.mutex("job").lock()).await.unwrap();
    assert!(!is_alive(holder.worker));
    assert_eq!(holder.exit_code().await, Some(1));
}

#[test]
#[ignore = "timing"]
async fn orphan_without_an_environment_is_gone_when_a_suspended_lock_expires() {
    let (cluster, client) = start().await;
    let script = "kill -STOP $PPID; (env -i sh worker '' &); sleep 60";
    let holder = start_short_lived(&cluster, &cluster.members[0].client_url, script).await;
    let _next = expect("the lock", client.mutex("job").lock()).await.unwrap();
    assert!(!is_alive(holder.worker));
}

#[test]
#[ignore = "gate"]
async fn job_does_not_continue_without_its_watchdog() {
    let (cluster, _) = start().await;
    let mut holder = Holder::start(&cluster, "sh worker exit").await;
    let is_watchdog = |process: &PathBuf| {
        let read = |name| std::fs::read_to_string(process.join(name)).unwrap_or_default();
        read("status").contains(&format!("\nPPid:\t{}\n", holder.process.id()))
            && read("cmdline").starts_with("lock-watchdog")
    };
    let processes = std::fs::read_dir("/proc").unwrap().flatten();
    let watchdog = processes.map(|entry| entry.path()).find(is_watchdog).unwrap();
    let mut kill = Command::new("sh");
    kill.args(["-c", "kill -KILL $0"])
        .arg(watchdog.file_name().unwrap());
    assert!(kill.status().unwrap().success());
    assert_eq!(holder.exit_code().await, Some(1));
    assert!(!holder.is_working());
}

/// A `pontoon lock` in the foreground of a pseudo-terminal.
struct Terminal<'a> {
    process: tokio::process::Child,
    dir: &'a Path,
}

impl Terminal<'_> {
    /// Runs `script` with `shell`.
    fn start<'a>(cluster: &'a Cluster, shell: &str, script: &str) -> Terminal<'a> {
        let dir = cluster.dir();
        std::fs::write(dir.join("job"), script).unwrap();
        let url = &cluster.members[0].client_url;
        let line = format!("exec env --default-signal '{BINARY}' --endpoints {url} lock job -- {shell} job");
        let mut command = tokio::process::Command::new(require("script"));
        command.args(["-qec", &line]).current_dir(dir);
        command.stdin(Stdio::piped()).stdout(Stdio::null());
        let process = command.kill_on_drop(true).spawn().unwrap();
        Terminal { process, dir }
    }

    async fn press(&mut self, keys: &str) {
        let keyboard = self.process.stdin.as_mut().unwrap();
        keyboard.write_all(keys.as_bytes()).await.unwrap();
    }

    /// Waits for the job to create a file, and removes it.
    async fn await_file(&self, name: &str) {
        let file = self.dir.join(name);
        wait_for(PATIENCE, name, || async { std::fs::remove_file(&file).ok() }).await;
    }

    async fn exit_code(&mut self) -> Option<i32> {
        let _keyboard = self.process.stdin.take();
        expect("the command", self.process.wait()).await.unwrap().code()
    }
}

#[test]
#[ignore = "needs script"]
async fn locked_command_reads_from_its_terminal() {
    let (cluster, _) = start().await;
    let mut terminal = Terminal::start(&cluster, "sh", "read code < /dev/tty; exit $code");
    terminal.press("42\n").await;
    assert_eq!(terminal.exit_code().await, Some(42));
}

#[test]
#[ignore = "needs script"]
async fn locked_command_handles_ctrl_c_itself() {
    let (cluster, _) = start().await;
    let script = "trap 'sleep 0.2; : > handled' INT QUIT; : > ready
        while [ ! -e finished ]; do sleep 0.05; done; rm finished; exit 42";
    // `timeout` leaves the terminal's process group.
    for shell in ["sh", "timeout 600 sh"] {
        let mut terminal = Terminal::start(&cluster, shell, script);
        terminal.await_file("ready").await;
        for key in ["\x03", "\x1c", "\x03"] {
            terminal.press(key).await;
            terminal.await_file("handled").await;
            // `timeout` forwards each signal only once.
            if shell != "sh" {
                break;
            }
        }
        std::fs::write(cluster.dir().join("finished"), "").unwrap();
        assert_eq!(terminal.exit_code().await, Some(42), "{shell}");
    }
}

#[test]
#[ignore = "needs script"]
async fn repeated_ctrl_c_stops_the_background_processes_of_an_exited_command() {
    let (cluster, client) = start().await;
    let script = "(: > ready; while [ -e job ]; do sleep 0.05; done) &";
    let mut terminal = Terminal::start(&cluster, "sh", script);
    terminal.await_file("ready").await;
    expect("the release of the lock", async {
        while !client.get_prefix("job/").await.unwrap().is_empty() {
            // The terminal may have been closed since the read.
            let _ = terminal.process.stdin.as_mut().unwrap().write_all(b"\x03").await;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
}
