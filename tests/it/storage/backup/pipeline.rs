//! Backups through standard output and standard input.

use std::process::Command;

use super::fill;
use crate::support::cluster::{BINARY, Cluster};

/// Runs a script in the cluster's directory, and returns whether it succeeded, and all that it printed.
fn shell(cluster: &Cluster, script: &str) -> (bool, String) {
    let output = Command::new("bash")
        .args([
            "-eo",
            "pipefail",
            "-c",
            &format!("exec 2>&1; pontoon() {{ '{BINARY}' \"$@\"; }}; {script}"),
        ])
        .current_dir(cluster.dir())
        .env("PONTOONCTL_ENDPOINTS", &cluster.members[0].client_url)
        .output()
        .unwrap();
    (
        output.status.success(),
        String::from_utf8_lossy(&output.stdout).into_owned(),
    )
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn backup_passes_through_gzip_and_errors_name_their_cause() {
    let cluster = Cluster::start(1).await;
    fill(&cluster.members[0].client_url).await;
    let (has_succeeded, output) = shell(
        &cluster,
        "pontoon snapshot save - | gzip > backup.gz
         pontoon snapshot save file.db
         gzip -dc backup.gz > backup.db
         test \"$(gzip -dc backup.gz | pontoon snapshot hashkv -)\" = \"$(pontoon snapshot hashkv file.db)\"
         test \"$(cat backup.db | pontoon snapshot status -)\" = \"$(pontoon snapshot status - < backup.db)\"
         gzip -dc backup.gz | pontoon snapshot restore - --data-dir piped
         pontoon snapshot restore backup.db --data-dir named
         diff <(ls -A piped/member/pontoon) <(ls -A named/member/pontoon)
         diff <(grep hash piped/member/pontoon/member.toml) <(grep hash named/member/pontoon/member.toml)",
    );
    assert!(has_succeeded, "{output}");

    for (script, cause) in [
        ("pontoon snapshot restore backup.gz", "compressed with gzip"),
        ("pontoon snapshot status backup.gz", "compressed with gzip"),
        ("pontoon revert k --from backup.gz", "compressed with gzip"),
        (
            "cat backup.gz | pontoon snapshot restore -",
            "compressed with gzip",
        ),
        (
            "head -c 20480 backup.db | pontoon snapshot restore -",
            "truncated",
        ),
        (
            "head -c -1 backup.db | pontoon snapshot status -",
            "damaged or truncated",
        ),
        (
            "(cat backup.db; echo) | pontoon snapshot restore -",
            "damaged or truncated",
        ),
        ("true | pontoon snapshot restore -", "it is empty"),
        ("yes | pontoon snapshot status -", "it is not a backup"),
        ("pontoon revert k --from named", "Is a directory"),
        (
            "head -c -32 backup.db > bare.db; pontoon revert k --from bare.db",
            "no checksum",
        ),
    ] {
        let (has_succeeded, output) = shell(&cluster, script);
        assert!(!has_succeeded && output.contains(cause), "{script}: {output}");
        assert!(!output.contains("--skip-hash-check"), "{script}: {output}");
    }
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn cluster_that_was_restored_from_a_pipe_serves_and_has_nothing_to_compact() {
    let mut cluster = Cluster::start(1).await;
    cluster.client(0).put("k", "v").await.unwrap();
    assert!(shell(&cluster, "pontoon snapshot save - > backup.db").0);
    cluster.kill(0);
    let (name, dir) = (&cluster.members[0].name, cluster.members[0].data_dir());
    std::fs::remove_dir_all(&dir).unwrap();
    let restore = format!(
        "cat backup.db | pontoon snapshot restore - --name {name} --data-dir '{}'",
        dir.display()
    );
    assert!(shell(&cluster, &restore).0);
    cluster.restart(0).await;
    let (has_succeeded, output) = shell(&cluster, "pontoon get k; pontoon compaction --keep 1h");
    assert!(
        has_succeeded && output.starts_with("k\nv\nnothing to compact"),
        "{output}"
    );
}
