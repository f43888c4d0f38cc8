//! Uploads over slow links, which hold their memory long before they fill it.

use std::time::{Duration, Instant};

use futures::future::{join, join_all};
use http::Method;
use tokio::time::{sleep, timeout};

use super::bystander::MAX_LATENCY;
use super::call::{Call, Protocol};
use super::flood::{Behavior, Flood, Outcomes, Pace};
use super::site::Site;
use crate::support::cluster::PATIENCE;
use crate::support::process::wait_for;
use crate::support::watcher::{WatchStream, watch};

const MEMORY_MIB: u64 = 128;
pub const VALUE_BYTES: usize = 1_500_000;

async fn withstand(flood: Flood) -> Outcomes {
    let flood = Flood {
        limit: Duration::from_secs(20),
        ..flood
    };
    let site = Site::with_memory(1, MEMORY_MIB, 1024, 1280).await;
    site.flood(flood).await
}

async fn await_waiting_requests(site: &Site) {
    wait_for(PATIENCE, "the uploads to fill the pool", || async {
        let waiting = site
            .cluster
            .metric(0, "pontoon_admission_waiting{pool=\"memory\"}");
        (waiting.await > 0).then_some(())
    })
    .await;
}

/// Sends more than twice the member's memory in puts without a length, and asserts that some succeed.
async fn withstand_puts(call: Call) {
    let flood = Flood {
        behavior: Behavior::SlowSend(Pace::bytes_per_second(500_000)),
        ..Flood::of(200, call)
    };
    let outcomes = withstand(flood).await;
    assert!(outcomes.get("ok") >= Some(&5), "{outcomes:?}");
}

fn plain_put(value_bytes: usize) -> Call {
    let value = "v".repeat(value_bytes);
    Call::http(Protocol::Http1, Method::PUT, "/kv/key", Some(value.into()))
}

fn gateway_put(protocol: Protocol, method: Method) -> Call {
    Call::http(protocol, method, "/v3/kv/put", Some(json_put().into()))
}

fn websocket_put() -> Call {
    gateway_put(Protocol::WebSocket, Method::GET)
}

pub fn json_put() -> String {
    format!(r#"{{"key":"a2V5","value":"{}"}}"#, "dnZ2".repeat(VALUE_BYTES / 3))
}

#[test(multi_thread)]
#[ignore = "needs root"]
async fn json_uploads_without_a_length_stay_within_memory() {
    for protocol in [Protocol::Http1, Protocol::Http2] {
        withstand_puts(gateway_put(protocol, Method::POST)).await;
    }
}

#[test(multi_thread)]
#[ignore = "needs root"]
async fn plain_uploads_without_a_length_stay_within_memory() {
    withstand_puts(plain_put(VALUE_BYTES)).await;
}

#[test(multi_thread)]
#[ignore = "needs root"]
async fn websocket_uploads_stay_within_memory() {
    withstand_puts(websocket_put()).await;
}

#[test(multi_thread)]
#[ignore = "needs root"]
async fn websocket_uploads_wait_for_memory() {
    // Each needs four times its text, so together they need twice the member's memory.
    let call = websocket_put();
    let outcomes = withstand(Flood::of(32, call)).await;
    assert_eq!(outcomes.get("ok"), Some(&32), "{outcomes:?}");
}

#[test(multi_thread)]
#[ignore = "needs root"]
async fn websocket_frames_are_charged_before_their_payload_arrives() {
    let site = Site::with_memory(1, MEMORY_MIB, 1024, 1280).await;
    let call = websocket_put();
    // Each socket sends only a kilobyte, but its header makes the member allocate the whole frame.
    let pace = Pace {
        piece_bytes: 100,
        interval: Duration::from_secs(1),
    };
    let flood = Flood {
        behavior: Behavior::SlowSend(pace),
        ..Flood::of(32, call)
    };
    site.withstand(join(flood.run(site.url(0)), await_waiting_requests(&site)))
        .await;
    site.await_permits_returned().await;
}

#[test(multi_thread)]
#[ignore = "needs root"]
async fn stalled_websocket_uploads_do_not_block_other_uploads() {
    let site = Site::with_memory(1, MEMORY_MIB, 1024, 1280).await;
    let call = websocket_put();
    // Many clients, so that none is closed for its share of the memory.
    let stall = |client| {
        let flood = Flood {
            client,
            behavior: Behavior::HalfSend,
            limit: Duration::from_secs(30),
            ..Flood::of(1, call.clone())
        };
        flood.run(site.url(0))
    };
    let upload = async {
        await_waiting_requests(&site).await;
        let put = || Flood::of(1, call.clone()).run(site.url(0));
        let succeeded = || async { put().await.remove("ok") };
        wait_for(Duration::from_secs(25), "an upload to succeed", succeeded).await
    };
    site.withstand(join(join_all((10..22).map(stall)), upload)).await;
}

#[test(multi_thread)]
#[ignore = "needs root"]
async fn uploads_in_tiny_pieces_take_only_their_own_size() {
    let call = plain_put(30_000);
    let pace = Pace {
        piece_bytes: 10,
        interval: Duration::from_millis(1),
    };
    let outcomes = withstand(Flood {
        behavior: Behavior::SlowSend(pace),
        ..Flood::of(20, call)
    })
    .await;
    assert_eq!(outcomes.get("ok"), Some(&20), "{outcomes:?}");
}

#[test(multi_thread)]
#[ignore = "needs root"]
async fn puts_that_complete_together_stay_within_memory() {
    let outcomes = withstand(Flood {
        behavior: Behavior::SlowSend(Pace::bytes_per_second(20_000)),
        ..Flood::of(600, Call::put("data/0", 100_000))
    })
    .await;
    assert!(outcomes.get("ok") >= Some(&100), "{outcomes:?}");
}

#[test(multi_thread)]
#[ignore = "needs root"]
async fn slow_uploads_block_neither_new_watches_nor_large_reads() {
    const LASTING: Duration = Duration::from_secs(15);
    let site = Site::with_memory(1, MEMORY_MIB, 1024, 1280).await;
    let value = "v".repeat(1_000_000);
    site.cluster.client(0).put("large", &value).await.unwrap();
    let upload = |client| {
        let flood = Flood {
            client,
            behavior: Behavior::SlowSend(Pace::bytes_per_second(20_000)),
            limit: LASTING,
            ..Flood::of(1, Call::put("data/0", VALUE_BYTES))
        };
        flood.run(site.url(0))
    };
    let began = Instant::now();
    let watch_and_read = async {
        await_waiting_requests(&site).await;
        while began.elapsed() < LASTING {
            let round = async {
                let mut events = WatchStream::open(site.url(0)).await.unwrap();
                assert!(!events.create(watch("large", "", 0)).await.canceled);
                site.cluster.client(0).get("large").await.unwrap()
            };
            let found = timeout(MAX_LATENCY, round).await.expect("blocked by the uploads");
            assert_eq!(found.map(|found| found.len()), Some(value.len()));
            sleep(Duration::from_millis(100)).await;
        }
    };
    site.withstand(join(join_all((10..80).map(upload)), watch_and_read))
        .await;
    site.await_permits_returned().await;
}
