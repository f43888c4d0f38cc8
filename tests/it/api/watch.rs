//! Tests each watch guarantee against real processes.

use std::time::Duration;

use futures::StreamExt;
use pontoon::pb::etcdserverpb::kv_client::KvClient;
use pontoon::pb::etcdserverpb::request_op::Request as Op;
use pontoon::pb::etcdserverpb::watch_create_request::FilterType;
use pontoon::pb::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, TxnRequest, WatchCreateRequest, WatchResponse,
};
use tonic::Code;

use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::process::wait_for;
use crate::support::proxy::Link;
use crate::support::rpc::{Client, Request, channel, op, put_request};
use crate::support::watcher::{WatchStream, revision, watch, watch_all};

/// Long enough to conclude that no response is coming.
const QUIET: Duration = Duration::from_millis(300);

async fn open(cluster: &Cluster, member: usize) -> WatchStream {
    WatchStream::open(&cluster.members[member].client_url)
        .await
        .unwrap()
}

async fn delete(client: &mut Client, key: &str) {
    let request = DeleteRangeRequest {
        key: key.as_bytes().to_vec().into(),
        ..DeleteRangeRequest::default()
    };
    client.call(Request::Delete(request)).await.unwrap();
}

async fn compact(client: &mut Client, revision: i64) {
    let request = CompactionRequest {
        revision,
        physical: true,
    };
    client.call(Request::Compact(request)).await.unwrap();
}

fn header_revision(response: &WatchResponse) -> i64 {
    response.header.as_ref().map_or(0, |header| header.revision)
}

#[test(multi_thread)]
async fn watch_starts_at_a_past_current_or_future_revision() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.client(0);
    client.put("a", "1").await.unwrap();
    client.put("a", "2").await.unwrap();
    let mut stream = open(&cluster, 0).await;
    for (start, id) in [(2, 0), (0, 1), (5, 2)] {
        let answer = stream.create(watch("a", "", start)).await;
        assert_eq!(
            (answer.watch_id, answer.canceled, header_revision(&answer)),
            (id, false, 3)
        );
        let header = answer.header.unwrap();
        assert!(header.cluster_id != 0 && header.member_id != 0 && header.raft_term != 0);
    }
    client.put("a", "3").await.unwrap();
    client.put("b", "3").await.unwrap();
    client.put("a", "4").await.unwrap();
    let mut received = vec![Vec::new(); 3];
    while received.iter().map(Vec::len).sum::<usize>() < 4 + 2 + 1 {
        let response = stream.next().await.unwrap();
        received[response.watch_id as usize].extend(response.events.iter().map(revision));
    }
    assert_eq!(received, [vec![2, 3, 4, 6], vec![4, 6], vec![6]]);
}

#[test(multi_thread)]
async fn events_of_one_revision_arrive_in_one_message() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.client(0);
    let mut live = open(&cluster, 0).await;
    live.create(watch_all(0)).await;
    for round in 0..30 {
        let put = |key: usize| {
            op(Op::RequestPut(put_request(
                format!("{key}").as_bytes(),
                &[b'x'; 9000],
            )))
        };
        let txn = TxnRequest {
            success: (0..100).map(put).collect(),
            ..TxnRequest::default()
        };
        client.call(Request::Txn(txn)).await.unwrap();
        if round % 3 == 0 {
            client.put("0", "alone").await.unwrap();
        }
    }
    let mut past = open(&cluster, 0).await;
    past.create(watch_all(1)).await;
    for stream in [&mut live, &mut past] {
        let mut last = 1;
        let mut messages = 0;
        while last < 41 {
            let response = stream.next().await.unwrap();
            let revisions: Vec<i64> = response.events.iter().map(revision).collect();
            assert!(
                revisions.is_sorted() && revisions[0] > last,
                "{last}, then {revisions:?}"
            );
            for of_one in revisions.chunk_by(|a, b| a == b) {
                assert!(
                    of_one.len() == 100 || of_one.len() == 1,
                    "{} of 100",
                    of_one.len()
                );
            }
            last = *revisions.last().unwrap();
            assert!(header_revision(&response) >= last);
            messages += 1;
        }
        assert!(messages >= 10, "{messages} messages for 30 MB");
    }
}

