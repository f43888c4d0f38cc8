//! Races compactions against writes, reads and watches, on Pontoon and on a real etcd.
//!
//! The result of a call depends on timing, so two servers can't be compared call by call during the race.
//! Instead, each response must be one that the specification allows at some instant during the call: the
//! value at the requested revision, "compacted" only if a later compaction was requested, and "future" only
//! if the revision was not written before the call. There is a single writer, so the contents of each
//! revision are known. After the race, both servers are compacted at the same revision and must then return
//! identical results for reads at every revision and for watches.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicI64};

use pontoon::pb::etcdserverpb::{CompactionRequest, DeleteRangeRequest, RangeRequest, WatchResponse};
use pontoon::pb::mvccpb::Event;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tonic::Code;

use crate::support::cluster::Cluster;
use crate::support::etcd::Etcd;
use crate::support::rpc::{Client, Refusal, Request, Response, everything, put_request};
use crate::support::watcher::{WatchStream, revision, short, watch_all};
use crate::support::{from_env, stressed};

/// The default number of writes in a run.
const WRITES: u64 = 500;
/// Racing compactions stay this many revisions below the last write, which leaves room for the final
/// compaction of both servers.
const UNTOUCHED: i64 = 30;
/// The revision of an empty store.
const EMPTY: i64 = 1;

/// The change at each revision: a key and its new value, or `None` for a delete.
struct History(Vec<(String, Option<String>)>);

impl History {
    fn random(seed: u64, writes: u64) -> History {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut existing = BTreeSet::new();
        let write = |n| {
            let key = format!("k{}", rng.random_range(0..8));
            // Deleting a missing key does not create a revision.
            if existing.contains(&key) && rng.random_bool(0.3) {
                existing.remove(&key);
                return (key, None);
            }
            existing.insert(key.clone());
            (key, Some(format!("{n}")))
        };
        History((0..writes).map(write).collect())
    }

    fn last(&self) -> i64 {
        EMPTY + self.0.len() as i64
    }

    /// Returns all key-value pairs at a revision.
    fn at(&self, revision: i64) -> BTreeMap<&str, &str> {
        let mut pairs = BTreeMap::new();
        for (key, value) in &self.0[..(revision - EMPTY) as usize] {
            match value {
                Some(value) => pairs.insert(key.as_str(), value.as_str()),
                None => pairs.remove(key.as_str()),
            };
        }
        pairs
    }

    /// Returns the watch event for a revision.
    fn event(&self, revision: i64) -> String {
        match &self.0[(revision - EMPTY - 1) as usize] {
            (key, Some(value)) => format!("+{key}={value} @{revision}"),
            (key, None) => format!("-{key} @{revision}"),
        }
    }

    fn is_delete(&self, revision: i64) -> bool {
        self.0[(revision - EMPTY - 1) as usize].1.is_none()
    }

    fn request(&self, revision: i64) -> Request {
        match &self.0[(revision - EMPTY - 1) as usize] {
            (key, Some(value)) => Request::Put(put_request(key.as_bytes(), value.as_bytes())),
            (key, None) => Request::Delete(DeleteRangeRequest {
                key: key.clone().into_bytes().into(),
                ..DeleteRangeRequest::default()
            }),
        }
    }
}

/// Bounds on a server's state during the race. A call must see everything that was acknowledged before it
/// began, and can't see anything that has not been requested yet.
struct Bounds {
    written: AtomicI64,
    write_requested: AtomicI64,
    compacted: AtomicI64,
    compaction_requested: AtomicI64,
    is_over: AtomicBool,
}

/// One server, or several members of one cluster.
struct Side {
    name: String,
    endpoints: Vec<String>,
    history: Arc<History>,
    bounds: Arc<Bounds>,
    /// etcd may omit a delete at the compacted revision from a watch that starts there.
    omits_deletes: bool,
}

/// Counts of a side's responses during the race, by kind.
type Tally = BTreeMap<&'static str, usize>;

