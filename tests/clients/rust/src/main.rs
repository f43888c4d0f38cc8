//! Runs Rust's `etcd-client` against three members, with a leader kill halfway through.
//!
//! tests/it/compat/clients.rs runs it as `over-rust URL,URL,URL`. It prints `kill N` to have member N killed,
//! and continues when it reads a line.
//!
//! tests/it/compat/endpoints.rs runs it as `over-rust --write URL,URL [CA]`.

use std::future::Future;
use std::io::Write;
use std::time::{Duration, Instant};

use etcd_client::{
    Certificate, Client, Compare, CompareOp, ConnectOptions, Error, EventType, GetOptions, LockOptions,
    PutOptions, TlsOptions, Txn, TxnOp, WatchOptions,
};
use tokio::io::{AsyncBufReadExt, BufReader};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Retries until the attempt succeeds, which may take an election.
async fn eventually<T, F: Future<Output = Result<T, Error>>>(
    what: &str,
    mut attempt: impl FnMut() -> F,
) -> T {
    let begun = Instant::now();
    loop {
        match attempt().await {
            Ok(done) => return done,
            Err(error) => eprintln!("{what}: {error}"),
        }
        assert!(begun.elapsed() < TIMEOUT, "timed out: {what}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Returns the index of the leader in `urls`.
async fn leader(client: &mut Client, urls: &[&str]) -> Result<usize, Error> {
    let leader = client.status().await?.leader();
    let members = client.member_list().await?;
    let victim = members
        .members()
        .iter()
        .find(|member| member.id() == leader)
        .unwrap();
    let is_its = |url: &&str| victim.client_urls().iter().any(|its| its.as_str() == *url);
    Ok(urls.iter().position(|url| is_its(url)).unwrap())
}

/// Writes a key for each line of input.
async fn write_on_request(urls: &str, ca: Option<String>) -> Result<(), Error> {
    let mut options = ConnectOptions::new().with_timeout(Duration::from_secs(3));
    if let Some(ca) = ca {
        let ca = Certificate::from_pem(std::fs::read(ca)?);
        options = options.with_tls(TlsOptions::new().ca_certificate(ca));
    }
    let client = Client::connect(Vec::from_iter(urls.split(',')), Some(options)).await?;
    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    while lines.next_line().await?.is_some() {
        eventually("put", || async {
            client.kv_client().put("etcd-client", "value", None).await
        })
        .await;
        println!("ok");
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let mut args = std::env::args().skip(1);
    let urls = args.next().unwrap();
    if urls == "--write" {
        return write_on_request(&args.next().unwrap(), args.next()).await;
    }
    let urls: Vec<&str> = urls.split(',').collect();
    let mut client = Client::connect(&urls, None).await?;

    client.put("rust/a", "first", None).await?;
    let txn = |value: &str| {
        Txn::new()
            .when([Compare::value("rust/a", CompareOp::Equal, "first")])
            .and_then([TxnOp::put("rust/a", value, None)])
    };
    assert!(client.txn(txn("second")).await?.succeeded());
    assert!(!client.txn(txn("third")).await?.succeeded());
    let found = client.get("rust/", Some(GetOptions::new().with_prefix())).await?;
    assert_eq!(found.kvs()[0].value_str()?, "second");

    let lease = client.lease_grant(30, None).await?.id();
    client
        .put("rust/leased", "x", Some(PutOptions::new().with_lease(lease)))
        .await?;
    let lock = client
        .lock("rust/gate", Some(LockOptions::new().with_lease(lease)))
        .await?;
    let begin = client.get("rust/a", None).await?.header().unwrap().revision() + 1;

    let victim = leader(&mut client, &urls).await?;
    println!("kill {victim}");
    std::io::stdout().flush().unwrap();
    let answer = BufReader::new(tokio::io::stdin()).lines().next_line().await;
    assert!(answer.unwrap().is_some(), "the test did not confirm the kill");

    for number in 0..20 {
        let client = client.clone();
        eventually("a put", || {
            let mut client = client.clone();
            async move { client.put(format!("rust/w/{number:02}"), "x", None).await }
        })
        .await;
    }
    // A surviving member sends every write made during the failover, once and in order.
    let watched = client.clone();
    let mut events = eventually("a watch", || {
        let mut client = watched.clone();
        let options = WatchOptions::new().with_prefix().with_start_revision(begin);
        async move { client.watch("rust/w/", Some(options)).await }
    })
    .await;
    let mut seen: Vec<String> = Vec::new();
    while seen.last().is_none_or(|last| last != "rust/w/19") {
        let message = tokio::time::timeout(TIMEOUT, events.message()).await.unwrap()?;
        for event in message.unwrap().events() {
            assert_eq!(event.event_type(), EventType::Put);
            let key = event.kv().unwrap().key_str()?.to_string();
            // A put is repeated if its response was lost.
            if seen.last() != Some(&key) {
                seen.push(key);
            }
        }
    }
    let expected: Vec<String> = (0..20).map(|number| format!("rust/w/{number:02}")).collect();
    assert_eq!(seen, expected);

    let left = eventually("the lease", || {
        let mut client = client.clone();
        async move { client.lease_time_to_live(lease, None).await }
    })
    .await;
    assert!(left.ttl() > 0, "the lease outlives its leader");
    let key = lock.key().to_vec();
    eventually("the lock", || {
        let (mut client, key) = (client.clone(), key.clone());
        async move { client.unlock(key).await }
    })
    .await;
    println!("done");
    Ok(())
}
