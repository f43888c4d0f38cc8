//! A lock holder notices that its lease has expired while its machine was suspended.
//!
//! The test stops the holder's processes, and hides that time from their monotonic clock with `suspend.c`.
#![cfg(target_os = "linux")]

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use pontoon::client::Client;
use rustix::process::{Pid, Signal, kill_process};

use super::{await_queue, proxy_to};
use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::memory::memory_dir;
use crate::support::process::{Process, wait_for};
use crate::support::proxy::Link;

/// Writes the IDs of `lock` and of itself, and runs until the test's directory is removed.
const JOB: &str = "echo $PPID $$ > new; mv new ids; while [ -e ids ]; do sleep 0.1; done";

fn build_library(dir: &Path) -> PathBuf {
    std::fs::write(dir.join("suspend.c"), include_str!("suspend.c")).unwrap();
    let mut compiler = Command::new("cc");
    compiler.args(["-shared", "-fPIC", "-o", "suspend.so", "suspend.c"]);
    assert!(compiler.current_dir(dir).status().unwrap().success());
    dir.join("suspend.so")
}

fn children(parent: i32) -> Vec<i32> {
    let child = |entry: std::fs::DirEntry| {
        let stat = std::fs::read_to_string(entry.path().join("stat")).ok()?;
        let its_parent: i32 = stat.rsplit_once(") ")?.1.split(' ').nth(1)?.parse().ok()?;
        entry
            .file_name()
            .to_str()?
            .parse()
            .ok()
            .filter(|_| its_parent == parent)
    };
    std::fs::read_dir("/proc")
        .unwrap()
        .flatten()
        .filter_map(child)
        .collect()
}

fn signal_all(processes: &[i32], signal: Signal) {
    for id in processes {
        kill_process(Pid::from_raw(*id).unwrap(), signal).unwrap();
    }
}

async fn await_state(processes: &[i32], state: &str) {
    let has_state = |id| {
        std::fs::read_to_string(format!("/proc/{id}/stat"))
            .unwrap()
            .contains(state)
    };
    wait_for(PATIENCE, state, || async {
        processes.iter().copied().all(has_state).then_some(())
    })
    .await;
}

fn is_running(process: i32) -> bool {
    std::fs::read_to_string(format!("/proc/{process}/stat")).is_ok_and(|stat| !stat.contains(") Z "))
}

/// Returns how long the job runs after a suspend that has outlasted its lock.
async fn overrun(resumes_lock: bool) -> Duration {
    let cluster = Cluster::start(1).await;
    let dir = cluster.dir();
    let client: Client = cluster.members[0].client_url.parse().unwrap();
    let (proxy, endpoint) = proxy_to(&cluster.members[0].client_url).await;
    let mut command = Command::new(&cluster.members[0].binary);
    command.args([
        "--endpoints",
        &endpoint,
        "lock",
        "job",
        "--ttl",
        "12",
        "--",
        "sh",
        "-c",
        JOB,
    ]);
    command.env("LD_PRELOAD", build_library(dir)).current_dir(dir);
    let _holder = Process::spawn(command, memory_dir());
    let ids = wait_for(PATIENCE, "the job", || async {
        std::fs::read_to_string(dir.join("ids")).ok()
    })
    .await;
    let (lock, job) = ids.trim().split_once(' ').unwrap();
    let [lock, job] = [lock, job].map(|id| id.parse::<i32>().unwrap());

    let job_and_watchdog = children(lock);
    signal_all(&[lock], Signal::STOP);
    // The watchdog must have read its last heartbeat.
    await_state(&[lock], ") T ").await;
    await_state(&job_and_watchdog, ") S ").await;
    signal_all(&job_and_watchdog, Signal::STOP);
    let suspended_at = Instant::now();
    // The network is still down after the resume, so no event reports the loss.
    proxy.set(Link::Hold);
    await_queue(&client, "job", 0).await;
    std::fs::write(
        dir.join("suspended"),
        suspended_at.elapsed().as_secs().to_string(),
    )
    .unwrap();
    let resumed_at = Instant::now();
    signal_all(&job_and_watchdog, Signal::CONT);
    if resumes_lock {
        signal_all(&[lock], Signal::CONT);
    }
    wait_for(PATIENCE, "the end of the job", || async {
        (!is_running(job)).then_some(())
    })
    .await;
    resumed_at.elapsed()
}

#[test]
#[ignore = "timing"]
async fn job_is_stopped_after_a_suspend_that_outlasts_its_lock() {
    let (by_lock, by_watchdog) = tokio::join!(overrun(true), overrun(false));
    assert!(
        by_lock.max(by_watchdog) < Duration::from_secs(3),
        "{by_lock:?}, {by_watchdog:?}"
    );
}
