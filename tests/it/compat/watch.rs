//! Sends the same writes and watches to a member and to a real etcd. Each watcher must receive the same
//! events.
//!
//! Servers may batch events into messages differently, so only each watcher's event sequence and how it ended
//! are compared.
//!
//! Three cases are skipped because etcd has a bug or its versions disagree:
//!
//! - negative start revisions
//! - watches from the compacted revision, whose deletes etcd may omit
//! - `prev_kv` for past revisions, which etcd drops if a compaction intervenes

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pontoon::pb::etcdserverpb::{WatchCreateRequest, WatchResponse};
use pontoon::pb::mvccpb::Event;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::support::cluster::Cluster;
use crate::support::etcd::Etcd;
use crate::support::generate::{Generator, Near};
use crate::support::model::Model;
use crate::support::rpc::{Client, Request};
use crate::support::watcher::{WatchStream, watch_all};
use crate::support::{from_env, stressed};

/// The default number of writes in a run.
const REQUESTS: u64 = 1500;

/// etcd syncs lagging watchers every 100 ms.
const QUIET: Duration = Duration::from_millis(500);

/// A server, one watch stream to it, and what each watcher has received.
struct Side {
    client: Client,
    stream: WatchStream,
    received: BTreeMap<i64, Received>,
    created: Vec<Created>,
}

#[derive(Debug, Default, PartialEq)]
struct Received {
    events: Vec<Event>,
    ends: Vec<End>,
}

/// A cancel response, without the IDs in its header.
#[derive(Debug, PartialEq)]
struct End {
    after: usize,
    compacted: bool,
    reason: String,
}

#[derive(Debug, PartialEq)]
struct Created {
    watch_id: i64,
    canceled: bool,
    reason: String,
    revision: i64,
}

impl Side {
    async fn new(endpoint: &str, first: WatchCreateRequest) -> Side {
        let mut stream = WatchStream::open_and_create(endpoint, first).await.unwrap();
        assert!(stream.next().await.unwrap().created);
        Side {
            client: Client::new(endpoint),
            stream,
            received: BTreeMap::new(),
            created: Vec::new(),
        }
    }

    async fn create(&mut self, request: &WatchCreateRequest) {
        let answer = self.stream.create(request.clone()).await;
        self.created.push(Created {
            watch_id: answer.watch_id,
            canceled: answer.canceled,
            reason: answer.cancel_reason,
            revision: answer.header.map_or(0, |header| header.revision),
        });
    }

    /// Cancels a watcher and waits for the confirmation, since it might otherwise still receive the next
    /// write. The server does not respond for an unknown watcher.
    async fn cancel(&mut self, id: i64) {
        self.stream.cancel(id).await;
        while self.is_open(id) {
            let response = self.stream.next().await.unwrap();
            self.take(response);
        }
    }

    fn is_open(&self, id: i64) -> bool {
        let is_begin = |created: &&Created| created.watch_id == id && !created.canceled;
        let begins = self.created.iter().filter(is_begin).count();
        begins > self.received.get(&id).map_or(0, |received| received.ends.len())
    }

    /// Records a watcher's response. Ignores progress notifications, which belong to the stream.
    fn take(&mut self, response: WatchResponse) {
        if response.watch_id == -1 {
            return;
        }
        let received = self.received.entry(response.watch_id).or_default();
        received.events.extend(response.events);
        if response.canceled {
            received.ends.push(End {
                after: received.events.len(),
                compacted: response.compact_revision > 0,
                reason: response.cancel_reason,
            });
        }
    }

    /// Waits until the stream reports progress up to `last` and then goes quiet. Early etcd versions report
    /// progress too soon.
    async fn finish(&mut self, last: i64) {
        let mut attempts = 0;
        loop {
            attempts += 1;
            assert!(
                attempts < 200,
                "the stream never reported progress up to revision {last}"
            );
            self.stream.ask_progress().await;
            while let Some(response) = self.stream.next_within(QUIET).await {
                if response.watch_id != -1 {
                    self.take(response);
                } else if response.header.map_or(0, |header| header.revision) >= last {
                    return self.drain().await;
                }
            }
        }
    }

    async fn drain(&mut self) {
        while let Some(response) = self.stream.next_within(QUIET).await {
            self.take(response);
        }
    }
}

