//! Commands that accept a member's name in place of its ID.

use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::process::wait_for;

#[test(multi_thread)]
#[ignore = "timing"]
async fn member_commands_accept_names() {
    let cluster = Cluster::start(3).await;
    let old = cluster.leader().await;
    let new = (old + 1) % 3;
    cluster
        .pontoon(old, &["move-leader", &cluster.members[new].name])
        .await;
    assert_eq!(cluster.leader().await, new);

    let name = cluster.members[old].name.as_str();
    let url = cluster.members[old].peer_url.as_str();
    let id = cluster.status(old).await.header.unwrap().member_id;
    let updated = cluster
        .pontoon(new, &["member", "update", name, "--peer-urls", url])
        .await;
    assert!(updated.contains(&format!("{id:x} updated")), "{updated}");

    let error = cluster
        .try_pontoon(new, &["member", "promote", name])
        .await
        .unwrap_err();
    assert!(error.contains("can only promote a learner"), "{error}");

    let remove = ["member", "remove", name];
    let removed = wait_for(PATIENCE, "the cluster to allow the removal", || async {
        cluster.try_pontoon(new, &remove).await.ok()
    })
    .await;
    assert!(removed.contains(&format!("{id:x} removed")), "{removed}");
    let error = cluster.try_pontoon(new, &remove).await.unwrap_err();
    assert!(error.contains("no member is named"), "{error}");
}
