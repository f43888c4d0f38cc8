//! The Rust client, and the commands that depend on its failover and its locks.

mod api;
mod candidates;
mod connection;
mod failover;
mod faults;
mod freshness;
mod lock_command;
mod namespace;
mod restore;
mod slow_member;
mod suspend;
mod watches;

use pontoon::client::pb::etcdserverpb::CompactionRequest;
use pontoon::client::{Cache, Client, Options};

use crate::support::cluster::Cluster;
use crate::support::process::{PATIENCE, wait_for};
use crate::support::proxy::Proxy;

/// Fails the test if `future` does not complete in time.
async fn expect<T>(what: &str, future: impl Future<Output = T>) -> T {
    let result = tokio::time::timeout(PATIENCE, future).await;
    result.unwrap_or_else(|_| panic!("timed out waiting for {what}"))
}

/// A client of all members.
fn client_with(cluster: &Cluster, options: Options) -> Client {
    Client::with(&cluster.client_urls(), options).unwrap()
}

/// The number of calls of a gRPC method that a member has received.
pub async fn calls(cluster: &Cluster, member: usize, method: &str) -> u64 {
    let metrics = crate::support::http::get(&cluster.members[member].client_url, "/metrics")
        .await
        .text();
    let method = format!("grpc_method=\"{method}\"");
    let lines = metrics
        .lines()
        .filter(|line| line.starts_with("grpc_server_started_total") && line.contains(&method));
    lines
        .map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap())
        .sum()
}

/// Waits until a lock or an election has this many participants.
async fn await_queue(client: &Client, name: &str, length: usize) {
    wait_for(PATIENCE, &format!("{length} keys in {name}"), || async {
        (client.get_prefix(format!("{name}/")).await.ok()?.len() == length).then_some(())
    })
    .await;
}

async fn await_revision(cache: &mut Cache, revision: i64) {
    while cache.snapshot().unwrap().revision() < revision {
        expect("an update of the cache", cache.changed()).await.unwrap();
    }
}

/// Compacts past the last event of every watch.
async fn write_and_compact(client: &Client) {
    client.set("unwatched", "1").await.unwrap();
    let revision = client.set("unwatched", "2").await.unwrap();
    client
        .compact(CompactionRequest {
            revision,
            physical: false,
        })
        .await
        .unwrap();
}

/// Starts a proxy in front of a client URL, and returns it with its own endpoint.
async fn proxy_to(url: &str) -> (Proxy, String) {
    let proxy = Proxy::start(url.rsplit(':').next().unwrap().parse().unwrap()).await;
    let endpoint = format!("127.0.0.1:{}", proxy.port());
    (proxy, endpoint)
}