fn random_watch(rng: &mut StdRng, keys: &[bytes::Bytes], near: Near) -> WatchCreateRequest {
    let mut key = || keys[rng.random_range(0..keys.len())].clone();
    let ends = [
        bytes::Bytes::new(),
        bytes::Bytes::from_static(b"\0"),
        key(),
        key(),
    ];
    let key = key();
    let first = (near.compacted + 1).max(1);
    let start_revision = match rng.random_range(0..6) {
        0 | 1 => 0,
        2 if near.compacted > 2 => rng.random_range(1..near.compacted),
        3 => near.revision + rng.random_range(1..20),
        _ => rng.random_range(first..=near.revision.max(first)),
    };
    WatchCreateRequest {
        key,
        range_end: ends[rng.random_range(0..4)].clone(),
        start_revision,
        filters: [vec![], vec![], vec![0], vec![1], vec![0, 1]][rng.random_range(0..5)].clone(),
        prev_kv: start_revision == 0 && rng.random(),
        watch_id: if rng.random_bool(0.2) {
            rng.random_range(0..30)
        } else {
            0
        },
        ..WatchCreateRequest::default()
    }
}

#[test(multi_thread)]
#[ignore = "needs etcd"]
async fn watch_events_match_etcd() {
    let cluster = Cluster::start(1).await;
    let etcd = Etcd::start(&Etcd::binary()).await;
    // This watcher is never canceled and receives every event.
    let all = WatchCreateRequest {
        watch_id: 1000,
        prev_kv: true,
        ..watch_all(0)
    };
    let mut ours = Side::new(&cluster.members[0].client_url, all.clone()).await;
    let mut theirs = Side::new(&etcd.endpoint, all).await;
    let seed = from_env("PONTOON_SEED", 1);
    let requests = stressed(REQUESTS);
    let mut rng = StdRng::seed_from_u64(seed);
    let mut generator = Generator::new(seed);
    let mut guide = Model::default();
    let mut keys = vec![bytes::Bytes::from_static(b"a")];
    let mut ended = BTreeSet::new();
    let mut sent = 0;
    while sent < requests {
        let near = Near {
            revision: guide.revision(),
            compacted: guide.compacted(),
        };
        if rng.random_bool(0.04) {
            let mut request = random_watch(&mut rng, &keys, near);
            // Pontoon immediately frees the ID of a watcher that a compaction canceled. etcd frees it later,
            // or never.
            if ended.contains(&request.watch_id) {
                request.watch_id = 0;
            }
            ours.create(&request).await;
            theirs.create(&request).await;
            if (1..near.compacted).contains(&request.start_revision) {
                ended.extend(ours.created.last().map(|created| created.watch_id));
            }
        } else if rng.random_bool(0.01) {
            let id = rng.random_range(0..40);
            // etcd also responds to a cancel for a watcher that a compaction has already canceled.
            if !ended.contains(&id) {
                // Drain first, because either server may cancel a watcher before sending its latest events.
                tokio::join!(ours.drain(), theirs.drain());
                ours.cancel(id).await;
                theirs.cancel(id).await;
            }
        }
        let request = generator.request(near);
        if !is_wanted(&request, &mut rng) || guide.answer(&request).is_err() {
            continue;
        }
        if let Request::Put(put) = &request
            && keys.len() < 50
        {
            keys.push(put.key.clone());
        }
        if matches!(request, Request::Compact(_)) {
            // Catch up first, or one server might cancel a lagging watcher while the other does not.
            ours.finish(near.revision).await;
            theirs.finish(near.revision).await;
        }
        for side in [&mut ours, &mut theirs] {
            side.client.call(request.clone()).await.unwrap();
        }
        sent += 1;
    }
    ours.finish(guide.revision()).await;
    theirs.finish(guide.revision()).await;
    assert_eq!(ours.created, theirs.created, "seed {seed}");
    let events: usize = ours.received.values().map(|received| received.events.len()).sum();
    for (id, received) in &theirs.received {
        let ours = ours
            .received
            .get(id)
            .unwrap_or_else(|| panic!("seed {seed}: watcher {id} received nothing"));
        assert_eq!(ours.ends, received.ends, "seed {seed}, watcher {id}");
        for (place, (ours, theirs)) in ours.events.iter().zip(&received.events).enumerate() {
            assert_eq!(ours, theirs, "seed {seed}, watcher {id}, event {place}");
        }
        assert_eq!(
            ours.events.len(),
            received.events.len(),
            "seed {seed}, watcher {id}"
        );
    }
    assert_eq!(ours.received.len(), theirs.received.len(), "seed {seed}");
    println!(
        "Pontoon and etcd {} sent {} watchers the same {events} events of {sent} requests (seed {seed})",
        etcd.version,
        ours.created.len()
    );
    assert!(
        events > 1000,
        "{events} events are too few for a meaningful comparison"
    );
}

/// Selects all writes and an occasional compaction.
fn is_wanted(request: &Request, rng: &mut StdRng) -> bool {
    match request {
        Request::Compact(_) => rng.random_bool(0.02),
        other => other.is_write(),
    }
}
