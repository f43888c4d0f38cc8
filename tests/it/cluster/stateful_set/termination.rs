//! A terminating voter waits while the quorum depends on it.

use super::*;

const DELAYED: &str = "the quorum depends on this member";

#[test(multi_thread)]
#[ignore = "timing"]
async fn rolling_update_waits_for_a_voter_that_is_down() {
    let (mut cluster, api) = prepare().await;
    grow(&mut cluster, &api, 0..3).await;
    cluster.kill(0);
    cluster.request_stop(2);
    cluster.await_logged(2, DELAYED).await;
    cluster.await_serving(1).await;
    assert_eq!(cluster.has_ended(2), None);

    cluster.spawn(0);
    assert!(cluster.ends(2).await.success());
    cluster.await_ready().await;
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn wait_ends_within_the_grace_period() {
    let (mut cluster, api) = prepare().await;
    set_flags(&mut cluster, &api, &["--termination-grace-period=6"]);
    grow(&mut cluster, &api, 0..3).await;
    cluster.kill(0);
    assert!(cluster.terminate(2).await.success());
    assert!(
        cluster.members[2]
            .log()
            .contains("reached the end of the grace period")
    );
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn scale_down_during_an_api_outage_keeps_the_quorum() {
    let (mut cluster, api) = prepare().await;
    grow(&mut cluster, &api, 0..5).await;
    api.set_error(Some(http::StatusCode::FORBIDDEN));
    api.set_scale("db", 1, 5);
    (1..5).for_each(|pod| cluster.request_stop(pod));
    wait_for(PATIENCE, "two pods to exit", || {
        let exited = (1..5).filter(|pod| cluster.has_ended(*pod).is_some()).count();
        std::future::ready((exited == 2).then_some(()))
    })
    .await;
    cluster.await_serving(0).await;

    api.set_error(None);
    await_members(&cluster, 1, 0).await;
    for pod in 1..5 {
        assert!(cluster.ends(pod).await.success());
    }
    cluster.await_serving(0).await;
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn pods_do_not_wait_for_each_other_if_all_claims_are_deleted() {
    let (mut cluster, api) = prepare().await;
    grow(&mut cluster, &api, 0..3).await;
    (0..3).for_each(|pod| api.terminate_claim(&cluster.members[pod].name));
    for pod in 0..3 {
        assert!(cluster.terminate(pod).await.success());
        assert!(!cluster.members[pod].log().contains(DELAYED));
    }
}
