//! A system call that fails is no evidence of damage.

use std::path::PathBuf;
use std::process::Command;

use super::repair::{assert_serves_value, await_output, start_with_snapshot};
use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::files::{all_files_below, files_below};
use crate::support::process::{Process, wait_for};

/// Makes a system call of member 0 fail for these files, until the result is dropped.
async fn inject(cluster: &Cluster, call: &str, error: &str, files: Vec<PathBuf>) -> Process {
    let mut command = Command::new("strace");
    command.args(["-f", "--output=/dev/null", &format!("--trace={call}")]);
    command.arg(format!("--inject={call}:error={error}"));
    command.arg(format!("--attach={}", cluster.members[0].process_id().unwrap()));
    for file in files {
        command.arg("-P").arg(file);
    }
    let strace = Process::spawn(command, tempfile::tempdir().unwrap());
    let is_attached = || std::future::ready(strace.log_tail().contains("attached").then_some(()));
    wait_for(PATIENCE, "strace to attach", is_attached).await;
    strace
}

/// Waits until member 0 has logged `event` after `offset`, and asserts that it reports no damage meanwhile.
async fn await_retry(cluster: &Cluster, offset: usize, event: &str) {
    wait_for(PATIENCE, event, || async {
        let log = cluster.members[0].log().split_off(offset);
        assert!(!log.contains("damaged"), "{log}");
        log.contains(event).then_some(())
    })
    .await;
}

#[test(multi_thread)]
#[ignore = "needs strace"]
async fn single_member_keeps_running_and_loses_nothing_during_read_errors() {
    let mut cluster = start_with_snapshot(1, &[]).await;
    let offset = cluster.members[0].log().len();
    let files = files_below(&cluster.members[0].data_dir(), "values");
    let errors = inject(&cluster, "pread64", "EIO", files).await;
    let refused = cluster.client(0).get("precious").await.unwrap_err();
    assert_eq!(refused.code(), tonic::Code::Unavailable);
    await_retry(&cluster, offset, "failed to read the applied state").await;
    await_retry(&cluster, offset, "failed to verify the snapshot").await;
    await_output(&cluster, 0, "doctor", "precious").await;
    let backup = cluster.dir().join("partial.db");
    cluster
        .pontoon(
            0,
            &["snapshot", "save", "--skip-damaged", backup.to_str().unwrap()],
        )
        .await;
    drop(errors);
    cluster.await_metric(0, "pontoon_damaged_versions", 0).await;
    assert_serves_value(&cluster, 0).await;
    cluster.kill(0);
    cluster.restart(0).await;
    assert_serves_value(&cluster, 0).await;
}

#[test(multi_thread)]
#[ignore = "needs strace"]
async fn file_that_stays_unreadable_is_replaced_from_a_peer() {
    let cluster = start_with_snapshot(3, &[]).await;
    let files = files_below(&cluster.members[0].data_dir(), "values");
    let _errors = inject(&cluster, "pread64", "EIO", files).await;
    wait_for(2 * PATIENCE, "the value", || async {
        cluster.client(0).get("precious").await.ok()
    })
    .await;
    assert_serves_value(&cluster, 0).await;
    cluster.await_logged(0, "repaired damaged data from n").await;
    assert!(!cluster.members[0].log().contains("restarting"));
}

#[test(multi_thread)]
#[ignore = "needs strace"]
async fn lack_of_descriptors_is_not_reported_as_a_corrupt_log() {
    let cluster = Cluster::start(1).await;
    let files = all_files_below(&cluster.members[0].own_path("wal"));
    let _errors = inject(&cluster, "openat", "EMFILE", files).await;
    await_retry(&cluster, 0, "failed to verify the log").await;
    cluster.client(0).put("k", "v").await.unwrap();
}
