//! With authentication, the pods within a StatefulSet's size get the cluster key without a manual step.

use super::*;
use crate::cluster::cluster_key::{await_protected, password_flag, put_value};

#[test(multi_thread)]
#[ignore = "slow"]
async fn only_pods_within_the_size_get_the_cluster_key() {
    let (mut cluster, api) = prepare().await;
    let password = password_flag(&cluster);
    set_flags(&mut cluster, &api, &[&password, "--bcrypt-cost=4"]);
    api.set_scale("db", 2, 2);
    api.set_scale("db-replica", 1, 1);
    start(&mut cluster, &api, [0, 1, REPLICA]);
    put_value(&cluster, 0).await;
    api.set_scale("db", 3, 3);
    start(&mut cluster, &api, [2]);
    for pod in [0, 1, 2, REPLICA] {
        await_protected(&cluster, pod).await;
    }

    cluster.kill(0);
    cluster.wipe(0);
    cluster.spawn(0);
    await_protected(&cluster, 0).await;
    shrink(&mut cluster, &api, 2..3).await;
    api.set_scale("db", 3, 3);
    cluster.spawn(2);
    await_protected(&cluster, 2).await;

    // This process has the name and the URL of a pod beyond the size.
    let url = cluster.members[0].client_url.clone();
    cluster.set_flags(&[]);
    cluster.set_bootstrap_flags(3, &["--join", &url]);
    cluster.spawn(3);
    cluster
        .await_logged(3, "run `pontoon member token` as root")
        .await;
}
