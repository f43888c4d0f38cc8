//! `pontoon cluster` injects firewall and disk faults, and leaves no member behind, however it exits.

use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use crate::support::cluster::{BINARY, PATIENCE, machine};
use crate::support::http::get;
use crate::support::playground::Playground;
use crate::support::process::{signal, wait_for};

/// Returns whether a process is running.
fn is_running(process: &str) -> bool {
    let state = std::fs::read_to_string(format!("/proc/{process}/stat")).unwrap_or_default();
    // A zombie has exited too.
    state
        .rsplit_once(") ")
        .is_some_and(|(_, rest)| !rest.starts_with('Z'))
}

/// Whether a put through any member is acknowledged within the timeout.
fn put_succeeds(playground: &Playground, timeout: &str) -> bool {
    let put = ["put", "key", "value", "--command-timeout", timeout];
    tokio::task::block_in_place(|| playground.try_pontoon(&put)).is_ok()
}

async fn set_all_disks(playground: &Playground, mode: &str) {
    for member in 1..=3 {
        playground.set(member, "disk", mode).await;
    }
}

/// Hangs all disks, and returns once a write is stuck on them.
async fn hang_all_disks(playground: &Playground) {
    set_all_disks(playground, "hung").await;
    wait_for(PATIENCE, "writes to block", || async {
        (!put_succeeds(playground, "500ms")).then_some(())
    })
    .await;
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn members_with_hung_disks_exit_with_their_supervisor() {
    let _machine = machine().await;
    for supervisor_signal in ["KILL", "TERM"] {
        let playground = tokio::task::block_in_place(Playground::start);
        let processes: Vec<String> = (1..=3)
            .map(|member| {
                let file = playground.data_dir().join(format!("node{member}.pid"));
                let id = std::fs::read_to_string(file).unwrap();
                id.trim().to_string()
            })
            .collect();
        hang_all_disks(&playground).await;
        assert!(processes.iter().all(|process| is_running(process)));
        signal(playground.process(), supervisor_signal);
        wait_for(PATIENCE, "the members to exit", || async {
            (!processes.iter().any(|process| is_running(process))).then_some(())
        })
        .await;
        let log = std::fs::read_to_string(playground.data_dir().join("node1.log")).unwrap();
        let last = log.lines().last().unwrap_or_default();
        assert!(last.contains("stopped"), "not a graceful shutdown: {log}");
    }
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn disk_faults_last_across_restarts_until_healed() {
    let _machine = machine().await;
    let playground = tokio::task::block_in_place(Playground::start);
    hang_all_disks(&playground).await;
    playground.act(json!({"act": "kill", "member": "node1"})).await;
    wait_for(PATIENCE, "the hung member to exit", || async {
        (playground.member_state(1).await["state"] == "stopped").then_some(())
    })
    .await;
    assert_eq!(playground.member_state(1).await["disk"], "hung");

    set_all_disks(&playground, "ok").await;
    playground
        .act(json!({"act": "disk", "member": "node1", "mode": "slow", "ms": 150}))
        .await;
    assert_eq!(playground.member_state(1).await["disk_ms"], 150);
    playground.act(json!({"act": "start", "member": "node1"})).await;
    wait_for(PATIENCE, "a slow sync on the restarted member", || async {
        put_succeeds(&playground, "5s").then_some(())?;
        let journal = get(&playground.url(2), "/ui/journal").await.json();
        let mut journals = journal
            .as_object()?
            .values()
            .filter_map(|records| records.as_array());
        let restarted = journals.find(|records| records.iter().any(|record| record["left"] == "killed"))?;
        let mut this_run = restarted.iter().skip_while(|record| record["left"] != "killed");
        let slow = this_run.find(|record| record["kind"] == "slow-sync")?;
        (slow["took_ms"].as_u64()? >= 150).then_some(())
    })
    .await;
    for invalid in [
        json!({"act": "disk", "member": "node9", "mode": "hung"}),
        json!({"act": "disk", "member": "node1", "mode": "melted"}),
        json!({"act": "firewall", "member": "node9", "mode": "inbound"}),
    ] {
        let (status, body) = playground.control("POST /do", &invalid.to_string()).await;
        assert!([400, 409].contains(&status), "{invalid}: {status} {body}");
    }
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn firewall_blocks_peer_requests_in_one_direction() {
    let _machine = machine().await;
    let playground = tokio::task::block_in_place(Playground::start);
    // A member gets the status of a peer over a connection that it dials.
    let reaches = async |from: u16, to: u16| {
        let state = get(&playground.url(from), "/ui/state").await.json();
        let mut members = state["members"].as_array().unwrap().iter();
        let peer = members.find(|member| member["name"] == format!("node{to}"));
        peer.unwrap()["age_ms"].as_u64().is_some_and(|age| age < 1600)
    };
    for (mode, expected) in [
        ("outbound", (false, true)),
        ("inbound", (true, false)),
        ("open", (true, true)),
    ] {
        playground.set(1, "firewall", mode).await;
        assert_eq!(playground.member_state(1).await["firewall"], mode);
        wait_for(PATIENCE, mode, || async {
            ((reaches(1, 2).await, reaches(2, 1).await) == expected).then_some(())
        })
        .await;
    }
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn unwritable_stdout_stops_the_cluster_with_an_error() {
    let _machine = machine().await;
    let dir = tempfile::tempdir().unwrap();
    let base = tokio::task::block_in_place(Playground::free_base);
    // Writes to an unconnected socket fail, and not with a broken pipe.
    let unwritable = std::os::fd::OwnedFd::from(std::os::unix::net::UnixDatagram::unbound().unwrap());
    let mut command = Command::new(BINARY);
    command
        .args(["cluster", "--base-port", &base.to_string(), "--data-dir"])
        .arg(dir.path())
        .stdin(Stdio::null())
        .stdout(unwritable)
        .stderr(Stdio::piped());
    let output = tokio::task::block_in_place(|| command.output().unwrap());
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(6), "{stderr}");
    assert!(
        stderr.contains("cannot write") && !stderr.contains("panicked"),
        "{stderr}"
    );
    let left = std::fs::read_dir(dir.path()).unwrap().flatten();
    let left: Vec<_> = left
        .filter(|entry| entry.file_name().to_string_lossy().ends_with(".pid"))
        .collect();
    assert!(left.is_empty(), "{left:?}");
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn read_replicas_start_with_the_cluster() {
    let _machine = machine().await;
    let args = ["--nodes", "1", "--replicas", "2"];
    let playground = tokio::task::block_in_place(|| Playground::start_with(&args));
    let members = tokio::task::block_in_place(|| playground.pontoon(&["member", "list"]));
    let is_replica = |name: &str| {
        let line = members.lines().find(|line| line.contains(name));
        line.expect(&members).ends_with(", true, read replica")
    };
    assert_eq!(
        ["node1", "replica1", "replica2"].map(is_replica),
        [false, true, true]
    );
    assert_eq!(get(&playground.url(3), "/readyz").await.status, 200);
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn kill_announces_the_new_leader_and_a_link_to_a_survivor() {
    let _machine = machine().await;
    let playground = Playground::start();
    let kill = async |member: u16| {
        let before = playground.output().len();
        let process =
            std::fs::read_to_string(playground.data_dir().join(format!("node{member}.pid"))).unwrap();
        kill_process(
            Pid::from_raw(process.trim().parse().unwrap()).unwrap(),
            Signal::KILL,
        )
        .unwrap();
        wait_for(PATIENCE, "a link", || async {
            Some(playground.output().split_off(before)).filter(|text| text.contains(playground.token()))
        })
        .await
    };
    for command in ["user add root:word", "user grant-role root root", "auth enable"] {
        tokio::task::block_in_place(|| playground.pontoon(&Vec::from_iter(command.split(' '))));
    }
    let old = playground.leader().await;
    let announced = kill(old).await;
    assert!(
        announced.contains(&format!("node{old} was killed.\nnode")),
        "{announced}"
    );
    let new = (1..=3)
        .find(|member| announced.contains(&format!("node{member} is the leader")))
        .unwrap();
    assert!(
        new != old && announced.contains(&playground.url(new)),
        "{announced}"
    );

    let announced = kill(new).await;
    assert!(
        announced.contains("no leader, so writes fail: 1 of 3 voters"),
        "{announced}"
    );
    assert!(announced.contains(&playground.url(6 - old - new)), "{announced}");
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn member_killed_during_startup_leaves_the_others_serving() {
    let _machine = machine().await;
    let playground = Playground::spawn(&[]);
    let file = playground.data_dir().join("node1.pid");
    let process = wait_for(PATIENCE, "the process ID", || async {
        Pid::from_raw(std::fs::read_to_string(&file).ok()?.trim().parse().ok()?)
    })
    .await;
    kill_process(process, Signal::KILL).unwrap();
    let playground = tokio::task::block_in_place(|| playground.await_banner());
    assert!(put_succeeds(&playground, "30s"), "{}", playground.output());
    assert!(playground.output().contains("node1 was killed"));
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn member_that_cannot_start_stops_the_cluster() {
    let _machine = machine().await;
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("node2"), "not a directory").unwrap();
    let base = Playground::free_base().to_string();
    let mut command = tokio::process::Command::new(BINARY);
    command
        .args(["cluster", "--base-port", &base, "--data-dir"])
        .arg(dir.path());
    let output = command.kill_on_drop(true).output().await.unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains("a member did not start"), "{stderr}");
}

#[test]
#[ignore = "gate"]
fn printed_commands_work_after_the_suggested_kill() {
    let playground = Playground::start();
    let banner = playground.output();
    let run = |line: &str| {
        let script = format!("pontoon() {{ '{BINARY}' \"$@\"; }}; {line}");
        let output = Command::new("sh").args(["-c", &script]).output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
    };
    let lines = || banner.lines().map(str::trim);
    run(lines().find(|line| line.starts_with("kill ")).unwrap());
    // The example in the help uses the default endpoint, which is the first member's.
    run(&format!("pontoon get hello --endpoints {}", playground.url(1)));
    let commands = lines().filter(|line| line.starts_with("pontoon ") && !line.contains("--follow"));
    assert_eq!(commands.inspect(|line| run(line)).count(), 4);
}
