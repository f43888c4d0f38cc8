//! Single floods that exceed a member's memory, quota or disk many times over.

use std::time::Duration;

use futures::future::join_all;
use http::Method;
use pontoon::pb::etcdserverpb::LeaseKeepAliveRequest;
use pontoon::pb::pontoon::client::FollowRequest;

use super::bystander::{MAX_LATENCY, NO_SPACE};
use super::call::{Call, Protocol, range_of};
use super::flood::{Behavior, Flood, NONE_ENDED, Outcomes};
use super::site::{Site, delete, fill};
use crate::support::cluster::PATIENCE;
use crate::support::leases::{Leases, attach};
use crate::support::process::wait_for;
use crate::support::rpc::Request;
use crate::support::watcher::watch;

const MB: usize = 1_000_000;

fn follow_history() -> Call {
    let follow = FollowRequest {
        from_revision: 2,
        ..FollowRequest::default()
    };
    Call::grpc("/pontoon.client.History/Follow", &[follow])
}

fn stream_data() -> Call {
    Call::grpc("/etcdserverpb.KV/RangeStream", &[range_of("data/")])
}

/// Asserts that all calls have ended, that enough succeeded, and that the others were refused as overload.
/// The minimum is half of what three members write on two cores before the waiting calls time out.
fn assert_served_or_refused(outcomes: &Outcomes, total: usize, min_served: usize) {
    let count = |outcome| outcomes.get(outcome).copied().unwrap_or(0);
    assert_eq!(
        count("ok") + count("etcdserver: too many requests"),
        total,
        "{outcomes:?}"
    );
    assert!(count("ok") >= min_served, "{outcomes:?}");
}

/// Floods the leader of a store with this many MB under `data/`, while the lease of a dead client expires.
async fn withstand(stored_mb: usize, flood: Flood) -> Outcomes {
    let site = Site::start(3, 1024, 1280).await;
    let leader = site.cluster.leader().await;
    fill(&site.cluster.client(leader), "data/", 100 * stored_mb, MB / 100).await;
    let expiry = async {
        let lease = Leases::new(site.url(leader)).grant(0, 3).await.unwrap().id;
        let mut client = site.cluster.client(leader);
        client.call(Request::Put(attach("dead", lease))).await.unwrap();
        wait_for(
            Duration::from_secs(3) + 2 * MAX_LATENCY,
            "the lease to expire",
            || async { client.clone().get("dead").await.unwrap().is_none().then_some(()) },
        )
        .await;
    };
    let (outcomes, ()) = site
        .withstand(futures::future::join(flood.run(site.url(leader)), expiry))
        .await;
    site.await_permits_returned().await;
    wait_for(PATIENCE, "top to name the flooder", || async {
        let clients = site
            .cluster
            .pontoon((leader + 1) % 3, &["top", "-w", "json"])
            .await;
        clients.contains("127.0.0.2").then_some(())
    })
    .await;
    outcomes
}

#[test(multi_thread)]
#[ignore = "needs root"]
async fn unread_responses_stay_within_memory() {
    let flood = Flood {
        behavior: Behavior::Stall,
        ..Flood::of(20, Call::list("data/"))
    };
    assert_eq!(withstand(50, flood).await, NONE_ENDED);
}

#[test(multi_thread)]
#[ignore = "needs root"]
async fn burst_of_large_puts_stays_within_memory() {
    let flood = Flood {
        limit: 2 * PATIENCE,
        ..Flood::of(900, Call::put("data/0", MB))
    };
    assert_served_or_refused(&withstand(0, flood).await, 900, 90);
}

#[test(multi_thread)]
#[ignore = "needs root"]
async fn bulk_load_on_one_connection_starves_no_other_client() {
    let flood = Flood {
        connections: 1,
        total: 600,
        limit: 2 * PATIENCE,
        ..Flood::of(200, Call::put("data/0", MB))
    };
    assert_served_or_refused(&withstand(0, flood).await, 600, 300);
}

#[test(multi_thread)]
#[ignore = "needs root"]
async fn half_sent_puts_stay_within_memory() {
    let flood = Flood {
        behavior: Behavior::HalfSend,
        ..Flood::of(300, Call::put("data/0", 3 * MB / 2))
    };
    withstand(0, flood).await;
}

