//! The rolling upgrade of a cluster that has authentication enabled.

use super::*;
use crate::cluster::upgrade::previous_release;
use crate::support::cluster::BINARY;

#[test(multi_thread)]
#[ignore = "needs the previous release"]
async fn rolling_upgrade_closes_the_peer_port_unless_the_level_is_held() {
    let previous = previous_release();
    let mut cluster = Cluster::prepare(3, &["--bcrypt-cost=4"]).await;
    for member in 0..3 {
        cluster.members[member].binary = previous.clone().into();
        cluster.spawn(member);
    }
    cluster.await_ready().await;
    enable(&cluster, 0).await;
    put_value(&cluster, 0).await;
    let load = Load::start(&cluster, 0..3);
    let held = &["--max-feature-level=7"][..];
    for (binary, flags) in [(BINARY, held), (&previous, held), (BINARY, &[])] {
        cluster.set_flags(flags);
        for member in 0..3 {
            assert!(!is_closed(&cluster, 0).await);
            assert!(cluster.terminate(member).await.success());
            cluster.members[member].binary = binary.into();
            cluster.spawn(member);
            await_value(&cluster, member).await;
            load.await_progress().await;
        }
    }
    for member in 0..3 {
        await_protected(&cluster, member).await;
    }
    load.await_progress().await;
    // The clients of a stopped member get errors.
    load.finish(&cluster).await;
}
