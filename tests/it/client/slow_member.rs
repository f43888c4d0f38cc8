//! A member that is only slow must not fail calls, and a lost response must not repeat a write.

use std::assert_matches;
use std::time::Duration;

use pontoon::client::{Client, Error, Options};

use super::{await_queue, expect, proxy_to};
use crate::support::cluster::{BINARY, Cluster, PATIENCE};
use crate::support::process::wait_for;
use crate::support::proxy::Link;

#[test]
#[ignore = "timing"]
async fn large_response_on_a_slow_link_causes_no_failover() {
    let cluster = Cluster::start(1).await;
    let url = &cluster.members[0].client_url;
    let direct: Client = url.parse().unwrap();
    for key in ["a", "b", "c"] {
        direct.set(key, vec![0; 1 << 20]).await.unwrap();
    }
    let (slow, first) = proxy_to(url).await;
    let (spare, second) = proxy_to(url).await;
    slow.set(Link::Throttled(8));
    let client = Client::with(&[first, second], Options::default()).unwrap();
    assert_eq!(client.get_prefix("").await.unwrap().len(), 3);
    assert_eq!(spare.connections(), 0);
}

#[test]
#[ignore = "slow"]
async fn calls_succeed_if_every_endpoint_is_slow() {
    let cluster = Cluster::start(1).await;
    let (proxy, endpoint) = proxy_to(&cluster.members[0].client_url).await;
    proxy.set(Link::Late(Duration::from_secs(2)));
    let client: Client = format!("{endpoint},{endpoint}").parse().unwrap();
    client.set("a", "1").await.unwrap();
    assert_eq!(client.get("a").await.unwrap().unwrap().version, 1);
}

#[test]
#[ignore = "timing"]
async fn session_survives_renewals_that_take_a_third_of_its_ttl() {
    let cluster = Cluster::start(1).await;
    let (proxy, endpoint) = proxy_to(&cluster.members[0].client_url).await;
    let mut lock = tokio::process::Command::new(BINARY);
    lock.args(["lock", "--ttl=6", "--endpoints", &endpoint, "m", "--"]);
    lock.args(["sh", "-c", "touch held; sleep 14"]);
    let exited = lock.current_dir(cluster.dir()).kill_on_drop(true).output();
    let (output, ()) = tokio::join!(exited, async {
        let held = cluster.dir().join("held");
        wait_for(PATIENCE, "the lock", || async { held.exists().then_some(()) }).await;
        // The delay applies in each direction.
        proxy.set(Link::Late(Duration::from_millis(1050)));
    });
    let output = output.unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
#[ignore = "timing"]
async fn write_in_flight_is_neither_canceled_nor_repeated_by_a_failover() {
    let cluster = Cluster::start(1).await;
    let url = &cluster.members[0].client_url;
    for (key, afterward) in [("delayed", Link::Up), ("disconnected", Link::Cut)] {
        let (proxy, endpoint) = proxy_to(url).await;
        let client: Client = format!("{endpoint},{url}").parse().unwrap();
        client.get(key).await.unwrap();
        proxy.set(Link::Hold);
        let (written, ()) = tokio::join!(client.set(key, ""), async {
            assert_eq!(client.get(key).await.unwrap(), None);
            proxy.set(afterward);
        });
        let version = client.get(key).await.unwrap().map_or(0, |kv| kv.version);
        match (afterward, written, version) {
            (Link::Up, Ok(_), 1) | (Link::Cut, Err(Error::OutcomeUnknown(_)), 0 | 1) => {}
            other => panic!("{other:?}"),
        }
    }
}

#[test]
#[ignore = "timing"]
async fn delayed_requests_of_a_former_holder_have_no_effect() {
    let cluster = Cluster::start(1).await;
    let url = &cluster.members[0].client_url;
    let direct: Client = url.parse().unwrap();
    let (proxy, endpoint) = proxy_to(url).await;
    let mutex = endpoint
        .parse::<Client>()
        .unwrap()
        .mutex("m")
        .ttl(Duration::from_secs(2));
    let guard = mutex.lock().await.unwrap();
    let waiter = tokio::spawn(async move { mutex.lock().await });
    await_queue(&direct, "m", 2).await;
    proxy.set(Link::Hold);
    let (written, ()) = tokio::join!(guard.set("stale", ""), async {
        expect("the loss of the lock", guard.lost()).await;
        await_queue(&direct, "m", 0).await;
        proxy.set(Link::Up);
    });
    assert_matches!(written, Err(Error::LockLost));
    assert_eq!(direct.get("stale").await.unwrap(), None);
    // The waiter's lease has expired too, so it joins the queue again.
    waiter.await.unwrap().unwrap().unlock().await.unwrap();
}

#[test]
#[ignore = "timing"]
async fn snapshot_save_starts_over_if_its_connection_breaks() {
    save_snapshot_through(Link::Cut).await;
}

#[test]
#[ignore = "timing"]
async fn snapshot_save_leaves_a_silent_member_without_keepalives() {
    save_snapshot_through(Link::Hold).await;
}

/// The fault hits the first endpoint during the transfer.
async fn save_snapshot_through(fault: Link) {
    let cluster = Cluster::start(1).await;
    let url = &cluster.members[0].client_url;
    let direct: Client = url.parse().unwrap();
    for key in ["a", "b", "c"] {
        direct.set(key, vec![0; 1 << 20]).await.unwrap();
    }
    let (proxy, endpoint) = proxy_to(url).await;
    proxy.set(Link::Throttled(8));
    let mut save = tokio::process::Command::new(BINARY);
    save.args([
        "snapshot",
        "save",
        "backup",
        "--keepalive-time=1h",
        "--endpoints",
        &format!("{endpoint},{url}"),
    ]);
    let saved = save.current_dir(cluster.dir()).kill_on_drop(true).output();
    let (output, ()) = tokio::join!(expect("the backup", saved), async {
        let partial = cluster.dir().join("backup.pontoon-part");
        wait_for(PATIENCE, "the transfer", || async {
            partial.exists().then_some(())
        })
        .await;
        proxy.set(fault);
    });
    let output = output.unwrap();
    assert!(output.status.success(), "{output:?}");
}
