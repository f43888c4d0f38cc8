//! `pontoon chaos`: injects faults, heals them, and reports lost writes and stale reads.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::support::cluster::{BINARY, Cluster, PATIENCE, machine};
use crate::support::playground::Playground;
use crate::support::process::{free_port, kill_and_reap, signal, wait_for};

fn chaos(args: &[&str]) -> Command {
    let mut command = Command::new(BINARY);
    command
        .arg("chaos")
        .args(args)
        .args(["-w", "json"])
        .env_remove("ETCDCTL_ENDPOINTS")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

/// Returns the JSON report and the exit code.
fn report(output: &Output) -> (Value, Option<i32>) {
    let errors = String::from_utf8_lossy(&output.stderr);
    let report = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("no report: {errors}"));
    (report, output.status.code())
}

/// Runs `pontoon chaos` to completion.
fn run(args: &[&str]) -> (Value, Option<i32>) {
    let output = tokio::task::block_in_place(|| chaos(args).output());
    report(&output.unwrap())
}

/// Asserts that the run completed `rounds` rounds without a lost write or a stale read.
fn assert_passed((report, code): &(Value, Option<i32>), rounds: usize) {
    assert_eq!(
        report["rounds"].as_array().map(Vec::len),
        Some(rounds),
        "{report:#}"
    );
    assert_eq!(report["good"], true, "{report:#}");
    assert_eq!(
        (&report["writes"]["lost"], &report["reads"]["stale"]),
        (&0.into(), &0.into())
    );
    for count in [
        &report["writes"]["acknowledged"],
        &report["reads"]["linearizable"],
    ] {
        assert!(count.as_u64().is_some_and(|count| count > 0), "{report:#}");
    }
    assert_eq!(*code, Some(0), "{report:#}");
}

