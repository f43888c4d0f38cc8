//! A member serves and exits regardless of the state of its log's outputs.

use std::fs::File;
use std::io::{PipeReader, PipeWriter, Read, Write};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};

use rustix::fs::{OFlags, fcntl_setfl};
use rustix::process::Signal;
use serde_json::Value;

use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::http;
use crate::support::process::{await_exit, kill_and_reap, remove_settings, signal, wait_for};
use crate::support::small_disk::SmallDisk;

const DROPPED: &str = "pontoon_log_dropped_lines_total";

/// A process whose stderr the test has chosen.
struct Running(Child);

impl Running {
    fn spawn(mut command: Command, stderr: impl Into<Stdio>) -> Running {
        remove_settings(&mut command);
        Running(command.stdin(Stdio::null()).stderr(stderr).spawn().unwrap())
    }

    async fn exited(&mut self) -> ExitStatus {
        let exited = tokio::time::timeout(PATIENCE, await_exit(&mut self.0)).await;
        exited.expect("the process did not exit")
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        kill_and_reap(&mut self.0);
    }
}

/// A pipe that is filled with newlines, so that the next write blocks.
fn full_pipe() -> (PipeReader, PipeWriter) {
    let (reader, mut writer) = std::io::pipe().unwrap();
    fcntl_setfl(&writer, OFlags::NONBLOCK).unwrap();
    while writer.write(b"\n").is_ok() {}
    fcntl_setfl(&writer, OFlags::empty()).unwrap();
    (reader, writer)
}

/// Makes the member log a line.
async fn defragment(cluster: &Cluster) {
    let response = http::post(&cluster.members[0].client_url, "/v3/maintenance/defragment", "{}").await;
    assert_eq!(response.status, 200);
}

async fn await_drops(cluster: &Cluster) {
    wait_for(PATIENCE, "dropped lines", || async {
        cluster.client(0).put("k", "v").await.unwrap();
        (cluster.metric(0, DROPPED).await > 0).then_some(())
    })
    .await;
}

/// Waits for the first report of dropped lines in a file, and returns it.
async fn await_report(path: &Path) -> Value {
    wait_for(PATIENCE, "the report of dropped lines", || async {
        let log = std::fs::read_to_string(path).ok()?;
        serde_json::from_str(log.lines().find(|line| line.contains("dropped log lines"))?).ok()
    })
    .await
}

fn log_to(cluster: &Cluster, outputs: &str) -> Command {
    let mut command = cluster.command(0);
    command.args(["--log-outputs", outputs]);
    command
}

#[test]
async fn stalled_stderr_blocks_neither_requests_nor_other_outputs_nor_the_exit() {
    let cluster = Cluster::prepare(1, &[]).await;
    let file = cluster.members[0].log_file();
    let (_reader, writer) = full_pipe();
    let mut member = Running::spawn(log_to(&cluster, &format!("stderr,{}", file.display())), writer);
    cluster.await_serving(0).await;
    defragment(&cluster).await;
    cluster.await_logged(0, "defragment").await;
    assert_eq!(
        http::get(&cluster.members[0].client_url, "/health").await.status,
        200
    );
    signal(&member.0, "TERM");
    assert!(member.exited().await.success());
}

#[test]
#[ignore = "gate"]
async fn overflow_is_counted_and_reported_when_the_reader_resumes() {
    let cluster = Cluster::prepare(1, &[]).await;
    let (mut reader, writer) = full_pipe();
    let mut command = cluster.command(0);
    command.env("RUST_LOG", "pontoon=info,openraft=trace,h2=trace");
    let _member = Running::spawn(command, writer);
    cluster.await_serving(0).await;
    await_drops(&cluster).await;

    let path = cluster.dir().join("collected");
    let mut collected = File::create(&path).unwrap();
    std::thread::spawn(move || std::io::copy(&mut reader, &mut collected));
    let report = await_report(&path).await;
    assert_eq!(report["output"], "stderr");
    assert!((1..=cluster.metric(0, DROPPED).await).contains(&report["lines"].as_u64().unwrap()));
}

#[test]
#[ignore = "gate"]
async fn member_serves_after_its_log_reader_has_exited() {
    let cluster = Cluster::prepare(1, &[]).await;
    let (_, writer) = std::io::pipe().unwrap();
    let mut member = Running::spawn(cluster.command(0), writer);
    cluster.await_serving(0).await;
    await_drops(&cluster).await;
    signal(&member.0, "TERM");
    assert!(member.exited().await.success());
}