#[test(multi_thread)]
async fn compacted_start_revision_cancels_the_watch() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.client(0);
    for value in ["1", "2", "3"] {
        client.put("a", value).await.unwrap();
    }
    delete(&mut client, "a").await;
    compact(&mut client, 5).await;
    let mut stream = open(&cluster, 0).await;
    let answer = stream.create(watch("a", "", 2)).await;
    assert!(!answer.canceled && header_revision(&answer) == 5);
    let end = stream.next().await.unwrap();
    assert!(end.canceled && !end.created && end.cancel_reason.is_empty());
    assert_eq!(
        (end.watch_id, end.compact_revision, header_revision(&end)),
        (0, 5, 0)
    );
    // A watch from the compacted revision misses nothing, not even a delete that no read can see.
    stream.create(watch("a", "", 5)).await;
    client.put("a", "4").await.unwrap();
    assert_eq!(stream.short_events(2).await, ["-a @5", "+a=4 @6"]);
}

/// This matches the newest etcd releases. Those before 3.6 treat a negative revision as the oldest one, or as
/// compacted.
#[test(multi_thread)]
#[ignore = "gate"]
async fn negative_start_revision_is_rejected() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.client(0);
    let mut stream = open(&cluster, 0).await;
    let mut refused = async |from: i64| {
        let answer = stream.create(watch_all(from)).await;
        let why = "etcdserver: mvcc: required revision has been compacted";
        assert!(answer.created && answer.canceled, "{answer:?}");
        assert_eq!((answer.watch_id, answer.compact_revision), (-1, 0));
        assert_eq!(answer.cancel_reason, why);
    };
    refused(-1).await;
    let last = client.put("a", "1").await.unwrap();
    compact(&mut client, last).await;
    refused(i64::MIN).await;
    let answer = stream.create(watch_all(last)).await;
    assert!(
        !answer.canceled && answer.watch_id == 0,
        "a rejected watch must not consume an ID: {answer:?}"
    );
    assert_eq!(stream.short_events(1).await, [format!("+a=1 @{last}")]);
}

#[test(multi_thread)]
async fn watch_ids_are_client_chosen_or_sequential() {
    let cluster = Cluster::start(1).await;
    let mut stream = open(&cluster, 0).await;
    let with_id = |watch_id| WatchCreateRequest {
        watch_id,
        ..watch("a", "", 0)
    };
    for (requested, assigned) in [(1, 1), (0, 0), (0, 2), (-5, -5)] {
        assert_eq!(stream.create(with_id(requested)).await.watch_id, assigned);
    }
    let refused = stream.create(with_id(2)).await;
    assert!(refused.canceled && refused.watch_id == -1);
    assert_eq!(
        refused.cancel_reason,
        "mvcc: duplicate watch ID provided on the WatchStream"
    );
    let refused = stream.create(watch("b", "a", 0)).await;
    assert!(refused.canceled && refused.watch_id == -1);
    assert_eq!(refused.cancel_reason, "mvcc: watcher range is empty");
    // Canceling an unknown ID gets no response. Canceling a known ID gets one and frees the ID.
    stream.cancel(77).await;
    stream.cancel(2).await;
    let canceled = stream.next().await.unwrap();
    assert_eq!((canceled.watch_id, canceled.canceled), (2, true));
    assert_eq!(
        (canceled.compact_revision, canceled.cancel_reason.as_str()),
        (0, "")
    );
    assert_eq!(stream.create(with_id(2)).await.watch_id, 2);
    // Each stream has its own ID sequence.
    assert_eq!(open(&cluster, 0).await.create(with_id(0)).await.watch_id, 0);
}

