//! `pontoon import` from a real etcd: the order of leased keys, expiring leases, and a source that keeps
//! writing.

use std::path::PathBuf;
use std::process::{Child, Command};
use std::time::Duration;

use pontoon::pb::etcdserverpb::lease_client::LeaseClient;
use pontoon::pb::etcdserverpb::request_op::Request as Op;
use pontoon::pb::etcdserverpb::{
    DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, PutRequest,
    RangeRequest, TxnRequest,
};
use pontoon::pb::mvccpb::KeyValue;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use crate::support::cluster::{BINARY, Cluster, PATIENCE};
use crate::support::etcd::Etcd;
use crate::support::process::{await_exit, freeze, kill_and_reap, signal, spawn_logged, tail, wait_for};
use crate::support::rpc::{Client, Request, Response, channel, everything, op, put_request};

const LEASE: i64 = 7;

/// An etcd, a Pontoon member, and the direction of the import.
struct Pair {
    from: String,
    to: String,
    cluster: Cluster,
    _etcd: Etcd,
}

impl Pair {
    async fn start() -> Option<Pair> {
        let Some(binary) = Etcd::find() else {
            println!("skipped: no etcd on this machine");
            return None;
        };
        let cluster = Cluster::start(1).await;
        let etcd = Etcd::start(&binary).await;
        Some(Pair {
            from: etcd.endpoint.clone(),
            to: cluster.members[0].client_url.clone(),
            cluster,
            _etcd: etcd,
        })
    }

    fn import(&self, flags: &[&str]) -> Import {
        let log = self.cluster.dir().join("import.log");
        std::fs::write(&log, "").expect("truncated");
        let mut command = Command::new(BINARY);
        // Scripts often leave a trailing comma.
        command.args(["import", "--from", &format!("{},", self.from), "--to", &self.to]);
        let child = spawn_logged(command.args(flags), &log);
        Import { child, log }
    }

    async fn grant(&self, id: i64, ttl: i64) {
        let mut leases = LeaseClient::new(channel(&self.from));
        leases
            .lease_grant(LeaseGrantRequest { id, ttl })
            .await
            .expect("granted");
    }

    /// Creates leased keys in descending key order.
    async fn create_descending(&self, prefix: &str) {
        let mut source = Client::new(&self.from);
        for number in (100..300).rev() {
            let put = leased(&format!("{prefix}/{number}"), LEASE);
            source.call(Request::Put(put)).await.expect("written");
        }
    }

    /// Asserts that the target has the source's key-value pairs as of `revision`, with the leased keys in the
    /// same creation order.
    async fn assert_imported(&self, revision: i64) {
        let source = pairs(&self.from, revision).await;
        let target = pairs(&self.to, 0).await;
        let content = |kv: &KeyValue| (kv.key.clone(), kv.value.clone(), kv.lease);
        assert!(
            source.iter().map(content).eq(target.iter().map(content)),
            "the pairs differ"
        );
        let mut leased: Vec<_> = source
            .iter()
            .zip(&target)
            .filter(|(kv, _)| kv.lease != 0)
            .collect();
        leased.sort_by_key(|(kv, _)| kv.create_revision);
        for pair in leased.windows(2) {
            let older = pair[0].1;
            let newer = pair[1].1;
            assert!(
                older.create_revision < newer.create_revision,
                "{older:?} must be older than {newer:?}"
            );
        }
    }
}

struct Import {
    child: Child,
    log: PathBuf,
}

impl Import {
    async fn caught_up(&self) {
        wait_for(PATIENCE, "the import to catch up", || async {
            tail(&self.log).contains("caught up").then_some(())
        })
        .await;
    }

    /// Waits for a successful exit, and returns the source revision that was imported.
    async fn finished(mut self) -> i64 {
        let status = tokio::time::timeout(2 * PATIENCE, await_exit(&mut self.child)).await;
        let log = tail(&self.log);
        assert!(status.is_ok_and(|status| status.success()), "{log}");
        let (_, rest) = log.rsplit_once("up to revision ").expect("a summary");
        rest.split(' ')
            .next()
            .and_then(|word| word.parse().ok())
            .expect("a revision")
    }
}

impl Drop for Import {
    fn drop(&mut self) {
        kill_and_reap(&mut self.child);
    }
}

fn leased(key: &str, lease: i64) -> PutRequest {
    PutRequest {
        lease,
        ..put_request(key.as_bytes(), b"")
    }
}

fn delete(key: &str) -> Request {
    Request::Delete(DeleteRangeRequest {
        key: key.to_string().into(),
        ..Default::default()
    })
}