/// A connection that waits for memory does not notice that its client has gone.
#[test(multi_thread)]
#[ignore = "needs root"]
async fn abandoned_uploads_free_their_memory_at_once() {
    let body = vec![b' '; 600_000];
    let call = Call::http(Protocol::Http1, Method::POST, "/v3/kv/put", Some(body.into()));
    let flood = Flood {
        behavior: Behavior::HalfSend,
        limit: Duration::from_secs(3),
        ..Flood::of(1000, call)
    };
    let site = Site::start(1, 1024, 1280).await;
    site.withstand(async {
        flood.run(site.url(0)).await;
        let returned = tokio::time::timeout(MAX_LATENCY, site.await_permits_returned()).await;
        returned.expect("the abandoned uploads still hold memory");
    })
    .await;
}

#[test(multi_thread)]
#[ignore = "needs root"]
async fn half_sent_bodies_without_a_length_stay_within_memory() {
    let body = vec![b'v'; 3 * MB / 2];
    let call = Call::http(Protocol::Http2, Method::POST, "/kv/data/0", Some(body.into()));
    let flood = Flood {
        behavior: Behavior::HalfSend,
        connections: 100,
        ..Flood::of(900, call)
    };
    let site = Site::start(1, 1024, 1280).await;
    site.fill_caches().await;
    site.flood(flood).await;
}

#[test(multi_thread)]
#[ignore = "needs root"]
async fn bursts_of_tiny_frames_stay_within_memory() {
    let renewal = Call::grpc(
        "/etcdserverpb.Lease/LeaseKeepAlive",
        &[LeaseKeepAliveRequest { id: 1 }],
    );
    let site = Site::start(1, 1024, 1280).await;
    site.fill_caches().await;
    site.flood(Flood::of(400, renewal.repeated(6000))).await;
}

/// The reflection service reads its requests in a task that outlives the connection.
#[test(multi_thread)]
#[ignore = "needs root"]
async fn open_request_streams_end_with_their_connections() {
    let path = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo";
    let open = Flood {
        behavior: Behavior::HalfSend,
        limit: Duration::from_secs(2),
        ..Flood::of(300, Call::grpc(path, &[()]))
    };
    let site = Site::start(1, 1024, 1280).await;
    assert_eq!(site.flood(open).await, NONE_ENDED);
}

#[test(multi_thread)]
#[ignore = "needs root"]
async fn unread_lists_of_small_keys_stay_within_memory() {
    let site = Site::start(1, 1024, 1280).await;
    fill(&site.cluster.client(0), "data/", 1_000_000, 0).await;
    let list = Call::http(Protocol::Http1, Method::GET, "/kv/data/?prefix&keys", None);
    let alone = Flood {
        limit: PATIENCE,
        ..Flood::of(1, list.clone())
    };
    let outcomes = site.withstand(alone.run(site.url(0))).await;
    assert!(outcomes.contains_key("ok"), "{outcomes:?}");
    let unread = Flood {
        behavior: Behavior::Stall,
        ..Flood::of(100, list)
    };
    assert_eq!(site.withstand(unread.run(site.url(0))).await, NONE_ENDED);
}

/// Small keys take several times their encoded size while a message is read.
#[test(multi_thread)]
#[ignore = "needs root"]
async fn unread_streams_of_messages_stay_within_memory() {
    for call in [follow_history(), stream_data()] {
        let site = Site::start(1, 1024, 1280).await;
        fill(&site.cluster.client(0), "data/", 150_000, 30).await;
        let unread = Flood {
            behavior: Behavior::Stall,
            connections: 100,
            ..Flood::of(600, call)
        };
        site.flood(unread).await;
    }
}

/// The streams take turns, so all of them wait between two of their messages.
#[test(multi_thread)]
#[ignore = "needs root"]
async fn streams_that_are_read_keep_no_sent_messages() {
    let site = Site::with_memory(1, 256, 1024, 1280).await;
    fill(&site.cluster.client(0), "data/", 200, 20_000).await;
    let streams = Flood {
        connections: 9,
        limit: 4 * PATIENCE,
        ..Flood::of(400, stream_data())
    };
    let outcomes = site.flood(streams).await;
    assert_eq!(outcomes.get("ok"), Some(&400), "{outcomes:?}");
    assert!(site.peak_mib() < 128, "the member read ahead of its clients");
}