/// Asserts that each round targeted the leader and measured every phase of the failover.
fn assert_failed_over(report: &Value) {
    for round in report["rounds"].as_array().unwrap() {
        assert_eq!(round["led"], true, "{report:#}");
        for figure in [
            "detect_ms",
            "elect_ms",
            "first_write_ms",
            "catch_up_ms",
            "pause_ms",
        ] {
            assert!(round[figure].is_f64(), "no {figure}: {report:#}");
        }
    }
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn cluster_survives_each_fault_without_data_loss() {
    let _machine = machine().await;
    let playground = Playground::start();
    let dir = playground.data_dir().to_string_lossy().into_owned();
    let inject = |fault, times| run(&[fault, "--times", times, "--cluster", &dir]);
    let killed = inject("kill-leader", "2");
    assert_passed(&killed, 2);
    assert_failed_over(&killed.0);
    for fault in ["pause-leader", "partition-leader"] {
        let broken = inject(fault, "1");
        assert_passed(&broken, 1);
        assert_failed_over(&broken.0);
    }
    let restarted = inject("rolling-restart", "1");
    assert_passed(&restarted, 3);
    let rounds = restarted.0["rounds"].as_array().unwrap();
    let names: Vec<&str> = rounds
        .iter()
        .filter_map(|round| round["member"].as_str())
        .collect();
    assert_eq!(names, ["node1", "node2", "node3"]);
    let left = playground.pontoon(&["get", "--prefix", "pontoon/", "--keys-only"]);
    assert_eq!(left, "", "the run left keys behind");
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn degraded_leader_is_replaced_without_data_loss() {
    let _machine = machine().await;
    let playground = Playground::start();
    let dir = playground.data_dir().to_string_lossy().into_owned();
    for fault in [
        "block-inbound-leader",
        "block-outbound-leader",
        "slow-disk-leader",
        "hang-disk-leader",
    ] {
        let result = run(&[fault, "--cluster", &dir]);
        assert_passed(&result, 1);
        assert_failed_over(&result.0);
        for member in 1..=3 {
            let state = playground.member_state(member).await;
            assert!(
                state["firewall"] == "open" && state["disk"] == "ok",
                "{fault}: {state}"
            );
        }
    }
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn slow_kill_command_does_not_inflate_the_failover_time() {
    let cluster = Cluster::start(3).await;
    let scripts = Scripts::of(&cluster);
    let kill = format!("sleep 5; {}; sleep 5", scripts.kill());
    let endpoints = endpoints_of(&cluster);
    let restart = scripts.restart();
    let args = [
        &["kill-leader", "--endpoints", &endpoints][..],
        &["--kill-with", &kill, "--restart-with", &restart],
    ];
    let result = run(&args.concat());
    assert_passed(&result, 1);
    for measure in ["elect_ms", "first_write_ms"] {
        let ms = result.0["rounds"][0][measure].as_f64();
        assert!(ms.is_some_and(|ms| ms < 4500.0), "{:#}", result.0);
    }
}

/// Shell scripts that kill and restart members. The restarted members are killed on drop.
struct Scripts {
    dir: PathBuf,
}

impl Scripts {
    /// Writes the scripts for a running cluster.
    fn of(cluster: &Cluster) -> Scripts {
        let dir = cluster.dir().to_path_buf();
        for (at, member) in cluster.members.iter().enumerate() {
            let command = cluster.command(at);
            let words: Vec<String> = std::iter::once(command.get_program())
                .chain(command.get_args())
                .map(|word| format!("'{}'", word.to_string_lossy()))
                .collect();
            let log = member.log_file();
            let script = format!(
                "{} >>'{}' 2>&1 &\necho $! >'{}'\n",
                words.join(" "),
                log.display(),
                pid_file(&dir, &member.name).display()
            );
            std::fs::write(dir.join(format!("{}.sh", member.name)), script).unwrap();
            let id = member.process_id().unwrap().to_string();
            std::fs::write(pid_file(&dir, &member.name), id).unwrap();
        }
        Scripts { dir }
    }

    fn kill(&self) -> String {
        format!("kill -9 $(cat '{}')", pid_file(&self.dir, "{name}").display())
    }

    fn restart(&self) -> String {
        format!("sh '{}'", self.dir.join("{name}.sh").display())
    }
}

impl Drop for Scripts {
    fn drop(&mut self) {
        for name in ["n1", "n2", "n3"] {
            let id = std::fs::read_to_string(pid_file(&self.dir, name)).unwrap_or_default();
            if let Some(pid) = id.trim().parse().ok().and_then(Pid::from_raw) {
                let _ = kill_process(pid, Signal::KILL);
            }
        }
    }
}

/// Returns the client URLs of all members.
fn endpoints_of(cluster: &Cluster) -> String {
    let urls: Vec<&str> = cluster
        .members
        .iter()
        .map(|member| member.client_url.as_str())
        .collect();
    urls.join(",")
}

fn pid_file(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!("{name}.pid"))
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn custom_commands_inject_faults_into_an_external_cluster() {
    let cluster = Cluster::start(3).await;
    let scripts = Scripts::of(&cluster);
    let endpoints = endpoints_of(&cluster);
    let kill = scripts.kill();
    let restart = scripts.restart();
    let broken = [
        &["kill-leader", "--times", "2", "--endpoints", &endpoints][..],
        &["--kill-with", &kill, "--restart-with", &restart],
    ];
    let broken = run(&broken.concat());
    assert_passed(&broken, 2);
    assert_failed_over(&broken.0);
    // A failing command aborts the run with its output, and the fault is healed.
    let refused = [
        &["pause-leader", "--endpoints", &cluster.members[0].client_url][..],
        &["--pause-with", "echo cannot pause {name}; exit 7"],
        &["--resume-with", "true {name}"],
    ];
    let (report, code) = run(&refused.concat());
    let verdict = report["verdict"].as_str().unwrap();
    assert!(
        verdict.contains("exit status: 7") && verdict.contains("cannot pause n"),
        "{verdict}"
    );
    assert_eq!((&report["writes"]["lost"], code), (&0.into(), Some(1)));
}

/// A running `pontoon chaos`, which is killed on drop.
struct Running(Option<Child>);

impl Running {
    fn start(args: &[&str]) -> Running {
        Running(Some(chaos(args).spawn().unwrap()))
    }

    fn child(&self) -> &Child {
        self.0.as_ref().unwrap()
    }

    fn finish(mut self) -> (Value, Option<i32>) {
        let child = self.0.take().unwrap();
        let output = tokio::task::block_in_place(|| child.wait_with_output());
        report(&output.unwrap())
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if let Some(child) = &mut self.0 {
            kill_and_reap(child);
        }
    }
}

/// An upper bound on the writes that one writer has in flight.
const MAX_IN_FLIGHT: u64 = 30;

/// Returns the output of a subcommand, if it succeeds.
fn stdout_of(endpoints: &str, args: &[&str]) -> Option<String> {
    let mut command = Command::new(BINARY);
    command.args(args).args(["--endpoints", endpoints]);
    let output = tokio::task::block_in_place(|| command.output()).unwrap();
    let printed = String::from_utf8(output.stdout).unwrap();
    output.status.success().then(|| printed.trim().to_string())
}

/// Deletes all writes of writer 3 in the current run, and the counter of writer 0.
///
/// Unacknowledged writes may be missing, so no fault may be injected before this function returns. Each
/// writer has then made more than [`MAX_IN_FLIGHT`] writes, so some of them were acknowledged.
async fn delete_acknowledged_writes(endpoints: &str) {
    let first = ["get", "--prefix", "pontoon/chaos/", "--keys-only", "--limit", "1"];
    let prefix = wait_for(PATIENCE, "the run's keys", || async {
        let key = stdout_of(endpoints, &first)?;
        Some(key.split_once("counter/")?.0.to_string())
    })
    .await;
    for writer in ["03", "00"] {
        let counter = format!("{prefix}counter/{writer}");
        wait_for(PATIENCE, "acknowledged writes", || async {
            let count = stdout_of(endpoints, &["get", &counter, "--print-value-only"])?;
            (count.parse::<u64>().ok()? > MAX_IN_FLIGHT).then_some(())
        })
        .await;
    }
    for part in ["write/03/", "counter/00"] {
        let below = format!("{prefix}{part}");
        wait_for(PATIENCE, "the deletion", || async {
            stdout_of(endpoints, &["del", "--prefix", &below])
        })
        .await;
    }
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn lost_writes_and_stale_reads_are_detected() {
    let cluster = Cluster::start(3).await;
    let scripts = Scripts::of(&cluster);
    let endpoints = endpoints_of(&cluster);
    // The first fault waits until the keys have been deleted, or until the test ends.
    let held = cluster.dir().join("held");
    std::fs::write(&held, "").unwrap();
    let kill = format!(
        "while [ -e '{}' ]; do sleep 0.02; done; {}",
        held.display(),
        scripts.kill()
    );
    let restart = scripts.restart();
    let running = [
        &["kill-leader", "--times", "2", "--endpoints", &endpoints][..],
        &["--kill-with", &kill, "--restart-with", &restart],
    ];
    let running = Running::start(&running.concat());
    delete_acknowledged_writes(&endpoints).await;
    std::fs::remove_file(&held).unwrap();
    let (report, code) = running.finish();
    for count in [&report["writes"]["lost"], &report["reads"]["stale"]] {
        assert!(count.as_u64().is_some_and(|count| count > 0), "{report:#}");
    }
    assert_eq!(report["rounds"].as_array().map(Vec::len), Some(2), "{report:#}");
    let broken = report["broken"].to_string();
    assert!(
        broken.contains("of writer 3, on n1 (linearizable), n1 (serializable), n2"),
        "{broken}"
    );
    assert!(broken.contains("stale: counter 0 was read as 0 when"), "{broken}");
    assert_eq!((&report["good"], code), (&false.into(), Some(1)));
}

/// Returns whether a member is paused. In `stat`, the state follows the parenthesized process name.
fn is_paused(dir: &Path, member: &str) -> bool {
    let id = std::fs::read_to_string(pid_file(dir, member)).unwrap_or_default();
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", id.trim())).unwrap_or_default();
    stat.rsplit_once(") ")
        .is_some_and(|(_, rest)| rest.starts_with('T'))
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn interrupted_run_heals_its_faults() {
    let _machine = machine().await;
    let playground = Playground::start();
    let dir = playground.data_dir();
    let running = Running::start(&[
        "pause-leader",
        "--times",
        "1000",
        "--cluster",
        &dir.to_string_lossy(),
    ]);
    let any_paused = || {
        ["node1", "node2", "node3"]
            .iter()
            .any(|member| is_paused(&dir, member))
    };
    wait_for(PATIENCE, "a member to be paused", || async {
        any_paused().then_some(())
    })
    .await;
    signal(running.child(), "INT");
    let (report, code) = running.finish();
    assert!(!any_paused(), "a member is still paused");
    assert_eq!(
        (&report["writes"]["lost"], code),
        (&0.into(), Some(5)),
        "{report:#}"
    );
    let left = playground.pontoon(&["get", "--prefix", "pontoon/", "--keys-only"]);
    assert_eq!(left, "", "the run left keys behind");
}

#[test(multi_thread)]
async fn startup_errors_give_the_cause_and_the_fix() {
    let empty_dir = tempfile::tempdir().unwrap();
    let assert_fails = |args: &[&str], code: i32, parts: &[&str]| {
        let output = tokio::task::block_in_place(|| chaos(args).current_dir(empty_dir.path()).output());
        let output = output.unwrap();
        let printed = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(code), "{printed}");
        for part in parts {
            assert!(printed.contains(part), "no {part}: {printed}");
        }
    };
    let kill = ["--kill-with", "kill {name}", "--restart-with", "start {name}"];
    assert_fails(
        &["kill-leader"],
        2,
        &[
            "no `pontoon cluster` runs in pontoon-cluster",
            "start one",
            "--kill-with",
        ],
    );
    assert_fails(
        &["kill-leader", "--endpoints", "127.0.0.1:1"],
        128,
        &[
            "do not accept faults from clients",
            "--kill-with CMD --restart-with CMD",
        ],
    );
    assert_fails(
        &["pause-leader", "--pause-with", "stop {name}"],
        128,
        &["needs --resume-with", "docker compose unpause"],
    );
    assert_fails(
        &[
            "kill-leader",
            "--kill-with",
            "kill it",
            "--restart-with",
            "start {name}",
        ],
        128,
        &["--kill-with", "{name}"],
    );
    assert_fails(
        &["hang-disk-leader", "--hang-disk-with", "hang {name}"],
        128,
        &["needs --heal-disk-with"],
    );
    assert_fails(
        &["block-inbound-leader", "--heal-with", "heal {name}"],
        128,
        &["needs --block-inbound-with"],
    );
    assert_fails(
        &["slow-disk-leader", "--disk-delay", "1m"],
        128,
        &["the maximum is 10s"],
    );
    let free = format!("127.0.0.1:{}", free_port());
    let args = [&["kill-leader", "--endpoints", &free][..], &kill].concat();
    assert_fails(
        &args,
        2,
        &["cannot reach", "no fault was injected", "pontoon doctor"],
    );

    // A single member, and then a cluster with one member down.
    let mut cluster = Cluster::start(1).await;
    let alone = cluster.members[0].client_url.clone();
    let args = [&["kill-leader", "--endpoints", &alone][..], &kill].concat();
    assert_fails(&args, 2, &["1 voters cannot tolerate a failure"]);
    cluster.kill(0);
    drop(cluster);
    let mut cluster = Cluster::start(3).await;
    cluster.kill(2);
    let one = cluster.members[0].client_url.clone();
    let args = [&["kill-leader", "--endpoints", &one][..], &kill].concat();
    assert_fails(&args, 2, &["n3 is unreachable at", "no fault was injected"]);
}