impl Side {
    fn new(name: &str, endpoints: Vec<String>, history: &Arc<History>, omits_deletes: bool) -> Arc<Side> {
        let bounds = Bounds {
            written: AtomicI64::new(EMPTY),
            write_requested: AtomicI64::new(EMPTY),
            compacted: AtomicI64::new(0),
            compaction_requested: AtomicI64::new(0),
            is_over: AtomicBool::new(false),
        };
        Arc::new(Side {
            name: name.to_string(),
            endpoints,
            history: history.clone(),
            bounds: Arc::new(bounds),
            omits_deletes,
        })
    }

    fn client(&self, number: usize) -> Client {
        Client::new(self.endpoint(number))
    }

    fn endpoint(&self, number: usize) -> &str {
        &self.endpoints[number % self.endpoints.len()]
    }

    async fn write(&self) {
        let mut client = self.client(0);
        for revision in EMPTY + 1..=self.history.last() {
            self.bounds.write_requested.store(revision, SeqCst);
            let answer = client.call(self.history.request(revision)).await.unwrap();
            assert_eq!(
                answer.revision(),
                revision,
                "{}: unexpected concurrent write",
                self.name
            );
            self.bounds.written.store(revision, SeqCst);
        }
        self.bounds.is_over.store(true, SeqCst);
    }

    /// Picks a revision, usually near the compacted or the latest revision.
    fn pick_revision(&self, rng: &mut StdRng) -> i64 {
        let compacted = self.bounds.compacted.load(SeqCst);
        let written = self.bounds.written.load(SeqCst);
        let near = match rng.random_range(0..5) {
            0 | 1 => compacted,
            2 => written,
            _ => rng.random_range(compacted..=written.max(compacted)),
        };
        (near + rng.random_range(-3..=3)).max(1)
    }

    async fn compact(&self, number: usize, seed: u64) -> Tally {
        let mut client = self.client(number);
        let mut rng = StdRng::seed_from_u64(seed);
        let mut tally = Tally::new();
        while !self.bounds.is_over.load(SeqCst) {
            let revision = self.pick_revision(&mut rng).min(self.history.last() - UNTOUCHED);
            let request = CompactionRequest {
                revision,
                physical: rng.random_bool(0.2),
            };
            let compacted = self.bounds.compacted.load(SeqCst);
            let written = self.bounds.written.load(SeqCst);
            self.bounds.compaction_requested.fetch_max(revision, SeqCst);
            let answer = client.ask(Request::Compact(request)).await;
            let what = || format!("{}: compaction at {revision}: {answer:?}", self.name);
            let kind = kind(&answer);
            match kind {
                "done" => {
                    assert!(revision > compacted, "{}, after one at {compacted}", what());
                    assert!(revision <= self.bounds.write_requested.load(SeqCst), "{}", what());
                    self.bounds.compacted.fetch_max(revision, SeqCst);
                }
                "compacted" => assert!(
                    revision <= self.bounds.compaction_requested.load(SeqCst),
                    "{}",
                    what()
                ),
                "future" => assert!(revision > written, "{}, but {written} was written", what()),
                _ => panic!("{}", what()),
            }
            *tally.entry(kind).or_default() += 1;
        }
        tally
    }

    async fn read(&self, number: usize, seed: u64) -> Tally {
        let mut client = self.client(number);
        let mut rng = StdRng::seed_from_u64(seed);
        let mut tally = Tally::new();
        while !self.bounds.is_over.load(SeqCst) {
            let revision = self.pick_revision(&mut rng);
            let serializable = rng.random_bool(0.3);
            let request = RangeRequest {
                revision,
                serializable,
                ..everything()
            };
            let compacted = self.bounds.compacted.load(SeqCst);
            let written = self.bounds.written.load(SeqCst);
            let answer = client.ask(Request::Range(request)).await;
            let what = || format!("{}: range at {revision}: {answer:?}", self.name);
            let kind = kind(&answer);
            match kind {
                "done" => {
                    // For a serializable read, a lagging member may not have applied the compaction yet.
                    assert!(
                        serializable || revision >= compacted,
                        "{}, compacted at {compacted}",
                        what()
                    );
                    assert!(revision <= self.bounds.write_requested.load(SeqCst), "{}", what());
                    assert_eq!(pairs(&answer), self.history.at(revision), "{}", what());
                }
                "compacted" => assert!(
                    revision < self.bounds.compaction_requested.load(SeqCst),
                    "{}",
                    what()
                ),
                "future" => assert!(
                    serializable || revision > written,
                    "{}, but {written} was written",
                    what()
                ),
                _ => panic!("{}", what()),
            }
            *tally.entry(kind).or_default() += 1;
        }
        tally
    }