#[test(multi_thread)]
async fn filters_and_prev_kv_apply_to_events() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.client(0);
    let filtered = |filter: FilterType| WatchCreateRequest {
        filters: vec![filter as i32],
        prev_kv: true,
        ..watch("a", "c", 0)
    };
    let mut puts = open(&cluster, 0).await;
    let mut deletes = open(&cluster, 0).await;
    puts.create(filtered(FilterType::Nodelete)).await;
    deletes.create(filtered(FilterType::Noput)).await;
    client.put("a", "1").await.unwrap();
    client.put("a", "2").await.unwrap();
    delete(&mut client, "a").await;
    client.put("a", "3").await.unwrap();
    assert_eq!(puts.short_events(3).await, ["+a=1 @2", "+a=2<1 @3", "+a=3 @5"]);
    assert_eq!(deletes.short_events(1).await, ["-a<2 @4"]);
    // The delete has the key-value pair from before the transaction, and the put after it has none.
    let everything_after = DeleteRangeRequest {
        key: b"a".to_vec().into(),
        range_end: b"\0".to_vec().into(),
        ..DeleteRangeRequest::default()
    };
    let txn = TxnRequest {
        success: vec![
            op(Op::RequestDeleteRange(everything_after)),
            op(Op::RequestPut(put_request(b"a", b"4"))),
        ],
        ..TxnRequest::default()
    };
    client.call(Request::Txn(txn)).await.unwrap();
    assert_eq!(deletes.short_events(1).await, ["-a<3 @6"]);
    assert_eq!(puts.short_events(1).await, ["+a=4 @6"]);
    compact(&mut client, 5).await;
    let mut past = open(&cluster, 0).await;
    past.create(WatchCreateRequest {
        prev_kv: true,
        ..watch("a", "", 5)
    })
    .await;
    assert_eq!(past.short_events(3).await, ["+a=3 @5", "-a<3 @6", "+a=4 @6"]);
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn progress_is_reported_only_after_all_events_are_sent() {
    let cluster = Cluster::start_with(1, &["--watch-progress-notify-interval", "500ms"]).await;
    let mut client = cluster.client(0);
    let mut stream = open(&cluster, 0).await;
    stream.ask_progress().await;
    assert_eq!(stream.next_within(QUIET).await, None, "no watcher");
    stream.create(watch("a", "", 0)).await;
    for round in 0..50 {
        let written = client.put("a", &round.to_string()).await.unwrap();
        let mut seen = 0;
        let mut claimed = 0;
        // The server may ignore a progress request, so keep sending them.
        while claimed < written {
            stream.ask_progress().await;
            let response = stream.next().await.unwrap();
            match response.watch_id {
                -1 => {
                    claimed = header_revision(&response);
                    assert!(response.events.is_empty());
                    assert!(
                        claimed < written || seen == written,
                        "{claimed} claimed, {seen} seen"
                    );
                }
                _ => seen = response.events.last().map_or(seen, revision),
            }
        }
    }
    // Idle watchers with `progress_notify` get notifications without a request.
    let mut idle = open(&cluster, 0).await;
    let notify = |start| WatchCreateRequest {
        progress_notify: true,
        ..watch("b", "", start)
    };
    idle.create(notify(0)).await;
    idle.create(watch("b", "", 0)).await;
    idle.create(notify(1000)).await;
    let received = idle.next().await.unwrap();
    assert_eq!(
        (
            received.watch_id,
            received.events.len(),
            header_revision(&received)
        ),
        (0, 0, 51)
    );
    let next = idle.next().await.unwrap();
    assert_eq!(
        next.watch_id, 0,
        "the other watchers lack progress_notify or start at a future revision"
    );
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn large_revision_is_fragmented_on_request() {
    let cluster = Cluster::start_with(1, &["--max-request-bytes", "20000"]).await;
    let mut client = cluster.client(0);
    for key in 0..100 {
        let value = "x".repeat(10_000);
        client.put(&format!("{key:02}"), &value).await.unwrap();
    }
    let all = DeleteRangeRequest {
        key: b"\0".to_vec().into(),
        range_end: b"\0".to_vec().into(),
        ..DeleteRangeRequest::default()
    };
    let create = |fragment| WatchCreateRequest {
        fragment,
        prev_kv: true,
        ..watch_all(0)
    };
    let mut whole = open(&cluster, 0).await;
    let mut cut = open(&cluster, 0).await;
    whole.create(create(false)).await;
    cut.create(create(true)).await;
    client.call(Request::Delete(all)).await.unwrap();
    let whole = whole.next().await.unwrap();
    assert_eq!((whole.events.len(), whole.fragment), (100, false));
    let mut events = Vec::new();
    let mut fragments = 0;
    loop {
        let response = cut.next().await.unwrap();
        assert!(prost::Message::encoded_len(&response) <= 20_000 + 512 * 1024 + 100);
        events.extend(response.events);
        fragments += 1;
        if !response.fragment {
            break;
        }
    }
    assert_eq!(fragments, 2);
    assert_eq!(events, whole.events);
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn stream_survives_half_close_and_ends_on_shutdown() {
    let mut cluster = Cluster::start(1).await;
    let mut stream = open(&cluster, 0).await;
    stream
        .send(pontoon::pb::etcdserverpb::watch_request::RequestUnion::CreateRequest(watch("a", "", 0)))
        .await;
    stream.close_requests();
    assert!(stream.next().await.unwrap().created);
    let mut client = cluster.client(0);
    for value in ["1", "2"] {
        client.put("a", value).await.unwrap();
        assert_eq!(stream.events(1).await[0].kv.as_ref().unwrap().value, value);
    }
    let (status, end) = tokio::join!(cluster.terminate(0), stream.next());
    assert!(status.success());
    let end = end.unwrap_err();
    assert_eq!(
        (end.code(), end.message()),
        (Code::Unavailable, "etcdserver: server stopped")
    );
    assert!(
        !cluster.members[0]
            .log()
            .contains("aborted the requests still in flight"),
        "shutdown must close open streams instead of waiting for them"
    );
}

/// Puts `count` key-value pairs concurrently through the given members, and returns the last revision.
async fn put_many(cluster: &Cluster, members: &[usize], count: usize, value: &str) -> i64 {
    let clients: Vec<Client> = members.iter().map(|member| cluster.client(*member)).collect();
    let put = |number: usize| {
        let mut client = clients[number % clients.len()].clone();
        async move { client.put(&format!("k{}", number % 7), value).await }
    };
    let responses: Vec<_> = futures::stream::iter(0..count)
        .map(put)
        .buffer_unordered(500)
        .collect()
        .await;
    responses.into_iter().map(|answer| answer.unwrap()).max().unwrap()
}

/// Waits until a member acknowledges a write, for example after the leader was killed.
async fn await_writable(cluster: &Cluster, member: usize) {
    wait_for(PATIENCE, "a write to be acknowledged", || async {
        cluster.client(member).put("k0", "at last").await.ok()
    })
    .await;
}

#[test(multi_thread)]
async fn every_member_sends_all_events_once_and_in_order() {
    let cluster = Cluster::start(3).await;
    let mut streams = Vec::new();
    for member in 0..3 {
        let mut stream = open(&cluster, member).await;
        stream.create(watch_all(2)).await;
        streams.push(stream);
    }
    let last = put_many(&cluster, &[0, 1, 2], 600, "x").await;
    assert_eq!(last, 601);
    let mut first = None;
    for mut stream in streams {
        let events = stream.events(600).await;
        let revisions: Vec<i64> = events.iter().map(revision).collect();
        assert_eq!(revisions, (2..=601).collect::<Vec<_>>());
        assert_eq!(
            first.get_or_insert_with(|| events.clone()),
            &events,
            "members differ"
        );
        assert_eq!(stream.next_within(QUIET).await, None, "unexpected extra event");
    }
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn watch_resumes_at_any_retained_revision_on_any_member() {
    let mut cluster = Cluster::start(3).await;
    put_many(&cluster, &[0], 60, "x").await;
    compact(&mut cluster.client(0), 20).await;
    // Restart one member, so that its history is recovered from the log.
    cluster.terminate(2).await;
    cluster.restart(2).await;
    for member in 0..3 {
        for from in [20, 21, 35, 60, 61] {
            let mut stream = open(&cluster, member).await;
            stream.create(watch_all(from)).await;
            let received: Vec<i64> = stream
                .events(62 - from as usize)
                .await
                .iter()
                .map(revision)
                .collect();
            // Versions overwritten before the compacted revision are gone, but the events at that revision
            // remain.
            assert_eq!(
                received,
                (from..=61).collect::<Vec<_>>(),
                "member {member}, from {from}"
            );
        }
        let mut stream = open(&cluster, member).await;
        stream.create(watch_all(19)).await;
        assert_eq!(stream.next().await.unwrap().compact_revision, 20);
    }
}

/// Asserts that a stream watching from the start receives every revision up to `last`.
async fn assert_receives_all(stream: &mut WatchStream, last: i64) {
    let events = stream.events(last as usize - 1).await;
    let received: Vec<i64> = events.iter().map(revision).collect();
    assert_eq!(received, (2..=last).collect::<Vec<_>>());
}

#[test(multi_thread)]
async fn watch_survives_a_leader_kill_and_resumes_on_another_member() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let others: Vec<usize> = (0..3).filter(|member| *member != leader).collect();
    let mut stays = open(&cluster, others[0]).await;
    let mut leaves = open(&cluster, leader).await;
    stays.create(watch_all(2)).await;
    leaves.create(watch_all(2)).await;
    let before = put_many(&cluster, &[0, 1, 2], 50, "x").await;
    let mut received: Vec<i64> = leaves.events(50).await.iter().map(revision).collect();
    cluster.kill(leader);
    assert!(leaves.next().await.is_err(), "the stream is broken");
    await_writable(&cluster, others[0]).await;
    let last = put_many(&cluster, &others, 50, "y").await;
    let next = received.last().unwrap() + 1;
    assert_eq!(next, before + 1);
    let mut resumed = open(&cluster, others[1]).await;
    resumed.create(watch_all(next)).await;
    received.extend(
        resumed
            .events((last - before) as usize)
            .await
            .iter()
            .map(revision),
    );
    assert_eq!(received, (2..=last).collect::<Vec<_>>());
    assert_receives_all(&mut stays, last).await;
    // The old leader restarts and sends the same events.
    cluster.restart(leader).await;
    let mut back = open(&cluster, leader).await;
    back.create(watch_all(2)).await;
    assert_receives_all(&mut back, last).await;
}

/// The number of entries that the log retains before a snapshot. A member that lags further receives the
/// snapshot.
const KEPT_ENTRIES: usize = 10_000;

#[test(multi_thread)]
#[ignore = "slow"]
async fn watch_survives_a_snapshot_install() {
    let cluster = Cluster::start_with(3, &["--snapshot-count", "1000"]).await;
    let leader = cluster.leader().await;
    let lagging = (leader + 1) % 3;
    let mut stream = open(&cluster, lagging).await;
    stream.create(watch_all(2)).await;
    // Block only incoming peer traffic. The client's stream stays open.
    cluster.set_link(lagging, Link::Cut);
    let last = put_many(&cluster, &[leader], KEPT_ENTRIES + 3000, "x").await;
    wait_for(
        PATIENCE,
        "the leader to purge entries that the lagging member needs",
        || async {
            let log = std::fs::read_to_string(cluster.members[leader].log_file()).ok()?;
            log.contains("delayed a snapshot for").then_some(())
        },
    )
    .await;
    cluster.set_link(lagging, Link::Up);
    assert_receives_all(&mut stream, last).await;
    // Confirm that the member installed a snapshot, which is loaded into a new engine directory.
    let state = cluster.members[lagging].data_dir().join("member/pontoon/state");
    let engines: Vec<_> = std::fs::read_dir(state)
        .unwrap()
        .filter_map(|dir| dir.ok())
        .collect();
    assert!(engines.iter().all(|dir| dir.file_name() != "1"), "{engines:?}");
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn slow_watcher_does_not_block_others_or_miss_events() {
    let cluster = Cluster::start(1).await;
    let mut slow = open(&cluster, 0).await;
    let mut quick = open(&cluster, 0).await;
    slow.create(watch_all(0)).await;
    quick.create(watch_all(0)).await;
    let value = "x".repeat(100_000);
    // Far more than the connection and the send queue can buffer.
    for _ in 0..300 {
        let written = cluster.client(0).put("a", &value).await.unwrap();
        assert_eq!(
            quick.events(1).await.iter().map(revision).collect::<Vec<_>>(),
            [written]
        );
    }
    let received: Vec<i64> = slow.events(300).await.iter().map(revision).collect();
    assert_eq!(received, (2..=301).collect::<Vec<_>>());
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn ten_thousand_watchers_each_get_their_events() {
    const STREAMS: usize = 50;
    const EACH: usize = 200;
    let cluster = Cluster::start(1).await;
    let mut streams = Vec::new();
    for number in 0..STREAMS {
        let mut stream = open(&cluster, 0).await;
        for watcher in 0..EACH {
            // Half of the watchers have their own key, and half watch a shared prefix.
            let request = match watcher % 2 {
                0 => watch(&format!("one/{number}/{watcher}"), "", 0),
                _ => watch("all/", "all0", 0),
            };
            assert!(!stream.create(request).await.canceled);
        }
        streams.push(stream);
    }
    let mut client = cluster.client(0);
    for number in 0..3 {
        client.put(&format!("all/{number}"), "x").await.unwrap();
    }
    for number in 0..STREAMS {
        client
            .put(&format!("one/{number}/{}", 2 * number), "x")
            .await
            .unwrap();
    }
    for (number, stream) in streams.iter_mut().enumerate() {
        let mut received = vec![0; EACH];
        while received.iter().sum::<usize>() < 3 * EACH / 2 + 1 {
            let response = stream.next().await.unwrap();
            received[response.watch_id as usize] += response.events.len();
        }
        let expected = |watcher: usize| match watcher % 2 {
            0 => usize::from(watcher == 2 * number),
            _ => 3,
        };
        assert_eq!(received, (0..EACH).map(expected).collect::<Vec<_>>());
    }
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn require_leader_requests_fail_without_a_leader() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let alone = (leader + 1) % 3;
    let others = [leader, (leader + 2) % 3];
    let endpoint = cluster.members[alone].client_url.clone();
    let require = || WatchStream::open_with(&endpoint, &[("hasleader", "true")]);
    let mut ordinary = open(&cluster, alone).await;
    let mut requiring = require().await.unwrap();
    ordinary.create(watch_all(0)).await;
    requiring.create(watch_all(0)).await;
    cluster.kill(others[0]);
    cluster.kill(others[1]);
    let end = requiring.next().await.unwrap_err();
    assert_eq!(
        (end.code(), end.message()),
        (Code::Unavailable, "etcdserver: no leader")
    );
    let refused = require().await.err().unwrap();
    assert_eq!(
        (refused.code(), refused.message()),
        (Code::Unavailable, "etcdserver: no leader")
    );
    let mut kv = KvClient::new(channel(&endpoint));
    let mut put = tonic::Request::new(put_request(b"a", b"1"));
    put.metadata_mut().insert("hasleader", "true".parse().unwrap());
    let refused = kv.put(put).await.unwrap_err();
    assert_eq!(
        (refused.code(), refused.message()),
        (Code::Unavailable, "etcdserver: no leader")
    );
    for other in others {
        cluster.restart(other).await;
    }
    cluster.await_ready().await;
    cluster.client(alone).put("a", "1").await.unwrap();
    assert_eq!(
        ordinary.short_events(1).await,
        ["+a=1 @2"],
        "a stream without require-leader must survive"
    );
    let mut again = wait_for(PATIENCE, "a stream that requires a leader", || async {
        require().await.ok()
    })
    .await;
    assert!(!again.create(watch_all(0)).await.canceled);
}
