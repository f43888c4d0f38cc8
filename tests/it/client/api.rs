//! The high-level API. The same checks run against Pontoon and etcd.

use std::assert_matches;
use std::process::Stdio;
use std::time::{Duration, Instant};

use pontoon::client::pb::etcdserverpb::{
    AuthUserChangePasswordRequest, LeaseTimeToLiveRequest, WatchCreateRequest,
};
use pontoon::client::{
    ApiError, Client, ClientError, Condition, Error, EventType, Op, Options, Session, StreamExt, Txn,
    WatchError, Watcher,
};
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use super::{await_queue, await_revision, expect, proxy_to, write_and_compact};
use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::etcd::Etcd;
use crate::support::programs::require;
use crate::support::proxy::Link;
use crate::support::rpc::enable_auth;

#[test]
async fn client_api_works_with_pontoon() {
    let cluster = Cluster::start_with(1, &["--bcrypt-cost", "4"]).await;
    check_api(&cluster.members[0].client_url).await;
}

#[test]
#[ignore = "needs etcd"]
async fn client_api_works_with_etcd() {
    for etcd in Etcd::one_of_each_version().await {
        println!("etcd {}", etcd.version);
        check_api(&etcd.endpoint).await;
    }
}

async fn check_api(url: &str) {
    let client: Client = url.parse().unwrap();
    keys_and_transactions(&client).await;
    watch_returns_events_and_ends_when_compacted(&client).await;
    response_may_exceed_4_mib(&client).await;
    mutex_excludes_and_fences(&client).await;
    canceled_lock_is_not_held(&client).await;
    observer_sees_every_leader(&client).await;
    cache_recovers_from_a_compaction(&client, url).await;
    authenticated_client_leaves_a_silent_endpoint(url).await;
}

async fn keys_and_transactions(client: &Client) {
    let revision = client.set("k/a", "1").await.unwrap();
    let swap = Txn::new()
        .when(Condition::mod_revision("k/a").equals(revision))
        .when(Condition::value("k/a").less_than("2"))
        .when(Condition::absent("k/b"))
        .then(Op::put("k/b", "2"))
        .otherwise(Op::get("k/b"));
    assert!(client.commit(swap.clone()).await.unwrap().succeeded);
    let repeated = client.commit(swap).await.unwrap();
    assert!(!repeated.succeeded);
    assert_eq!(repeated.kvs(0)[0].value, "2");
    assert_eq!(client.get_prefix("").await.unwrap().len(), 2);
    let everything = client.delete_prefix("").await;
    assert_matches!(everything, Err(Error::Rejected(ApiError::EmptyKey)));
    let everything = client.commit(Txn::new().then(Op::delete_prefix(""))).await;
    assert_matches!(everything, Err(Error::Rejected(ApiError::EmptyKey)));
    assert!(client.delete("k/a").await.unwrap());
    assert_eq!(client.delete_prefix("k/").await.unwrap(), 1);
    assert_eq!(client.get("k/b").await.unwrap(), None);
    let invalid = client.set("", "1").await;
    assert_matches!(invalid, Err(Error::Rejected(ApiError::EmptyKey)));
}

async fn watch_returns_events_and_ends_when_compacted(client: &Client) {
    let watch = client.watch_prefix("w/").await.unwrap();
    let kinds = tokio::spawn(watch.take(2).map(|event| event.unwrap().kind).collect::<Vec<_>>());
    let start_revision = client.set("w/a", "1").await.unwrap();
    client.delete("w/a").await.unwrap();
    assert_eq!(kinds.await.unwrap(), [EventType::Put, EventType::Delete]);

    write_and_compact(client).await;
    let request = WatchCreateRequest {
        key: "w/a".into(),
        start_revision,
        ..WatchCreateRequest::default()
    };
    let items: Vec<_> = client.watch(request).await.unwrap().into_stream().collect().await;
    assert_matches!(items[..], [Err(Error::Rejected(ApiError::Compacted))]);
}

