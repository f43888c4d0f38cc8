//! Three candidates follow a configuration and write as the leader, while members are killed and paused.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use pontoon::client::pb::etcdserverpb::WatchCreateRequest;
use pontoon::client::{Client, Error, EventType, Options, StreamExt};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::{await_revision, expect};
use crate::support::cluster::Cluster;
use crate::support::{from_env, locks, stressed};

#[test(multi_thread)]
#[ignore = "slow"]
async fn candidates_survive_random_kills_and_pauses() {
    let seed = from_env("PONTOON_SEED", 1);
    println!("seed {seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let mut cluster = Cluster::start(3).await;
    let endpoints = cluster.client_urls();
    let connect = |first| Client::clone(&locks::client(&endpoints, first, Options::default()));
    let mut caches = Vec::new();
    let mut candidates = JoinSet::new();
    for client in (0..3).map(connect) {
        caches.push(client.cache("config/").await.unwrap());
        candidates.spawn(lead(client));
    }
    for round in 0..stressed(50) {
        let victim = rng.random_range(0..3);
        let is_kill = rng.random_bool(0.5);
        if is_kill {
            cluster.kill(victim);
        } else {
            cluster.pause(victim);
        }
        let operator = connect(victim);
        let revision = operator.set("config/round", round.to_string()).await.unwrap();
        // One failed member should depose nobody, so depose some leaders to test the guard.
        if rng.random_bool(0.3)
            && let Some(leader) = operator.election("leader").leader().await.unwrap()
        {
            operator.ensure_revoked(leader.lease).await.unwrap();
        }
        for cache in &mut caches {
            await_revision(cache, revision).await;
            assert_eq!(
                cache.get("config/round").unwrap().unwrap().value,
                round.to_string()
            );
        }
        sleep(Duration::from_millis(rng.random_range(0..1500))).await;
        if is_kill {
            cluster.spawn(victim);
        } else {
            cluster.resume(victim);
        }
        cluster.await_ready().await;
        let exited = candidates.try_join_next();
        assert!(exited.is_none(), "round {round}: {exited:?}");
    }
    check_history(&connect(0)).await;
}

/// Writes its fencing token whenever it is the leader.
async fn lead(client: Client) -> Result<Infallible, Error> {
    let election = client.election("leader").ttl(Duration::from_secs(5));
    loop {
        let leadership = election.campaign("").await?;
        loop {
            match leadership
                .set("work", leadership.fencing_token().to_string())
                .await
            {
                Ok(_) | Err(Error::Unavailable(_) | Error::OutcomeUnknown(_)) => {}
                Err(Error::LockLost) => break,
                Err(error) => return Err(error),
            }
            sleep(Duration::from_millis(20)).await;
        }
    }
}

/// Replays all events, up to a write that follows the last fault. The author of each write must have been
/// first in the queue.
async fn check_history(client: &Client) {
    let end = client.set("end", "").await.unwrap();
    let everything = WatchCreateRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        start_revision: 1,
        ..WatchCreateRequest::default()
    };
    let mut events = client.watch(everything).await.unwrap().into_stream();
    let mut queue = BTreeMap::new();
    loop {
        let event = expect("a write", events.next()).await.unwrap().unwrap();
        let kv = event.kv;
        if kv.key.starts_with(b"leader/") {
            match event.kind {
                EventType::Put => queue.insert(kv.key, kv.create_revision),
                EventType::Delete => queue.remove(&kv.key),
            };
        } else if kv.key == "work" {
            assert_eq!(kv.value, queue.values().min().unwrap().to_string(), "{kv:?}");
            if kv.mod_revision > end {
                return;
            }
        }
    }
}
