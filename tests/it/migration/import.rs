//! `pontoon import` from etcd and from Pontoon: the order of leased keys, expiring leases, and a source that
//! keeps writing.

use std::path::PathBuf;
use std::process::{Child, Command};
use std::time::Duration;

use pontoon::pb::etcdserverpb::lease_client::LeaseClient;
use pontoon::pb::etcdserverpb::request_op::Request as Op;
use pontoon::pb::etcdserverpb::{
    DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, RangeRequest,
    TxnRequest,
};
use pontoon::pb::mvccpb::KeyValue;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::support::cluster::{BINARY, Cluster, PATIENCE};
use crate::support::etcd::Etcd;
use crate::support::from_env;
use crate::support::leases::attach;
use crate::support::process::{await_exit, freeze, kill_and_reap, signal, spawn_logged, tail, wait_for};
use crate::support::rpc::{Client, Request, Response, channel, everything, op, put_request};

const LEASE: i64 = 7;

/// The source and target of an import.
struct Migration {
    from: String,
    to: String,
    cluster: Cluster,
    _etcd: Option<Etcd>,
}

impl Migration {
    async fn from_etcd() -> Migration {
        let cluster = Cluster::start(1).await;
        let etcd = Etcd::start(&Etcd::binary()).await;
        Migration {
            from: etcd.endpoint.clone(),
            to: cluster.members[0].client_url.clone(),
            cluster,
            _etcd: Some(etcd),
        }
    }

    async fn from_pontoon(source: &Cluster) -> Migration {
        let cluster = Cluster::start(1).await;
        Migration {
            from: source.members[0].client_url.clone(),
            to: cluster.members[0].client_url.clone(),
            cluster,
            _etcd: None,
        }
    }

    fn import(&self, flags: &[&str]) -> Import {
        let log = self.cluster.dir().join("import.log");
        std::fs::write(&log, "").unwrap();
        let mut command = Command::new(BINARY);
        // Scripts often leave a trailing comma.
        command.args(["import", "--from", &format!("{},", self.from), "--to", &self.to]);
        let child = spawn_logged(command.args(flags), &log);
        Import { child, log }
    }

    async fn grant(&self, id: i64, ttl: i64) {
        let mut leases = LeaseClient::new(channel(&self.from));
        leases.lease_grant(LeaseGrantRequest { id, ttl }).await.unwrap();
    }

    /// Creates leased keys in descending key order.
    async fn create_descending(&self, prefix: &str) {
        let mut source = Client::new(&self.from);
        for number in (100..300).rev() {
            let put = attach(&format!("{prefix}/{number}"), LEASE);
            source.call(Request::Put(put)).await.unwrap();
        }
    }

