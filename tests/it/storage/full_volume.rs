//! Clients fill real ext4 volumes until NOSPACE, and the manual's remedy restores writes.
//!
//! `PONTOON_VOLUME_MIB` selects the size of a volume. The images are in the target directory, because they can be large.

use std::time::Duration;

// The built-in attribute, because the time limit grows with the volume.
use core::prelude::v1::test;
use futures::future::join_all;
use pontoon::internals::free_bytes;
use pontoon::pb::etcdserverpb::request_op::Request as Op;
use pontoon::pb::etcdserverpb::{DeleteRangeRequest, TxnRequest};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::runtime::Runtime;

use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::from_env;
use crate::support::process::wait_for;
use crate::support::rpc::{Client, Request, op, put_request};

const WRITERS_PER_MEMBER: usize = 2;
const TXN_BYTES: usize = 400_000;
const MAX_PUTS: usize = 100;
/// The remedy deletes the keys before this one, which are half of the keys in every value file.
const MIDDLE: &str = "fill/5";

/// The reserves take the largest share of a small volume, and it fills soonest.
const DEFAULT_MIB: u64 = 128;

#[test]
#[ignore = "needs root, mkfs.ext4 and loop devices"]
fn one_member_recovers_from_a_full_volume() {
    Runtime::new().unwrap().block_on(fill_and_recover(1));
}

#[test]
#[ignore = "needs root, mkfs.ext4 and loop devices"]
fn three_members_recover_from_full_volumes() {
    Runtime::new().unwrap().block_on(fill_and_recover(3));
}

async fn fill_and_recover(members: usize) {
    let mib = from_env("PONTOON_VOLUME_MIB", DEFAULT_MIB);
    // The limit of each step. It allows for 2 MiB/s, as the members are not optimized and share a disk.
    let limit = 4 * PATIENCE + Duration::from_secs(mib / 2);
    let images = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let mut cluster = Cluster::prepare_alone(members, &["--quota-backend-bytes=-1"]).await;
    for member in 0..members {
        cluster.limit_disk_with_image(member, mib, &images.path().join(format!("{member}.img")));
        cluster.spawn(member);
    }
    cluster.await_ready().await;
    let kept = "v".repeat(1000);
    cluster.client(0).put("kept", &kept).await.unwrap();

    // Larger values fill a large volume sooner. A block holds one of them, so sled grows as fast as with small ones.
    let value_bytes = if mib <= 512 { 1000 } else { 6000 };
    let writers = (0..members * WRITERS_PER_MEMBER)
        .map(|writer| write_until_refused(cluster.client(writer % members), writer as u64, value_bytes));
    let filled = tokio::time::timeout(limit, join_all(writers)).await;
    check_running(&mut cluster, "after the fill");
    let stored: usize = filled
        .expect("writes were not refused for lack of space")
        .iter()
        .sum();
    assert!(stored as u64 > (mib << 20) / 2, "only {stored} bytes fit");

    delete_and_compact(&cluster, limit).await;
    check_running(&mut cluster, "after the compaction");
    await_writes(&cluster, limit).await;
    check_running(&mut cluster, "after writes resumed");

    for member in 0..members {
        assert!(cluster.terminate(member).await.success());
        cluster.spawn(member);
        let found = wait_for(limit, "the member to restart", || async {
            cluster.client(member).get("kept").await.ok()
        });
        assert_eq!(found.await.as_ref(), Some(&kept));
    }
    await_writes(&cluster, limit).await;
    check_running(&mut cluster, "after the restarts");
}

/// Writes keys in random order, and returns the size of the acknowledged values.
async fn write_until_refused(mut client: Client, seed: u64, value_bytes: usize) -> usize {
    let mut rng = StdRng::seed_from_u64(seed);
    let value = vec![b'v'; value_bytes];
    let puts = MAX_PUTS.min(TXN_BYTES / value_bytes);
    let mut stored = 0;
    loop {
        let put = |_| {
            let key = format!("fill/{:012}", rng.random_range(0..10_u64.pow(12)));
            op(Op::RequestPut(put_request(key.as_bytes(), &value)))
        };
        let txn = TxnRequest {
            success: (0..puts).map(put).collect(),
            ..TxnRequest::default()
        };
        match client.call(Request::Txn(txn)).await {
            Ok(_) => stored += puts * value_bytes,
            Err(error) if error.message().contains("database space exceeded") => return stored,
            // A leader whose disk runs low first transfers its leadership.
            Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    }
}

async fn delete_and_compact(cluster: &Cluster, limit: Duration) {
    let delete = Request::Delete(DeleteRangeRequest {
        key: "fill/".into(),
        range_end: MIDDLE.into(),
        prev_kv: false,
    });
    let deleted = wait_for(limit, "the delete", || async {
        cluster
            .client(cluster.leader_now().await?)
            .call(delete.clone())
            .await
            .ok()
    });
    let revision = deleted.await.revision();
    wait_for(limit, "the compaction", || async {
        match cluster
            .client(cluster.leader_now().await?)
            .compact(revision)
            .await
        {
            Ok(()) => Some(()),
            // An earlier attempt has succeeded, although it timed out.
            Err(error) => error.message().contains("has been compacted").then_some(()),
        }
    })
    .await;
}

/// Waits until a put succeeds through each member.
async fn await_writes(cluster: &Cluster, limit: Duration) {
    for member in 0..cluster.members.len() {
        wait_for(limit, "writes to resume", || async {
            cluster
                .client(member)
                .put("resumed", &"v".repeat(100_000))
                .await
                .ok()
        })
        .await;
    }
}

/// Prints the free space, and checks that no member has exited.
fn check_running(cluster: &mut Cluster, when: &str) {
    for member in 0..cluster.members.len() {
        let free = free_bytes(&cluster.members[member].data_dir()).unwrap();
        println!("{when}, member {member} has {} MiB free", free >> 20);
        assert_eq!(cluster.has_ended(member), None, "member {member} exited {when}");
    }
}