#[test]
#[ignore = "gate"]
async fn named_pipe_without_a_reader_does_not_delay_the_start() {
    let cluster = Cluster::prepare(1, &[]).await;
    let pipe = cluster.dir().join("pipe");
    assert!(Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    let _member = Running::spawn(log_to(&cluster, pipe.to_str().unwrap()), Stdio::null());
    cluster.await_serving(0).await;
}

#[test]
#[ignore = "needs root"]
async fn full_log_volume_loses_only_log_lines() {
    let cluster = Cluster::prepare(1, &[]).await;
    let disk = SmallDisk::new("64k");
    let [log, filler] = ["log", "filler"].map(|name| disk.path().join(name));
    std::fs::write(&filler, [0; 128 << 10]).unwrap_err();
    let _member = Running::spawn(cluster.command(0), File::create(&log).unwrap());
    cluster.await_serving(0).await;
    await_drops(&cluster).await;

    std::fs::remove_file(filler).unwrap();
    defragment(&cluster).await;
    assert_eq!(
        await_report(&log).await["lines"],
        cluster.metric(0, DROPPED).await
    );
}

/// Commands that end during the start, with their status and a part of their last message.
fn failing_starts(cluster: &Cluster) -> [(Command, ExitStatus, &'static str); 3] {
    let failed = ExitStatus::from_raw(1 << 8);
    let [mut invalid, mut late, mut panicking] = [(); 3].map(|()| cluster.command(0));
    invalid.arg("--heartbeat-interval=often");
    // The ignored flag causes a warning in the log.
    late.args([
        "--enable-pprof",
        "--log-outputs=stdout",
        "--root-password-file=missing",
    ]);
    panicking
        .env("TOKIO_WORKER_THREADS", "0")
        .current_dir(cluster.dir());
    [
        (invalid, failed, "pontoon: --heartbeat-interval"),
        (late, failed, "pontoon: --root-password-file"),
        (
            panicking,
            ExitStatus::from_raw(Signal::ABORT.as_raw()),
            "TOKIO_WORKER_THREADS",
        ),
    ]
}

#[test]
#[ignore = "gate"]
async fn failed_start_and_panic_exit_despite_a_stalled_reader() {
    let cluster = Cluster::prepare(1, &[]).await;
    for (mut command, expected, message) in failing_starts(&cluster) {
        let (_reader, writer) = full_pipe();
        command.stdout(writer.try_clone().unwrap());
        let status = Running::spawn(command, writer).exited().await;
        assert_eq!(
            (status.code(), status.signal()),
            (expected.code(), expected.signal()),
            "{message}"
        );
    }
}

#[test]
#[ignore = "gate"]
async fn reason_for_an_exit_is_the_last_line() {
    let cluster = Cluster::prepare(1, &[]).await;
    for (mut command, _, message) in failing_starts(&cluster) {
        let (mut reader, writer) = std::io::pipe().unwrap();
        command
            .stdout(writer.try_clone().unwrap())
            .env("RUST_BACKTRACE", "0");
        Running::spawn(command, writer).exited().await;
        let mut text = String::new();
        reader.read_to_string(&mut text).unwrap();
        assert!(text.lines().last().unwrap().contains(message), "{text}");
        assert_eq!(
            text.contains("enable-pprof"),
            message.contains("root-password"),
            "{text}"
        );
    }
}

#[test]
#[ignore = "gate"]
async fn archiver_runs_and_exits_despite_a_stalled_reader() {
    let cluster = Cluster::start(1).await;
    let archive = cluster.dir().join("archive");
    let mut command = Command::new(&cluster.members[0].binary);
    command
        .args(["--endpoints", &cluster.members[0].client_url, "archive", "run"])
        .arg(&archive);
    let (_reader, writer) = full_pipe();
    let mut archiver = Running::spawn(command, writer);
    wait_for(PATIENCE, "a complete archive", || async {
        cluster
            .try_pontoon(0, &["archive", "verify", archive.to_str().unwrap()])
            .await
            .ok()
    })
    .await;
    signal(&archiver.0, "TERM");
    assert!(archiver.exited().await.success());
}