async fn response_may_exceed_4_mib(client: &Client) {
    let session = client.session(PATIENCE).await.unwrap();
    let id = session.lease();
    for byte in 1..=5 {
        let put = Op::put_with_lease(vec![byte; 1 << 20], "", id);
        client.commit(Txn::new().then(put)).await.unwrap();
    }
    let lease = client.lease_time_to_live(LeaseTimeToLiveRequest { id, keys: true });
    assert_eq!(lease.await.unwrap().keys.len(), 5);
    session.close().await.unwrap();
}

async fn mutex_excludes_and_fences(client: &Client) {
    let mutex = client.mutex("m").ttl(10 * PATIENCE);
    let first = mutex.lock().await.unwrap();
    assert!(mutex.try_lock().await.unwrap().is_none());
    let waiter = tokio::spawn(async move { mutex.lock().await });
    await_queue(client, "m", 2).await;
    let txn = Txn::new()
        .when(Condition::exists("owner"))
        .otherwise(Op::put("owner", "first"));
    assert!(!first.commit(txn).await.unwrap().succeeded);
    assert!(!waiter.is_finished());

    client.delete(first.key()).await.unwrap();
    assert_matches!(first.set("owner", "stale").await, Err(Error::LockLost));
    assert_eq!(client.get("owner").await.unwrap().unwrap().value, "first");
    let second = waiter.await.unwrap().unwrap();
    assert!(second.fencing_token() > first.fencing_token());
    client.ensure_revoked(second.lease()).await.unwrap();
    expect("the loss of the lock", second.lost()).await;
}

/// Cancels calls at deadlines around the response time. The TTL is too long to hide a leaked key.
async fn canceled_lock_is_not_held(client: &Client) {
    let mutex = client.mutex("canceled").ttl(10 * PATIENCE);
    let started = Instant::now();
    let holder = mutex.lock().await.unwrap();
    let latency = started.elapsed();
    tokio::select! {
        _ = mutex.lock() => panic!("the lock has two holders"),
        () = await_queue(client, "canceled", 2) => drop(holder),
    }
    for step in 0..40 {
        drop(timeout(latency * step / 30, mutex.lock()).await);
    }
    await_queue(client, "canceled", 0).await;
}

async fn observer_sees_every_leader(client: &Client) {
    let election = client.election("e");
    let mut leaders = election
        .observe()
        .map(|leader| leader.unwrap().kv.map(|kv| kv.value));
    assert_eq!(leaders.next().await, Some(None));
    let alice = election.campaign("alice").await.unwrap();
    let (bob, ()) = tokio::join!(election.campaign("bob"), async {
        await_queue(client, "e", 2).await;
        alice.proclaim("still alice").await.unwrap();
        alice.resign().await.unwrap();
    });
    assert_eq!(election.leader().await.unwrap().unwrap().value, "bob");
    drop(bob);
    let values: Vec<_> = leaders.take(4).map(Option::unwrap_or_default).collect().await;
    assert_eq!(values, ["alice", "still alice", "bob", ""]);
}

async fn cache_recovers_from_a_compaction(client: &Client, url: &str) {
    let (proxy, endpoint) = proxy_to(url).await;
    client.set("c/old", "1").await.unwrap();
    let mut cache = endpoint.parse::<Client>().unwrap().cache("c/").await.unwrap();
    let before = cache.snapshot().unwrap();
    proxy.set(Link::Cut);
    client.delete("c/old").await.unwrap();
    let revision = client.set("c/new", "2").await.unwrap();
    write_and_compact(client).await;
    proxy.set(Link::Up);
    await_revision(&mut cache, revision).await;
    assert!(
        cache
            .snapshot()
            .unwrap()
            .iter()
            .eq(&client.get_prefix("c/").await.unwrap())
    );
    assert!(before.get("c/old").is_some());
}

