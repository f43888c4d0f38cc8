//! The state and each entry fit into `--memory-limit`. The tests in [`cgroup`] also enforce the limit.

mod cgroup;
mod reads;
mod sweep;

use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::Duration;

use futures::future::join_all;
use pontoon::pb::etcdserverpb::kv_client::KvClient;
use pontoon::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use pontoon::pb::etcdserverpb::request_op::Request;
use pontoon::pb::etcdserverpb::{DeleteRangeRequest, HashKvRequest, PutRequest, RangeRequest, TxnRequest};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::cluster::isolation::memory_mib;
use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::leases::Leases;
use crate::support::process::wait_for;
use crate::support::rpc::{channel, everything, op, put_request};

const SMALL: &str = "--memory-limit=64MiB";
pub const LARGE_TXNS: &str = "--max-txn-ops=2000";

/// A numbered series of keys. The index stores a common prefix once, but a suffix for each key.
#[derive(Clone, Copy, Default)]
pub struct Keys {
    prefix_bytes: usize,
    suffix_bytes: usize,
    value_bytes: usize,
    lease: i64,
}

impl Keys {
    fn key(self, number: usize) -> Vec<u8> {
        format!(
            "data/{}{number:019}{}",
            "p".repeat(self.prefix_bytes),
            "s".repeat(self.suffix_bytes)
        )
        .into()
    }

    /// Puts the keys in large transactions.
    pub async fn put(self, client: &mut KvClient<Channel>, numbers: Range<usize>) -> Result<(), Status> {
        let value = vec![b'v'; self.value_bytes];
        let batch = ((1 << 20) / (self.key(0).len() + value.len())).min(2000);
        for first in numbers.clone().step_by(batch) {
            let puts = (first..numbers.end.min(first + batch)).map(|number| PutRequest {
                lease: self.lease,
                ..put_request(&self.key(number), &value)
            });
            client.txn(txn(puts)).await?;
        }
        Ok(())
    }

    pub fn delete_request(self, numbers: Range<usize>) -> DeleteRangeRequest {
        DeleteRangeRequest {
            key: self.key(numbers.start).into(),
            range_end: self.key(numbers.end).into(),
            prev_kv: false,
        }
    }

    pub async fn delete(self, client: &mut KvClient<Channel>, numbers: Range<usize>) -> Result<i64, Status> {
        Ok(client
            .delete_range(self.delete_request(numbers))
            .await?
            .into_inner()
            .deleted)
    }
}

fn txn(puts: impl Iterator<Item = PutRequest>) -> TxnRequest {
    TxnRequest {
        success: puts.map(|put| op(Request::RequestPut(put))).collect(),
        ..TxnRequest::default()
    }
}

pub fn kv(cluster: &Cluster, member: usize) -> KvClient<Channel> {
    KvClient::new(channel(&cluster.members[member].client_url))
}

/// The number of keys, once the member has applied all committed entries.
pub async fn count(cluster: &Cluster, member: usize) -> i64 {
    wait_for(4 * PATIENCE, "a linearizable read", || async {
        let request = RangeRequest {
            count_only: true,
            ..everything()
        };
        Some(kv(cluster, member).range(request).await.ok()?.into_inner().count)
    })
    .await
}

/// Deleting 300 of these keys exceeds the effect limit of a [`SMALL`] voter, although their index is tiny.
pub const LONG_KEYS: Keys = Keys {
    prefix_bytes: 100_000,
    suffix_bytes: 0,
    value_bytes: 0,
    lease: 0,
};

/// The batch size that a refusal recommends.
fn batch_size(refusal: &Status) -> Option<usize> {
    let (_, advice) = refusal.message().split_once("retry in batches of ")?;
    advice.strip_suffix(" keys")?.parse().ok()
}

async fn await_effect_limits(cluster: &Cluster) {
    wait_for(PATIENCE, "feature level 6", || async {
        (cluster.metric(0, "pontoon_feature_level").await >= 6).then_some(())
    })
    .await;
}

