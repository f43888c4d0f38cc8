//! After a kill, a member resumes from its applied state only if the volume has kept its page cache.

use std::path::Path;
use std::process::Command;

use crate::support::cluster::Cluster;

const REBUILD: &str = "unclean shutdown or other history: rebuilding the applied state";

fn shell(script: &str, dir: &Path) {
    let status = Command::new("sh").args(["-ec", script, "sh"]).arg(dir).status();
    assert!(status.unwrap().success(), "{script}");
}

#[test]
#[ignore = "needs root"]
async fn state_is_rebuilt_after_a_remount_but_not_after_a_bind_mount() {
    let mut cluster = Cluster::prepare(1, &[]).await;
    cluster.limit_disk(0, 256);
    cluster.restart(0).await;
    cluster.client(0).put("k", "v").await.unwrap();
    let dir = cluster.members[0].data_dir();

    // A container that restarts gets a new bind mount.
    cluster.kill(0);
    shell(r#"mount --bind "$1" "$1""#, &dir);
    cluster.restart(0).await;
    cluster.kill(0);
    shell(r#"umount "$1""#, &dir);
    assert!(!cluster.members[0].log().contains(REBUILD));

    shell(r#"umount "$1"; mount -o loop "$1.img" "$1""#, &dir);
    cluster.restart(0).await;
    assert!(cluster.members[0].log().contains(REBUILD));
    assert_eq!(cluster.client(0).get("k").await.unwrap().as_deref(), Some("v"));
}
