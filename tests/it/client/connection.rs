//! Deadlines, logins, certificates, runtimes and changing endpoints.

use std::assert_matches;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all};
use pontoon::client::{Client, ClientTls, Error, Op, Options, StreamExt, TlsPem, Txn};
use pontoon::pb::etcdserverpb::MemberRemoveRequest;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::Instant;

use super::{calls, client_with, expect};
use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::memory::memory_dir;
use crate::support::process::{free_port, wait_for};
use crate::support::rpc::enable_auth;
use crate::support::tls::{Addresses, Authority, flags_of};

fn root(options: Options) -> Options {
    Options {
        login: Some(("root".into(), "secret".into())),
        ..options
    }
}

#[test]
#[ignore = "gate"]
async fn write_waits_for_a_member_that_starts() {
    let mut cluster = Cluster::prepare(1, &[]).await;
    let options = Options {
        timeout: Duration::MAX,
        ..Options::default()
    };
    let client = client_with(&cluster, options);
    assert_matches!(
        client.clone().fail_fast().set("a", "").await,
        Err(Error::Unavailable(_))
    );
    let (written, ()) = join(client.set("a", ""), cluster.restart(0)).await;
    assert_eq!(written.unwrap(), 2);
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn calls_wait_for_a_load_balancer_to_find_a_backend() {
    let cluster = Cluster::start(1).await;
    let backend = cluster.members[0].client_url.replace("http://", "");
    for is_write in [false, true] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client: Client = listener.local_addr().unwrap().to_string().parse().unwrap();
        let balance = async {
            for _ in 0..6 {
                // The client has sent something by the time the connection closes.
                let _ = listener.accept().await.unwrap().0.read_u8().await;
            }
            loop {
                let (mut from, _) = listener.accept().await.unwrap();
                let mut to = TcpStream::connect(&backend).await.unwrap();
                tokio::spawn(async move { tokio::io::copy_bidirectional(&mut from, &mut to).await });
            }
        };
        tokio::select! {
            () = balance => {}
            written = client.set("a", ""), if is_write => assert_eq!(written.unwrap(), 2),
            found = client.get("a"), if !is_write => assert_eq!(found.unwrap(), None),
        }
    }
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn guard_of_an_idle_or_dropped_runtime_is_lost() {
    let cluster = Cluster::start(1).await;
    let client = client_with(&cluster, Options::default());
    let acquire = move || {
        let lock = |name| {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap();
            let guard = runtime.block_on(client.mutex(name).ttl(Duration::from_secs(2)).lock());
            (guard.unwrap(), runtime)
        };
        let (guard, runtime) = lock("dropped");
        drop(runtime);
        assert!(guard.is_lost());
        lock("idle")
    };
    let (guard, runtime) = tokio::task::spawn_blocking(acquire).await.unwrap();
    expect("the loss", guard.lost()).await;
    assert!(guard.is_lost());
    runtime.shutdown_background();
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn guarded_transaction_may_have_all_but_one_operation() {
    let cluster = Cluster::start(1).await;
    let guard = client_with(&cluster, Options::default())
        .mutex("m")
        .lock()
        .await
        .unwrap();
    let txn = (0..127).fold(Txn::new(), |txn, key| txn.then(Op::put(key.to_string(), "")));
    assert_eq!(guard.commit(txn).await.unwrap().responses.len(), 127);
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn no_call_to_paused_members_outlives_its_timeout() {
    let cluster = Cluster::start(3).await;
    let timeout = Duration::from_secs(2);
    let options = Options {
        timeout,
        ..Options::default()
    };
    let connected = client_with(&cluster, options.clone());
    let cache = connected.cache("c/").await.unwrap();
    let logging_in = client_with(&cluster, root(options));
    (0..3).for_each(|member| cluster.pause(member));
    let started = Instant::now();
    let fails = async |client: &Client| {
        let mutex = client.mutex("m");
        let all = tokio::join!(
            client.get("a"),
            client.set("a", ""),
            client.watch_key("a"),
            mutex.try_lock()
        );
        assert_matches!(all, (Err(_), Err(_), Err(_), Err(_)));
    };
    let (.., fresh) = tokio::join!(fails(&connected), fails(&logging_in), cache.fresh(Duration::ZERO));
    assert_matches!(fresh, Err(Error::Unavailable(_)));
    assert!(started.elapsed() < timeout * 5 / 4, "{:?}", started.elapsed());
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn concurrent_calls_and_resumed_watches_share_one_login() {
    let mut cluster = Cluster::start_with(1, &["--bcrypt-cost=4"]).await;
    enable_auth(&cluster.members[0].client_url, "secret").await;
    let client = client_with(
        &cluster,
        root(Options {
            timeout: PATIENCE,
            ..Options::default()
        }),
    );
    let mut watches = join_all((0..50).map(|_| client.watch_key("a"))).await;
    assert_eq!(calls(&cluster, 0, "Authenticate").await, 1);

    // The token is lost.
    cluster.kill(0);
    cluster.spawn(0);
    // A write could still go to the dead connection, and would not be retried.
    client.get("a").await.unwrap();
    client.set("a", "").await.unwrap();
    for watch in &mut watches {
        expect("an event", watch.as_mut().unwrap().next())
            .await
            .unwrap()
            .unwrap();
    }
    assert!(calls(&cluster, 0, "Authenticate").await <= 1);
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn tls_mistakes_fail_with_their_cause() {
    let dir = memory_dir();
    let [good, other] = ["good", "other"].map(|name| Authority::new(dir.path(), name));
    let addresses = Addresses::with_plain_peers();
    let _member = addresses.start(0, dir.path(), &flags_of("", &good.sign("member")));
    let url = &addresses.clients[0];
    let client = |url: &str, ca: &Authority, signer: Option<&Authority>| {
        let own = signer.map(|signer| signer.sign("client"));
        let own = own.map(|files| [files.cert, files.key].map(|file| std::fs::read(file).unwrap()));
        let ca = std::fs::read(ca.ca()).unwrap();
        let pem = TlsPem {
            ca: Some(&ca),
            cert_and_key: own.as_ref().map(|[cert, key]| (&cert[..], &key[..])),
        };
        let tls = Some(Arc::new(ClientTls::from_pem(pem).unwrap()));
        Client::with(
            &[url.to_string()],
            Options {
                tls,
                timeout: PATIENCE,
                ..Options::default()
            },
        )
        .unwrap()
    };
    client(url, &good, Some(&good)).set("a", "").await.unwrap();

    let plaintext = url.replace("https", "http");
    for (client, cause) in [
        (url.parse().unwrap(), "certificate"),
        (plaintext.parse().unwrap(), "requires TLS"),
        (
            format!("{plaintext},{plaintext}").parse().unwrap(),
            "requires TLS",
        ),
        (
            format!("{url},127.0.0.1:{},{url}", free_port()).parse().unwrap(),
            "certificate",
        ),
        (client(url, &other, Some(&good)), "certificate"),
        (
            client(&url.replace("127.0.0.1", "localhost"), &good, Some(&good)),
            "localhost",
        ),
        (client(url, &good, None), "CertificateRequired"),
        (client(url, &good, Some(&other)), "alert"),
    ] {
        for error in [
            expect(cause, client.cache("c/")).await.unwrap_err(),
            client.set("a", "").await.unwrap_err(),
        ] {
            assert!(
                matches!(error, Error::Other(_)) && error.to_string().contains(cause),
                "{cause}: {error:?}"
            );
        }
    }
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn client_works_in_successive_and_in_idle_runtimes() {
    let cluster = Cluster::start(1).await;
    let client = client_with(&cluster, Options::default());
    let used = tokio::task::spawn_blocking(move || {
        let runtime = || {
            tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap()
        };
        let idle = runtime();
        idle.block_on(client.set("a", "")).unwrap();
        runtime().block_on(client.set("a", "")).unwrap();
        runtime().block_on(client.set("a", "")).unwrap();
        idle.block_on(client.set("a", "")).unwrap()
    });
    assert_eq!(used.await.unwrap(), 5);
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn endpoint_of_another_cluster_is_refused() {
    let mut cluster = Cluster::start(1).await;
    let client = client_with(&cluster, Options::default());
    let id = client.status().await.unwrap().header.unwrap().cluster_id;
    client.require_cluster(id);
    client.set("a", "").await.unwrap();
    enable_auth(&cluster.members[0].client_url, "secret").await;
    client.require_cluster(id + 1);
    let error = expect("an error", client.cache("c/")).await.unwrap_err();
    assert!(
        matches!(error, Error::Other(_)) && error.to_string().contains(&format!("{id:x}")),
        "{error:?}"
    );
    cluster.kill(0);
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn client_follows_the_members_to_new_addresses() {
    let mut cluster = Cluster::start(1).await;
    let client = client_with(&cluster, Options::default());
    let _follower = client.follow_members(Duration::from_millis(100)).await.unwrap();
    let cache = client.cache("c/").await.unwrap();
    let old = cluster.members[0].client_url.clone();
    let id = client.status().await.unwrap().header.unwrap().member_id;
    let new = cluster.one_more().await;
    cluster.set_bootstrap_flags(new, &["--join", &old]);
    cluster.restart(new).await;
    let await_endpoints = async |count| {
        wait_for(PATIENCE, "other endpoints", || async {
            (client.current_endpoints().len() == count).then_some(())
        })
        .await
    };
    await_endpoints(2).await;
    let direct: Client = cluster.members[new].client_url.parse().unwrap();
    wait_for(PATIENCE, "the removal", || async {
        direct.member_remove(MemberRemoveRequest { id }).await.ok()
    })
    .await;
    cluster.ends(0).await;
    await_endpoints(1).await;

    direct.set("c/new", "").await.unwrap();
    assert!(cache.fresh(Duration::ZERO).await.unwrap().get("c/new").is_some());
    assert_eq!(
        (client.endpoints(), client.current_endpoint()),
        (&[old][..], None)
    );
}
