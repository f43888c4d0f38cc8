//! `--root-password-file` enables authentication before the first request.

use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::process::wait_for;

/// Waits until a member serves, and asserts that it never accepts an anonymous write.
async fn await_authentication_required(cluster: &Cluster, member: usize) {
    wait_for(PATIENCE, "authentication to be required", || async {
        let refused = cluster.client(member).put("key", "anonymous").await.unwrap_err();
        refused.message().contains("user name is empty").then_some(())
    })
    .await;
}

#[test(multi_thread)]
async fn root_password_file_enables_authentication_and_keeps_a_changed_password() {
    let mut cluster = Cluster::prepare(3, &[]).await;
    let file = cluster.dir().join("password");
    std::fs::write(&file, "\u{feff}from the file\r\n").unwrap();
    cluster.set_flags(&[
        "--root-password-file",
        file.to_str().unwrap(),
        "--bcrypt-cost=4",
        "--log-level=debug",
    ]);
    (0..3).for_each(|member| cluster.spawn(member));
    for member in 0..3 {
        await_authentication_required(&cluster, member).await;
        assert!(!cluster.members[member].log().contains("from the file"));
    }
    let disabled = cluster
        .pontoon(1, &["--user=root:from the file", "auth", "disable"])
        .await;
    assert!(disabled.contains("Disabled"), "{disabled}");

    std::fs::write(&file, "another").unwrap();
    assert!(cluster.terminate(0).await.success());
    cluster.spawn(0);
    cluster.await_logged(0, "enabled authentication").await;
    wait_for(PATIENCE, "the old password to be required", || async {
        let status = cluster
            .try_pontoon(0, &["--user=root:from the file", "auth", "status"])
            .await
            .ok()?;
        status.contains("Status: true").then_some(())
    })
    .await;
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn invalid_root_password_file_fails_startup() {
    let mut cluster = Cluster::prepare(1, &[]).await;
    let file = cluster.dir().join("password");
    cluster.set_flags(&["--root-password-file", file.to_str().unwrap()]);
    for (contents, expected) in [
        (None, "cannot read the file"),
        (Some("\n".to_string()), "expected a single line"),
        (Some("x".repeat(72)), "expected a single line"),
    ] {
        if let Some(contents) = contents {
            std::fs::write(&file, contents).unwrap();
        }
        cluster.spawn(0);
        assert!(!cluster.ends(0).await.success());
        let log = cluster.members[0].log();
        assert!(log.lines().last().unwrap().contains(expected), "{log}");
    }
}