    /// Asserts that the target has the source's key-value pairs as of `revision`, with the leased keys in the
    /// same creation order.
    async fn assert_imported(&self, revision: i64) {
        let source = key_values(&self.from, revision).await;
        let target = key_values(&self.to, 0).await;
        let content = |kv: &KeyValue| (kv.key.clone(), kv.value.clone(), kv.lease);
        assert!(
            source.iter().map(content).eq(target.iter().map(content)),
            "the keys or values differ"
        );
        let mut leased: Vec<_> = source
            .iter()
            .zip(&target)
            .filter(|(kv, _)| kv.lease != 0)
            .collect();
        leased.sort_by_key(|(kv, _)| kv.create_revision);
        for keys in leased.windows(2) {
            let older = keys[0].1;
            let newer = keys[1].1;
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
        let (_, rest) = log.rsplit_once("up to revision ").unwrap();
        rest.split(' ').next().and_then(|word| word.parse().ok()).unwrap()
    }
}

impl Drop for Import {
    fn drop(&mut self) {
        kill_and_reap(&mut self.child);
    }
}

fn delete(key: &str) -> Request {
    Request::Delete(DeleteRangeRequest {
        key: key.to_string().into(),
        ..Default::default()
    })
}

async fn key_values(endpoint: &str, revision: i64) -> Vec<KeyValue> {
    let request = RangeRequest {
        revision,
        ..everything()
    };
    match Client::new(endpoint).call(Request::Range(request)).await {
        Ok(Response::Range(range)) => range.kvs,
        other => panic!("unexpected response: {other:?}"),
    }
}

#[test(multi_thread)]
async fn import_from_pontoon_keeps_the_order_of_leased_keys() {
    let source = Cluster::start(1).await;
    copy_resume_and_follow(Migration::from_pontoon(&source).await).await;
}

#[test(multi_thread)]
#[ignore = "needs etcd"]
async fn import_from_etcd_keeps_the_order_of_leased_keys() {
    copy_resume_and_follow(Migration::from_etcd().await).await;
}

async fn copy_resume_and_follow(migration: Migration) {
    migration.grant(LEASE, 600).await;
    migration.create_descending("copied").await;
    migration
        .assert_imported(migration.import(&["--until-caught-up"]).finished().await)
        .await;

    // A participant leaves the queue and rejoins with the same key, value and lease.
    let mut source = Client::new(&migration.from);
    let rejoin = |key| [delete(key), Request::Put(attach(key, LEASE))];
    for request in rejoin("copied/200") {
        source.call(request).await.unwrap();
    }
    let import = migration.import(&["--resume"]);
    import.caught_up().await;
    migration.assert_imported(0).await;

    // Let the changes accumulate, so that the import receives them in one batch.
    freeze(&import.child);
    migration.create_descending("followed").await;
    for request in rejoin("followed/299") {
        source.call(request).await.unwrap();
    }
    signal(&import.child, "CONT");
    signal(&import.child, "INT");
    import.finished().await;
    migration.assert_imported(0).await;
}

/// etcd runs the requests of one connection concurrently, so it may reorder them.
#[test(multi_thread)]
#[ignore = "needs etcd"]
async fn leased_keys_keep_their_order_at_a_target_that_reorders_requests() {
    let mut migration = Migration::from_etcd().await;
    std::mem::swap(&mut migration.from, &mut migration.to);
    migration.grant(LEASE, 600).await;
    migration.create_descending("queue").await;
    migration
        .assert_imported(migration.import(&["--until-caught-up"]).finished().await)
        .await;
}

#[test(multi_thread)]
#[ignore = "needs etcd"]
async fn key_expires_at_the_target_if_its_lease_was_in_its_last_second() {
    let migration = Migration::from_etcd().await;
    migration.grant(LEASE, 3).await;
    let put = Request::Put(attach("session", LEASE));
    Client::new(&migration.from).call(put).await.unwrap();
    let leases = LeaseClient::new(channel(&migration.from));
    wait_for(PATIENCE, "the lease's last second", || async {
        let request = LeaseTimeToLiveRequest {
            id: LEASE,
            keys: false,
        };
        let lease = leases.clone().lease_time_to_live(request).await.ok()?;
        (lease.into_inner().ttl <= 0).then_some(())
    })
    .await;
    migration.import(&["--until-caught-up"]).finished().await;
    wait_for(PATIENCE, "the key to expire", || async {
        key_values(&migration.to, 0).await.is_empty().then_some(())
    })
    .await;
}

#[test(multi_thread)]
#[ignore = "needs etcd"]
async fn key_is_never_written_without_its_lease_even_if_the_lease_is_gone() {
    let migration = Migration::from_etcd().await;
    let import = migration.import(&[]);
    import.caught_up().await;
    freeze(&import.child);
    migration.grant(LEASE, 600).await;
    migration.create_descending("gone").await;
    let mut leases = LeaseClient::new(channel(&migration.from));
    leases
        .lease_revoke(LeaseRevokeRequest { id: LEASE })
        .await
        .unwrap();
    signal(&import.child, "CONT");
    signal(&import.child, "INT");
    import.finished().await;

    let first_write = key_values(&migration.to, 2).await;
    assert!(
        !first_write.is_empty() && first_write.iter().all(|kv| kv.lease == LEASE),
        "{first_write:?}"
    );
    assert_eq!(key_values(&migration.to, 0).await, []);
    let request = LeaseTimeToLiveRequest {
        id: LEASE,
        keys: false,
    };
    let lease = LeaseClient::new(channel(&migration.to))
        .lease_time_to_live(request)
        .await;
    assert_eq!(lease.unwrap().into_inner().ttl, -1);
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
            3..6 => Request::Put(attach(&format!("queue/{number}"), LEASE)),
            6 => delete(&format!("queue/{number}")),
            7 => delete(&format!("plain/{number}")),
            _ => Request::Txn(TxnRequest {
                success: (number..number + 5)
                    .map(|n| op(Op::RequestPut(put(format!("plain/{n}")))))
                    .collect(),
                ..Default::default()
            }),
        };
        client.call(request).await.unwrap();
        // Leave some CPU time for an unoptimized target.
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

#[test(multi_thread)]
#[ignore = "needs etcd"]
async fn import_catches_up_with_a_source_that_keeps_writing() {
    let migration = Migration::from_etcd().await;
    let seed = from_env("PONTOON_SEED", 1);
    println!("PONTOON_SEED={seed}");
    migration.grant(LEASE, 600).await;
    migration.create_descending("queue").await;
    let writers = (seed..seed + 8).map(|seed| write_randomly(&migration.from, seed));
    let revision = tokio::select! {
        revision = migration.import(&["--until-caught-up"]).finished() => revision,
        _ = futures::future::join_all(writers) => unreachable!("writers never finish"),
    };
    migration.assert_imported(revision).await;
}
