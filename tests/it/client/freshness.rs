//! A cache reports its age, and a reader can limit it.

use std::assert_matches;
use std::time::{Duration, Instant};

use pontoon::client::{Client, Error, Options};

use super::proxy_to;
use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::etcd::Etcd;
use crate::support::process::wait_for;
use crate::support::proxy::Link;

async fn check_freshness(url: &str) {
    let direct: Client = url.parse().unwrap();
    let (proxy, endpoint) = proxy_to(url).await;
    let options = Options {
        timeout: Duration::from_secs(2),
        ..Options::default()
    };
    let client = Client::with(&[endpoint], options).unwrap();
    let cache = client.cache("c/").await.unwrap();
    for round in 0..10 {
        direct.set("c/key", [round]).await.unwrap();
        direct.set("unwatched", "").await.unwrap();
        assert_eq!(
            cache
                .fresh(Duration::ZERO)
                .await
                .unwrap()
                .get("c/key")
                .unwrap()
                .value,
            &[round][..]
        );
    }
    direct.set("c/key", "old").await.unwrap();
    let idle = Instant::now();
    wait_for(PATIENCE, "a checkpoint", || async {
        (cache.current_at() > idle).then_some(())
    })
    .await;

    proxy.set(Link::Hold);
    direct.delete("c/key").await.unwrap();
    let deleted = Instant::now();
    assert_matches!(cache.fresh(Duration::ZERO).await, Err(Error::Unavailable(_)));
    assert!(cache.current_at() < deleted && cache.get("c/key").unwrap().is_some());
    assert!(cache.fresh(PATIENCE).await.is_ok());

    client.set_endpoints(&[url.to_string()]).unwrap();
    assert!(cache.fresh(Duration::ZERO).await.unwrap().get("c/key").is_none());
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn cache_is_never_fresher_than_its_evidence() {
    let cluster = Cluster::start(1).await;
    check_freshness(&cluster.members[0].client_url).await;
}

#[test(multi_thread)]
#[ignore = "needs etcd"]
async fn cache_of_etcd_is_never_fresher_than_its_evidence() {
    for binary in [Etcd::binary(), crate::support::programs::etcd_3_5().join("etcd")] {
        check_freshness(&Etcd::start(&binary).await.endpoint).await;
    }
}