async fn authenticated_client_leaves_a_silent_endpoint(url: &str) {
    enable_auth(url, "secret").await;
    let (proxy, endpoint) = proxy_to(url).await;
    let options = Options {
        login: Some(("root".into(), "secret".into())),
        ..Options::default()
    };
    let client = Client::with(&[endpoint, url.to_string()], options).unwrap();
    let mut watch = client.watch_key("a").await.unwrap();
    let guard = client.mutex("auth").ttl(PATIENCE).lock().await.unwrap();
    proxy.set(Link::Hold);
    assert_eq!(client.get("a").await.unwrap(), None);
    guard.set("a", "1").await.unwrap();
    assert_eq!(watch.next().await.unwrap().unwrap().kv.value, "1");

    let anonymous = url.parse::<Client>().unwrap().watch_key("a").await;
    assert_matches!(anonymous, Err(Error::Rejected(_)));
}

#[test]
#[ignore = "gate"]
async fn watches_and_waiters_log_in_again_while_their_password_is_valid() {
    let cluster = Cluster::start_with(1, &["--bcrypt-cost", "4"]).await;
    let url = &cluster.members[0].client_url;
    let log_in = || {
        let options = Options {
            login: Some(("root".into(), "secret".into())),
            ..Options::default()
        };
        Client::with(std::slice::from_ref(url), options).unwrap()
    };
    let admin = log_in();
    let set_password = |password: &str| {
        admin.user_change_password(AuthUserChangePasswordRequest {
            name: "root".into(),
            password: password.into(),
            ..AuthUserChangePasswordRequest::default()
        })
    };
    let mut anonymous = url.parse::<Client>().unwrap().watch_key("a").await.unwrap();
    let mut watch = log_in().watch_key("a").await.unwrap();
    let mut cache = log_in().cache("a").await.unwrap();
    let holder = log_in().mutex("m").ttl(PATIENCE).lock().await.unwrap();
    let mutex = log_in().mutex("m").ttl(PATIENCE);
    let waiter = tokio::spawn(async move { mutex.lock().await });
    // The holder and the waiter also have a watch each.
    cluster
        .await_metric(0, "etcd_debugging_mvcc_watcher_total", 5)
        .await;

    enable_auth(url, "secret").await;
    for _ in 0..2 {
        let revision = admin.set("a", "").await.unwrap();
        let event = expect("an event", watch.next()).await.unwrap().unwrap();
        assert_eq!(event.kv.mod_revision, revision);
        await_revision(&mut cache, revision).await;
        set_password("secret").await.unwrap();
    }
    let ended = expect("the end of the watch", anonymous.next()).await.unwrap();
    assert_matches!(ended, Err(Error::Rejected(ApiError::UserEmpty)));
    holder.unlock().await.unwrap();
    let _guard = expect("the lock", waiter).await.unwrap().unwrap();

    set_password("changed").await.unwrap();
    let ended = expect("the end of the watch", watch.next()).await.unwrap();
    assert_matches!(ended, Err(Error::Rejected(ApiError::AuthFailed)));
    while expect("the end of the cache", cache.changed()).await.is_ok() {}
    assert_matches!(cache.get("a"), Err(Error::Rejected(ApiError::AuthFailed)));
}

#[test]
#[ignore = "gate"]
async fn peer_port_among_the_endpoints_is_skipped() {
    let cluster = Cluster::start(1).await;
    let peer = &cluster.members[0].listen_peer_url;
    let url = &cluster.members[0].client_url;
    let client: Client = format!("{peer},{url}").parse().unwrap();
    client.set("a", "1").await.unwrap();
    let client: Client = format!("{peer},{peer}").parse().unwrap();
    let error = client.get("a").await.unwrap_err().to_string();
    assert!(error.contains("client port"), "{error}");
}