async fn pairs(endpoint: &str, revision: i64) -> Vec<KeyValue> {
    let request = RangeRequest {
        revision,
        ..everything()
    };
    match Client::new(endpoint).call(Request::Range(request)).await {
        Ok(Response::Range(range)) => range.kvs,
        other => panic!("unexpected response: {other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leased_keys_keep_their_order_when_copied_resumed_and_followed() {
    let Some(pair) = Pair::start().await else { return };
    pair.grant(LEASE, 600).await;
    pair.create_descending("copied").await;
    pair.assert_imported(pair.import(&["--until-caught-up"]).finished().await)
        .await;

    // A participant leaves the queue and rejoins with the same key, value and lease.
    let mut source = Client::new(&pair.from);
    let rejoin = |key| [delete(key), Request::Put(leased(key, LEASE))];
    for request in rejoin("copied/200") {
        source.call(request).await.expect("written");
    }
    let import = pair.import(&["--resume"]);
    import.caught_up().await;
    pair.assert_imported(0).await;

    // Let the changes accumulate, so that the import receives them in one batch.
    freeze(&import.child);
    pair.create_descending("followed").await;
    for request in rejoin("followed/299") {
        source.call(request).await.expect("written");
    }
    signal(&import.child, "CONT");
    signal(&import.child, "INT");
    import.finished().await;
    pair.assert_imported(0).await;
}

/// etcd runs the requests of one connection concurrently, so it may reorder them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leased_keys_keep_their_order_at_a_target_that_reorders_requests() {
    let Some(mut pair) = Pair::start().await else {
        return;
    };
    std::mem::swap(&mut pair.from, &mut pair.to);
    pair.grant(LEASE, 600).await;
    pair.create_descending("queue").await;
    pair.assert_imported(pair.import(&["--until-caught-up"]).finished().await)
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_expires_at_the_target_if_its_lease_was_in_its_last_second() {
    let Some(pair) = Pair::start().await else { return };
    pair.grant(LEASE, 3).await;
    let put = Request::Put(leased("session", LEASE));
    Client::new(&pair.from).call(put).await.expect("written");
    let leases = LeaseClient::new(channel(&pair.from));
    wait_for(PATIENCE, "the lease's last second", || async {
        let request = LeaseTimeToLiveRequest {
            id: LEASE,
            keys: false,
        };
        let lease = leases.clone().lease_time_to_live(request).await.ok()?;
        (lease.into_inner().ttl <= 0).then_some(())
    })
    .await;
    pair.import(&["--until-caught-up"]).finished().await;
    wait_for(PATIENCE, "the key to expire", || async {
        pairs(&pair.to, 0).await.is_empty().then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_is_never_written_without_its_lease_even_if_the_lease_is_gone() {
    let Some(pair) = Pair::start().await else { return };
    let import = pair.import(&[]);
    import.caught_up().await;
    freeze(&import.child);
    pair.grant(LEASE, 600).await;
    pair.create_descending("gone").await;
    let mut leases = LeaseClient::new(channel(&pair.from));
    leases
        .lease_revoke(LeaseRevokeRequest { id: LEASE })
        .await
        .expect("revoked");
    signal(&import.child, "CONT");
    signal(&import.child, "INT");
    import.finished().await;

    let first_write = pairs(&pair.to, 2).await;
    assert!(
        !first_write.is_empty() && first_write.iter().all(|kv| kv.lease == LEASE),
        "{first_write:?}"
    );
    assert_eq!(pairs(&pair.to, 0).await, []);
    let request = LeaseTimeToLiveRequest {
        id: LEASE,
        keys: false,
    };
    let lease = LeaseClient::new(channel(&pair.to))
        .lease_time_to_live(request)
        .await;
    assert_eq!(lease.expect("a response").into_inner().ttl, -1);
}

/// Writes hot keys, leased keys, transactions and deletes until it is dropped.
async fn write_randomly(endpoint: &str, seed: u64) {
    let mut client = Client::new(endpoint);
    let mut random = StdRng::seed_from_u64(seed);
    loop {
        let number = random.random_range(0..300);
        let value = random.random::<u64>().to_string();
        let put = |key: String| put_request(key.as_bytes(), value.as_bytes());
        let request = match random.random_range(0..10) {
            0..3 => Request::Put(put(format!("hot/{}", number % 3))),
            3..6 => Request::Put(leased(&format!("queue/{number}"), LEASE)),
            6 => delete(&format!("queue/{number}")),
            7 => delete(&format!("plain/{number}")),
            _ => Request::Txn(TxnRequest {
                success: (number..number + 5)
                    .map(|n| op(Op::RequestPut(put(format!("plain/{n}")))))
                    .collect(),
                ..Default::default()
            }),
        };
        client.call(request).await.expect("written");
        // Leave some CPU time for an unoptimized target.
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn import_catches_up_with_a_source_that_keeps_writing() {
    let Some(pair) = Pair::start().await else { return };
    let seed = rand::random::<u32>().into();
    println!("seed {seed}");
    pair.grant(LEASE, 600).await;
    pair.create_descending("queue").await;
    let writers = (seed..seed + 8).map(|seed| write_randomly(&pair.from, seed));
    let revision = tokio::select! {
        revision = pair.import(&["--until-caught-up"]).finished() => revision,
        _ = futures::future::join_all(writers) => unreachable!("writers never finish"),
    };
    pair.assert_imported(revision).await;
}
