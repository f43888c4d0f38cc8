//! A watcher that survives broken streams by resuming on the next member, after the last revision that it
//! received. It checks the watch guarantees on each response, and checks all events against the store's
//! history at the end.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use pontoon::pb::etcdserverpb::{WatchCreateRequest, WatchResponse};
use pontoon::pb::mvccpb::event::EventType;
use pontoon::pb::mvccpb::{Event, KeyValue};
use tokio::task::JoinHandle;
use tonic::Status;

use super::history::Past;
use super::process::wait_for;
use super::watcher::{WatchStream, revision, short};

/// How long a stream may be idle before the observer sends a progress request.
const IDLE: Duration = Duration::from_millis(300);
/// The number of idle periods after which the observer abandons a stream, since its member may be paused.
const MAX_IDLE_PERIODS: u32 = 5;
/// Pause before a new stream.
const PAUSE: Duration = Duration::from_millis(50);

/// The events and counts that one observer has received.
#[derive(Default)]
pub struct Received {
    /// Events by revision, in order within each revision.
    pub events: BTreeMap<i64, Vec<Event>>,
    /// All events up to this revision have been received.
    pub up_to: i64,
    /// The number of streams opened.
    pub streams: usize,
    /// The number of progress notifications received.
    pub progress: usize,
}

impl Received {
    /// Records a response, whose events must be ordered, unique and complete.
    fn take(&mut self, response: WatchResponse) {
        let header = response.header.as_ref().map_or(0, |header| header.revision);
        let before = self.up_to;
        for event in response.events {
            let at = revision(&event);
            assert!(
                at > before,
                "{} came after everything up to {before}",
                short(&event)
            );
            assert!(at >= self.up_to, "{} came after {}", short(&event), self.up_to);
            assert!(
                at <= header,
                "{} in a response at revision {header}",
                short(&event)
            );
            self.up_to = at;
            self.events.entry(at).or_default().push(event);
        }
        if response.watch_id == -1 {
            assert!(header >= before, "progress went back from {before} to {header}");
            self.up_to = header;
            self.progress += 1;
        }
    }

    /// Asserts that each revision's events turn the previous state of the store into the next, and that there
    /// are no other events.
    pub fn check(&self, past: &Past, wanted: impl Fn(&KeyValue) -> bool) {
        let state = |revision: i64| -> BTreeMap<Bytes, KeyValue> {
            let kvs = past.at(revision).iter().filter(|kv| wanted(kv));
            kvs.map(|kv| (kv.key.clone(), kv.clone())).collect()
        };
        let mut now = state(1);
        for at in 2..=past.last() {
            let before = std::mem::take(&mut now);
            let mut received = before.clone();
            for event in self.events.get(&at).into_iter().flatten() {
                let kv = event.kv.clone().unwrap();
                let is_creation = kv.create_revision == kv.mod_revision;
                let previous = before.get(&kv.key).filter(|_| !is_creation);
                assert_eq!(event.prev_kv.as_ref(), previous, "{}", short(event));
                match event.r#type() {
                    EventType::Put => received.insert(kv.key.clone(), kv),
                    EventType::Delete => received.remove(&kv.key),
                };
            }
            now = state(at);
            assert_eq!(
                received, now,
                "the events of revision {at} do not produce its state"
            );
        }
        let last = self.events.keys().next_back().copied().unwrap_or(0);
        assert!(
            last <= past.last(),
            "there are events of revision {last}, which does not exist"
        );
    }
}

/// A running observer.
pub struct Observer {
    stop: Arc<AtomicBool>,
    up_to: Arc<std::sync::Mutex<i64>>,
    task: JoinHandle<Received>,
}

impl Observer {
    /// Watches a range from the beginning, at these endpoints in turn.
    pub fn start(endpoints: Vec<String>, request: WatchCreateRequest) -> Observer {
        let stop = Arc::new(AtomicBool::new(false));
        let up_to = Arc::new(std::sync::Mutex::new(0));
        let task = tokio::spawn(observe(endpoints, request, stop.clone(), up_to.clone()));
        Observer { stop, up_to, task }
    }

    /// Returns the revision up to which all events have been received.
    pub fn up_to(&self) -> i64 {
        *self.up_to.lock().unwrap()
    }

    /// Waits until all events up to `last` have been received, then stops the observer.
    pub async fn finish(self, timeout: Duration, last: i64) -> Received {
        let what = format!("a watcher to receive everything up to {last}");
        wait_for(timeout, &what, || async {
            let is_over = self.task.is_finished();
            (is_over || self.up_to() >= last).then_some(())
        })
        .await;
        self.stop.store(true, Ordering::Relaxed);
        self.task.await.expect("a watch guarantee was violated")
    }
}

async fn observe(
    endpoints: Vec<String>,
    request: WatchCreateRequest,
    stop: Arc<AtomicBool>,
    up_to: Arc<std::sync::Mutex<i64>>,
) -> Received {
    let mut received = Received::default();
    for endpoint in endpoints.iter().cycle() {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let request = WatchCreateRequest {
            start_revision: received.up_to + 1,
            prev_kv: true,
            ..request.clone()
        };
        // However this stream ends, the next one resumes after it.
        let _ = one_stream(endpoint, request, &mut received, &stop, &up_to).await;
        tokio::time::sleep(PAUSE).await;
    }
    received
}

async fn one_stream(
    endpoint: &str,
    request: WatchCreateRequest,
    received: &mut Received,
    stop: &AtomicBool,
    up_to: &std::sync::Mutex<i64>,
) -> Result<(), Status> {
    let opening = tokio::time::timeout(IDLE * MAX_IDLE_PERIODS, WatchStream::open(endpoint));
    let mut stream = opening.await.map_err(|_| Status::unavailable("no response"))??;
    received.streams += 1;
    stream.try_create(request).await?;
    let mut idle_periods = 0;
    while !stop.load(Ordering::Relaxed) && idle_periods < MAX_IDLE_PERIODS {
        match tokio::time::timeout(IDLE, stream.next()).await {
            Ok(response) => {
                let response = response?;
                assert!(!response.canceled, "{response:?}");
                idle_periods = 0;
                received.take(response);
                *up_to.lock().unwrap() = received.up_to;
            }
            Err(_) => {
                idle_periods += 1;
                stream.try_ask_progress().await?;
            }
        }
    }
    Ok(())
}