/// Each revision is larger than a response.
#[test(multi_thread)]
#[ignore = "needs root"]
async fn many_archivers_catch_up_within_memory() {
    let site = Site::with_memory(1, 256, 1024, 1280).await;
    fill(&site.cluster.client(0), "data/", 200, 20_000).await;
    let streams = Flood {
        connections: 9,
        limit: Duration::from_secs(25),
        ..Flood::of(400, follow_history())
    };
    assert_eq!(site.flood(streams).await, NONE_ENDED);
}

/// The member cannot estimate the duration of a connection's first read.
#[test(multi_thread)]
#[ignore = "needs root"]
async fn scans_on_new_connections_starve_no_other_client() {
    let site = Site::start(1, 1024, 1280).await;
    fill(&site.cluster.client(0), "data/", 500_000, 0).await;
    // From `data/` to `data0`.
    let body = r#"{"key": "ZGF0YS8=", "range_end": "ZGF0YTA="}"#;
    let path = "/v3/history/summarize";
    let scan = Call::http(Protocol::Http1, Method::POST, path, Some(body.into()));
    let flood = Flood {
        total: usize::MAX,
        limit: 3 * MAX_LATENCY,
        ..Flood::of(50, scan)
    };
    let outcomes = site.withstand(flood.run(site.url(0))).await;
    assert!(outcomes.keys().eq(["ok"]), "{outcomes:?}");
}

#[test(multi_thread)]
#[ignore = "needs root"]
async fn stalled_watchers_stay_within_memory() {
    let calls: Vec<Call> = (1..50)
        .map(|start| Call::watch(watch("data/", "data0", start)))
        .collect();
    let flood = Flood::of(300, calls[0].clone());
    let stalled = Flood {
        calls,
        behavior: Behavior::Stall,
        ..flood
    };
    assert_eq!(withstand(100, stalled).await, NONE_ENDED);
}

/// Sends bursts of 60 MB through all members at once, and frees the space after each one that is refused.
async fn withstand_bursts(site: &Site) {
    let mut client = site.cluster.client(0);
    let mut refused = 0;
    for _ in 0..20 {
        let burst = |member| {
            Flood {
                limit: Duration::from_secs(20),
                ..Flood::of(20, Call::put("data/0", MB))
            }
            .run(site.url(member))
        };
        let outcomes = join_all((0..site.size()).map(burst)).await;
        let is_refused = outcomes.iter().any(|outcomes| outcomes.contains_key(NO_SPACE));
        if is_refused {
            site.assert_recently_full("a burst").await;
        }
        for member in 0..site.size() {
            site.cluster.await_serving(member).await;
            // A batch counts twice while it is persisted. Writes beyond the quota would stay.
            wait_for(PATIENCE, "a size within the quota", || async {
                let size = site.cluster.status(member).await.db_size as u64;
                (size <= site.quota * 11 / 10).then_some(())
            })
            .await;
        }
        if is_refused {
            refused += 1;
            let revision = delete(&mut client, "data/").await.unwrap();
            client.compact(revision).await.unwrap();
            let value = "v".repeat(MB);
            wait_for(PATIENCE, "NOSPACE to clear", || async {
                site.disarm().await;
                client.clone().put("data/0", &value).await.ok()
            })
            .await;
        }
    }
    assert!(refused > 0, "the bursts never reached the limit");
}

#[test(multi_thread)]
#[ignore = "needs root"]
async fn bursts_through_all_members_stay_within_the_quota() {
    let site = Site::start(3, 32, 1024).await;
    site.withstand(withstand_bursts(&site)).await;
}

#[test(multi_thread)]
#[ignore = "needs root"]
async fn bursts_through_all_members_stay_above_the_disk_floor() {
    let site = Site::start(3, 2048, 256).await;
    // A leader whose disk is nearly full transfers its leadership.
    site.survive(withstand_bursts(&site)).await;
}