/// Waits until `member` has received a report of the memory of `peer`.
async fn await_probe_reply(cluster: &Cluster, member: usize, peer: usize) {
    let id = cluster.member_id(peer).await;
    let replies = format!("etcd_network_peer_round_trip_time_seconds_count{{To=\"{id:x}\"}}");
    let before = cluster.metric(member, &replies).await;
    wait_for(PATIENCE, "replies to probes", || async {
        (cluster.metric(member, &replies).await > before + 2).then_some(())
    })
    .await;
}

async fn assert_equal_hashes(cluster: &Cluster) {
    let hash = async |member: usize| {
        count(cluster, member).await;
        let response = MaintenanceClient::new(channel(&cluster.members[member].client_url))
            .hash_kv(HashKvRequest::default())
            .await;
        response.unwrap().into_inner().hash
    };
    let hashes = join_all((0..cluster.members.len()).map(hash)).await;
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
}

/// Kills all members and starts them again. The first one must replay its log.
async fn crash_all(cluster: &mut Cluster) {
    let members = 0..cluster.members.len();
    members.clone().for_each(|member| cluster.kill(member));
    std::fs::remove_dir_all(cluster.members[0].own_path("state")).unwrap();
    members.for_each(|member| cluster.spawn(member));
}

#[test(multi_thread)]
async fn delete_is_limited_by_the_smallest_member_until_it_is_removed() {
    let mut cluster = Cluster::start(3).await;
    await_effect_limits(&cluster).await;
    let small = cluster.follower().await;
    cluster.kill(small);
    cluster.set_flags(&[SMALL]);
    cluster.restart(small).await;
    let leader = cluster.leader().await;
    let keys = LONG_KEYS;
    keys.put(&mut kv(&cluster, leader), 0..300).await.unwrap();

    let mut batch = 0;
    for member in 0..3 {
        let refusal = keys.delete(&mut kv(&cluster, member), 0..300).await.unwrap_err();
        assert_eq!(refusal.code(), Code::ResourceExhausted, "{refusal}");
        assert!(refusal.message().contains("--memory-limit leaves 1"), "{refusal}");
        assert_eq!(count(&cluster, member).await, 300);
        batch = batch_size(&refusal).unwrap();
    }
    assert_eq!(
        keys.delete(&mut kv(&cluster, leader), 0..batch).await.unwrap(),
        batch as i64
    );

    let other = (small + 1) % 3;
    let id = format!("{:x}", cluster.member_id(small).await);
    cluster.kill(small);
    let delete_rest = async || keys.delete(&mut kv(&cluster, other), 0..300).await.ok();
    assert_eq!(delete_rest().await, None, "the member may return");
    wait_for(PATIENCE, "the removal", || async {
        cluster.try_pontoon(other, &["member", "remove", &id]).await.ok()
    })
    .await;
    wait_for(PATIENCE, "the limit to rise", delete_rest).await;
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn limit_of_a_stopped_voter_survives_restarts_until_it_is_raised() {
    const STOPPED: usize = 2;
    let mut cluster = Cluster::start(3).await;
    await_effect_limits(&cluster).await;
    cluster.kill(STOPPED);
    cluster.set_flags(&[SMALL]);
    cluster.restart(STOPPED).await;
    cluster.set_flags(&[]);
    for member in 0..2 {
        await_probe_reply(&cluster, member, STOPPED).await;
    }
    cluster.terminate(STOPPED).await;
    for member in 0..2 {
        cluster.kill(member);
        cluster.spawn(member);
    }
    cluster.await_ready().await;
    LONG_KEYS.put(&mut kv(&cluster, 0), 0..300).await.unwrap();
    let refusal = LONG_KEYS.delete(&mut kv(&cluster, 0), 0..300).await.unwrap_err();
    assert!(batch_size(&refusal).is_some(), "{refusal}");

    cluster.restart(STOPPED).await;
    wait_for(PATIENCE, "the limit to rise", || async {
        LONG_KEYS.delete(&mut kv(&cluster, 0), 0..300).await.ok()
    })
    .await;
}

/// Each delete fits alone. Their tombstones reduce the free memory, so only the first one is applied.
#[test(multi_thread)]
#[ignore = "slow"]
async fn concurrent_deletes_share_the_free_memory() {
    const KEYS: usize = 270_000;
    let flags = [SMALL, LARGE_TXNS, "--election-timeout=10000"];
    let cluster = Cluster::start_with(3, &flags).await;
    await_effect_limits(&cluster).await;
    let keys = Keys::default();
    keys.put(&mut kv(&cluster, 0), 0..KEYS).await.unwrap();
    let refusal = keys.delete(&mut kv(&cluster, 0), 0..KEYS).await.unwrap_err();
    // The refusal recommends half of what fits.
    let size = batch_size(&refusal).unwrap() * 19 / 10;
    assert!(3 * size <= KEYS, "{refusal}");

    let delete = async |member| {
        keys.delete(&mut kv(&cluster, member), member * size..(member + 1) * size)
            .await
    };
    let results = join_all((0..3).map(delete)).await;
    let refusals = Vec::from_iter(results.iter().filter_map(|result| result.as_ref().err()));
    assert_eq!(refusals.len(), 2, "{results:?}");
    assert!(
        refusals.iter().all(|refusal| batch_size(refusal).is_some()),
        "{results:?}"
    );
    assert_eq!(
        keys.delete(&mut kv(&cluster, 1), KEYS - 1..KEYS).await.unwrap(),
        1
    );
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn concurrent_large_deletes_that_fit_all_succeed() {
    let cluster = Cluster::start_with(3, &["--election-timeout=5000"]).await;
    await_effect_limits(&cluster).await;
    LONG_KEYS.put(&mut kv(&cluster, 0), 0..300).await.unwrap();
    let delete = async |part: usize| {
        let deleted = LONG_KEYS
            .delete(&mut kv(&cluster, part % 3), part * 50..(part + 1) * 50)
            .await;
        deleted.unwrap()
    };
    assert_eq!(join_all((0..6).map(delete)).await, [50; 6]);
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn small_read_replica_does_not_limit_deletes() {
    let mut cluster = Cluster::start(1).await;
    await_effect_limits(&cluster).await;
    let replica = cluster.add_read_replica(&[SMALL]).await;
    await_probe_reply(&cluster, 0, replica).await;
    LONG_KEYS.put(&mut kv(&cluster, 0), 0..600).await.unwrap();
    assert_eq!(LONG_KEYS.delete(&mut kv(&cluster, 0), 0..300).await.unwrap(), 300);
    cluster.kill(replica);
    assert_eq!(LONG_KEYS.delete(&mut kv(&cluster, 0), 0..600).await.unwrap(), 300);
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn small_learner_raises_nospace_only_once_it_is_promoted() {
    let mut cluster = Cluster::start(1).await;
    let keys = Keys {
        suffix_bytes: 100_000,
        ..Keys::default()
    };
    keys.put(&mut kv(&cluster, 0), 0..300).await.unwrap();
    let learner = cluster.one_more().await;
    let url = cluster.members[learner].peer_url.clone();
    cluster
        .pontoon(0, &["member", "add", "n2", "--learner", "--peer-urls", &url])
        .await;
    let all = cluster.initial_cluster();
    cluster.set_bootstrap_flags(
        learner,
        &[
            "--initial-cluster",
            &all,
            "--initial-cluster-state=existing",
            SMALL,
        ],
    );
    cluster.spawn(learner);
    cluster
        .await_logged(learner, "the index nearly fills its memory")
        .await;
    // An alarm would follow within a quarter of a second.
    for _ in 0..20 {
        cluster.client(0).put("key", "v").await.unwrap();
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    wait_for(PATIENCE, "the promotion", || async {
        cluster.try_pontoon(0, &["member", "promote", "n2"]).await.ok()
    })
    .await;
    cluster.await_logged(learner, "raised its NOSPACE alarm").await;
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn transaction_is_not_charged_for_earlier_tombstones() {
    let cluster = Cluster::start_with(1, &[SMALL, LARGE_TXNS]).await;
    let keys = Keys::default();
    keys.put(&mut kv(&cluster, 0), 0..10_000).await.unwrap();
    keys.delete(&mut kv(&cluster, 0), 0..10_000).await.unwrap();
    // Repeating the empty range has the same estimate as a range with many more tombstones.
    let mut request = txn([put_request(b"marker", b"")].into_iter());
    let delete = op(Request::RequestDeleteRange(keys.delete_request(0..10_000)));
    request.success.extend(vec![delete; 40]);
    kv(&cluster, 0).txn(request).await.unwrap();
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn oversized_store_starts_with_warnings_and_allows_deletes() {
    let mut cluster = Cluster::start(1).await;
    let keys = Keys {
        suffix_bytes: 100_000,
        ..Keys::default()
    };
    keys.put(&mut kv(&cluster, 0), 0..600).await.unwrap();
    cluster.kill(0);
    cluster.set_flags(&[SMALL]);
    cluster.restart(0).await;
    cluster.await_logged(0, "memory is nearly exhausted").await;
    let doctor = std::process::Command::new(&cluster.members[0].binary)
        .args(["doctor", "--endpoints", &cluster.members[0].client_url])
        .output();
    let report = String::from_utf8(doctor.unwrap().stdout).unwrap();
    assert!(report.contains("keys, versions and leases take"), "{report}");
    assert_eq!(keys.delete(&mut kv(&cluster, 0), 0..20).await.unwrap(), 20);
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn member_restarts_to_load_a_snapshot_that_does_not_fit_alongside_its_state() {
    let mut cluster = Cluster::start_with(3, &[SMALL, "--snapshot-count=20"]).await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    let keys = Keys {
        suffix_bytes: 100_000,
        ..Keys::default()
    };
    keys.put(&mut kv(&cluster, leader), 0..160).await.unwrap();
    assert_eq!(count(&cluster, follower).await, 160);
    cluster.terminate(follower).await;
    let missed = cluster.figure(leader, "last").await.unwrap() + 10;
    while cluster.figure(leader, "first").await.unwrap() < missed {
        cluster
            .client(leader)
            .put("filler", &"v".repeat(1 << 20))
            .await
            .unwrap();
    }
    let socket = cluster.dir().join("socket");
    let url = format!("unix://{}", socket.display());
    cluster.members[follower].env = vec![("PONTOON_LISTEN_METRICS_URLS".to_string(), url)];
    cluster.spawn(follower);
    cluster
        .await_logged(follower, "restarting to load a snapshot")
        .await;
    cluster.client(leader).put("last", "v").await.unwrap();
    assert_equal_hashes(&cluster).await;
    assert!(!cluster.members[follower].log().contains("damaged"));
    // The new process has inherited the umask with which the test created the member's directory.
    let mode = |path: PathBuf| path.metadata().unwrap().mode() & 0o777;
    assert_eq!(
        mode(socket),
        mode(cluster.dir().join(&cluster.members[follower].name))
    );
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn delete_and_revocation_take_at_most_200_bytes_per_key() {
    const KEYS: usize = 500_000;
    for lease in [0, 7] {
        let cluster = Cluster::start_with(1, &[LARGE_TXNS, "--cache-bytes=8MiB"]).await;
        let mut leases = Leases::new(&cluster.members[0].client_url);
        leases.grant(7, 3600).await.unwrap();
        let keys = Keys {
            lease,
            ..Keys::default()
        };
        keys.put(&mut kv(&cluster, 0), 0..KEYS).await.unwrap();
        let before = memory_mib(&cluster, 0, "VmRSS");
        // A request that times out is still applied.
        match lease {
            0 => drop(keys.delete(&mut kv(&cluster, 0), 0..KEYS).await),
            _ => drop(leases.revoke(lease).await),
        }
        assert_eq!(count(&cluster, 0).await, 0);
        // A defragmentation persists the tombstones first.
        cluster.pontoon(0, &["defrag", "--command-timeout=120s"]).await;
        let per_key = ((memory_mib(&cluster, 0, "VmHWM") - before) << 20) / KEYS as u64;
        println!("lease {lease}: {per_key} bytes per key, above {before} MiB");
        assert!(per_key <= 200);
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
async fn huge_pages_are_disabled_for_a_member_but_not_for_a_locked_command() {
    let cluster = Cluster::start(1).await;
    let id = cluster.members[0].process_id().unwrap();
    let status = std::fs::read_to_string(format!("/proc/{id}/status")).unwrap();
    assert!(status.contains("THP_enabled:\t0"), "{status}");
    let status = cluster
        .pontoon(0, &["lock", "a", "cat", "/proc/self/status"])
        .await;
    assert!(status.contains("THP_enabled:\t1"), "{status}");
}