    /// Runs watches one after another, each until it has received a few revisions or is canceled.
    async fn watch(&self, number: usize, seed: u64) -> Tally {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut tally = Tally::new();
        let endpoint = self.endpoint(number);
        let first = watch_all(0);
        let mut stream = WatchStream::open_and_create(endpoint, first).await.unwrap();
        let idle = stream.next().await.unwrap().watch_id;
        stream.cancel(idle).await;
        while !self.bounds.is_over.load(SeqCst) {
            // A watch on a future revision fires once that revision is written, so never start beyond the
            // last write.
            let start = self.pick_revision(&mut rng).min(self.history.last() - UNTOUCHED);
            let some = rng.random_range(1..40);
            let id = stream.create(watch_all(start)).await.watch_id;
            let end = self.follow(&mut stream, id, start, some).await;
            *tally.entry(end).or_default() += 1;
        }
        tally
    }

    /// Checks a watch against the history: it must receive every revision from its start, in order.
    async fn follow(&self, stream: &mut WatchStream, id: i64, start: i64, some: i64) -> &'static str {
        let mut next = start;
        let until = (start + some).min(self.history.last());
        while next < until {
            let response = stream.next().await.unwrap();
            if response.watch_id != id {
                // A late response for an earlier watch.
                continue;
            }
            if response.canceled {
                let compacted = response.compact_revision;
                let what = format!("{}: a watch from {start}, at {next}: {response:?}", self.name);
                assert!(next < compacted, "{what}");
                assert!(
                    compacted <= self.bounds.compaction_requested.load(SeqCst),
                    "{what}"
                );
                return "compacted";
            }
            next = self.check_events(&response, start, next);
        }
        stream.cancel(id).await;
        "done"
    }

    /// Checks a response's events and returns the next expected revision.
    fn check_events(&self, response: &WatchResponse, start: i64, next: i64) -> i64 {
        // The first revision changed nothing.
        let mut next = if response.events.is_empty() {
            next
        } else {
            next.max(EMPTY + 1)
        };
        for event in &response.events {
            if self.omits_deletes
                && next == start
                && revision(event) == start + 1
                && self.history.is_delete(start)
            {
                next += 1;
            }
            let actual = short(event);
            assert_eq!(
                actual,
                self.history.event(next),
                "{}: a watch from {start}",
                self.name
            );
            next += 1;
        }
        next
    }

    /// Runs the writer, compactors, readers and watchers concurrently.
    async fn race(self: &Arc<Side>, seed: u64) {
        let mut tasks = Vec::new();
        for number in 0..3_usize {
            let seed = seed.wrapping_mul(100).wrapping_add(number as u64);
            let side = |_| self.clone();
            let compactor = side(0);
            let reader = side(1);
            let watcher = side(2);
            if number < 2 {
                let task = async move { ("compact", compactor.compact(number, seed).await) };
                tasks.push(tokio::spawn(task));
            }
            tasks.push(tokio::spawn(async move {
                ("range", reader.read(number, seed + 10).await)
            }));
            tasks.push(tokio::spawn(async move {
                ("watch", watcher.watch(number, seed + 20).await)
            }));
        }
        self.write().await;
        let mut all = BTreeMap::<(&str, &str), usize>::new();
        for task in tasks {
            let (what, tally) = task.await.unwrap();
            for (kind, count) in tally {
                *all.entry((what, kind)).or_default() += count;
            }
        }
        println!("{}: {all:?}", self.name);
        for met in [
            ("compact", "done"),
            ("compact", "compacted"),
            ("range", "done"),
            ("range", "compacted"),
            ("watch", "done"),
            ("watch", "compacted"),
        ] {
            assert!(
                all.contains_key(&met),
                "{}: no {met:?} in {all:?}, seed {seed}",
                self.name
            );
        }
    }

    /// Returns a member's responses after the race: reads at every revision, and watches from a few.
    async fn answers(&self, number: usize, compacted: i64) -> Vec<String> {
        let mut client = self.client(number);
        let mut responses = Vec::new();
        for revision in 1..=self.history.last() + 1 {
            let request = RangeRequest {
                revision,
                ..everything()
            };
            responses.push(format!(
                "{revision}: {:?}",
                client.ask(Request::Range(request)).await
            ));
        }
        for revision in [compacted, compacted - 1, self.history.last() + 1] {
            let request = CompactionRequest {
                revision,
                physical: false,
            };
            let answer = client.ask(Request::Compact(request)).await;
            responses.push(format!("compaction at {revision}: {answer:?}"));
        }
        for start in [1, compacted - 1, compacted, compacted + 1, self.history.last()] {
            responses.push(format!(
                "watch from {start}: {:?}",
                self.watch_from(number, start).await
            ));
        }
        responses
    }

    /// Returns all events of a watch, and the compacted revision if the watch was canceled.
    async fn watch_from(&self, number: usize, start: i64) -> (Vec<String>, i64) {
        let first = watch_all(start);
        let mut stream = WatchStream::open_and_create(self.endpoint(number), first)
            .await
            .unwrap();
        let mut events: Vec<Event> = Vec::new();
        loop {
            let response = stream.next().await.unwrap();
            events.extend(response.events);
            let has_all = events
                .last()
                .is_some_and(|event| revision(event) == self.history.last());
            if response.canceled || has_all {
                return (events.iter().map(short).collect(), response.compact_revision);
            }
        }
    }
}