#[test]
async fn compaction_advances_an_idle_watch() {
    let cluster = Cluster::start(1).await;
    let client: Client = cluster.members[0].client_url.parse().unwrap();
    let request = WatchCreateRequest {
        key: "idle".into(),
        progress_notify: true,
        ..WatchCreateRequest::default()
    };
    let mut watcher = client.watch(request).await.unwrap();
    write_and_compact(&client).await;
    expect("a progress notification", watcher.next()).await.unwrap();
    assert_eq!(watcher.next_revision(), client.set("idle", "").await.unwrap());
}

/// etcdctl's `lock` and `elect` are Go's `clientv3/concurrency`.
#[test]
#[ignore = "needs etcd and etcdctl"]
async fn mutex_and_election_share_their_queues_with_go() {
    let cluster = Cluster::start(1).await;
    let etcd = Etcd::start(&Etcd::binary()).await;
    for url in [&cluster.members[0].client_url, &etcd.endpoint] {
        let client: Client = url.parse().unwrap();
        let etcdctl = |args: &[&str]| {
            let mut command = Command::new(require("etcdctl"));
            command
                .args(["--endpoints", url])
                .args(args)
                .stdout(Stdio::piped());
            command.kill_on_drop(true).spawn().unwrap()
        };
        let guard = client.mutex("m").lock().await.unwrap();
        let waiter = etcdctl(&["lock", "m", "printenv", "ETCD_LOCK_KEY"]);
        await_queue(&client, "m", 2).await;
        guard.unlock().await.unwrap();
        assert!(waiter.wait_with_output().await.unwrap().stdout.starts_with(b"m/"));

        let _leader = etcdctl(&["elect", "e", "go"]);
        await_queue(&client, "e", 1).await;
        let election = client.election("e");
        let leader = election.leader().await.unwrap().unwrap();
        assert_eq!(leader.value, "go");
        assert!(client.mutex("e").try_lock().await.unwrap().is_none());
        let candidate = tokio::spawn(async move { election.campaign("rust").await });
        await_queue(&client, "e", 2).await;
        assert!(!candidate.is_finished());
        client.ensure_revoked(leader.lease).await.unwrap();
        assert!(candidate.await.unwrap().unwrap().fencing_token() > leader.create_revision);
    }
}

#[test]
#[ignore = "needs etcd"]
async fn etcd_does_not_disconnect_a_client_that_probes_it() {
    let etcd = Etcd::start(&Etcd::binary()).await;
    let (proxy, endpoint) = proxy_to(&etcd.endpoint).await;
    let client: Client = format!("{endpoint},{endpoint}").parse().unwrap();
    let _watch = client.watch_key("idle").await.unwrap();
    proxy.set(Link::RefuseNew);
    // This is longer than the keepalive time.
    sleep(Duration::from_secs(15)).await;
    client.set("idle", "1").await.unwrap();
}

/// Patterns that a new variant, field or type parameter would break.
#[test]
fn code_for_the_previous_release_compiles() {
    let second = Duration::from_secs(1);
    let options = Options {
        dial_timeout: second,
        timeout: second,
        keepalive_time: second,
        keepalive_timeout: second,
        login: None,
        identity: None,
        tls: None,
    };
    let client = Client::with(&["127.0.0.1:1".into()], options).unwrap();
    let _never_polled: Box<dyn Send> = Box::new(async move {
        use ClientError::{Address, Login, Server, Unreachable};

        let _ = client.put(Default::default()).await;
        let watcher: Result<Watcher<'_>, WatchError> = client.watch(Default::default()).await;
        let _: &dyn Sync = &watcher;
        match watcher {
            Ok(_) | Err(WatchError::Compacted(_) | WatchError::Canceled(_)) => {}
            Err(WatchError::Client(Address(_) | Login(_) | Server(_) | Unreachable { .. })) => {}
        }
        let _: Result<Session, ClientError> = Session::open(client.into(), 5).await;
    });
}
