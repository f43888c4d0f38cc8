//! Events and streams take no more memory than a member has set aside for them. In a flood, an estimate that is too
//! low takes the member past its limit.

use std::time::Duration;

use pontoon::pb::etcdserverpb::RangeRequest;
use pontoon::pb::pontoon::client::FollowRequest;

use super::call::{Call, range_of};
use super::flood::{Behavior, Flood};
use super::site::{delete, fill, unconfined};
use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::process::wait_for;
use crate::support::watcher::{WatchStream, watch};

/// Their events just fit into the change feed.
const KEYS: usize = 75_000;
const STREAMS: u64 = 64;

async fn member_with_small_keys() -> Cluster {
    let cluster = unconfined(1, &[]).await;
    fill(&cluster.client(0), "data/", KEYS, 1).await;
    cluster
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn events_of_a_large_delete_stay_within_the_change_feed() {
    /// The change feed has 16 MiB, and the tombstones need less.
    const MAX_GROWTH_MIB: u64 = 32;
    let cluster = member_with_small_keys().await;
    let member = &cluster.members[0];
    let mut stream = WatchStream::open(&member.client_url).await.unwrap();
    stream.create(watch("other", "", 0)).await;
    let mut client = cluster.client(0);
    let before = member.anonymous_bytes().unwrap();
    let mut peak = before;
    let sample = async {
        loop {
            peak = peak.max(member.anonymous_bytes().unwrap());
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::select! {
        deleted = delete(&mut client, "data/") => deleted.unwrap(),
        never = sample => never,
    };
    let growth = (peak - before) >> 20;
    println!("the delete took {growth} MiB");
    assert!(growth < MAX_GROWTH_MIB);
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn stalled_range_streams_are_charged_for_their_chunks() {
    let cluster = member_with_small_keys().await;
    let member = &cluster.members[0];
    fill(&cluster.client(0), "data/more/", 2 * KEYS, 1).await;
    let request = RangeRequest {
        keys_only: true,
        ..range_of("data/")
    };
    let call = Call::grpc("/etcdserverpb.KV/RangeStream", &[request]);
    let before = member.anonymous_bytes().unwrap();
    let (charged, resident) = stall_streams(&cluster, call).await;
    let growth = resident.saturating_sub(before);
    println!("{} MiB were charged for {} MiB", charged >> 20, growth >> 20);
    // The caches and the allocator also grow.
    assert!(growth < charged * 3 / 2);
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn stalled_archivers_hold_one_response_each() {
    /// The size at which a response ends within a revision.
    const RESPONSE_BYTES: u64 = 512 << 10;
    let cluster = unconfined(1, &[]).await;
    // This is more than the client's window accepts.
    fill(&cluster.client(0), "data/", 400, 20_000).await;
    let follow = FollowRequest {
        from_revision: 2,
        ..FollowRequest::default()
    };
    let call = Call::grpc("/pontoon.client.History/Follow", &[follow]);
    let (charged, _) = stall_streams(&cluster, call).await;
    let each = charged / STREAMS;
    println!("each stream holds {each} bytes");
    assert!(
        each < RESPONSE_BYTES * 3 / 2,
        "the member read ahead of its clients"
    );
}

/// Opens streams that are never read. Returns the memory that is charged and resident once they have stalled.
async fn stall_streams(cluster: &Cluster, call: Call) -> (u64, u64) {
    let member = &cluster.members[0];
    let flood = Flood {
        behavior: Behavior::Stall,
        limit: 2 * PATIENCE,
        ..Flood::of(STREAMS as usize, call)
    };
    let used = async |pool| {
        let name = format!("pontoon_admission_used{{pool=\"{pool}\"}}");
        cluster.metric(0, &name).await
    };
    // A stream that still reads holds more than it has allocated.
    let stalled = wait_for(2 * PATIENCE, "the streams to stall", || async {
        let charged = used("memory").await;
        let has_begun = charged > STREAMS * (64 << 10);
        let is_stalled = has_begun && used("bulk_reads").await == 0 && used("memory").await == charged;
        is_stalled.then_some(charged)
    });
    tokio::select! {
        charged = stalled => (charged, member.anonymous_bytes().unwrap()),
        outcomes = flood.run(&member.client_url) => panic!("the streams ended: {outcomes:?}"),
    }
}