fn kind(answer: &Result<Response, Refusal>) -> &'static str {
    match answer {
        Ok(_) => "done",
        Err(refusal) if refusal.code != Code::OutOfRange => "failed",
        Err(refusal) if refusal.text.ends_with("required revision has been compacted") => "compacted",
        Err(refusal) if refusal.text.ends_with("required revision is a future revision") => "future",
        Err(_) => "failed",
    }
}

fn text(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).unwrap()
}

fn pairs(answer: &Result<Response, Refusal>) -> BTreeMap<&str, &str> {
    let Ok(Response::Range(range)) = answer else {
        panic!("expected a range response: {answer:?}");
    };
    let pairs = range.kvs.iter().map(|kv| (text(&kv.key), text(&kv.value)));
    pairs.collect()
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn requests_racing_with_compaction_get_valid_responses() {
    check_races(&[]).await;
}

#[test(multi_thread)]
#[ignore = "needs etcd"]
async fn responses_after_racing_compactions_match_etcd() {
    check_races(&Etcd::one_of_each_version().await).await;
}

/// Runs the race on three members and then on each of `etcds`, and compares the final responses.
async fn check_races(etcds: &[Etcd]) {
    let seed = from_env("PONTOON_SEED", 1);
    let history = Arc::new(History::random(seed, stressed(WRITES)));
    // Compact at a put, because etcd drops deletes at the compacted revision once it has cleaned up.
    let compacted = (history.last() - UNTOUCHED + 1..history.last())
        .find(|revision| !history.is_delete(*revision))
        .unwrap();
    let cluster = Cluster::start(3).await;
    let ours = Side::new("three members", cluster.client_urls(), &history, false);
    ours.race(seed).await;
    let compact = CompactionRequest {
        revision: compacted,
        physical: true,
    };
    ours.client(0).call(Request::Compact(compact)).await.unwrap();
    let first = ours.answers(0, compacted).await;
    for member in 1..3 {
        assert_eq!(
            ours.answers(member, compacted).await,
            first,
            "member {member}, seed {seed}"
        );
    }
    for etcd in etcds {
        let name = format!("etcd {}", etcd.version);
        let theirs = Side::new(&name, vec![etcd.endpoint.clone()], &history, true);
        theirs.race(seed).await;
        theirs.client(0).call(Request::Compact(compact)).await.unwrap();
        let responses = theirs.answers(0, compacted).await;
        for (ours, theirs) in first.iter().zip(&responses) {
            assert_eq!(ours, theirs, "Pontoon (left) and {name}, seed {seed}");
        }
    }
}
