//! The delivery of events from one writer to many watchers.
//!
//! All watchers watch the key that is written. Its value begins with the time of the write, so each watcher
//! can compute the event's latency. An operation of this workload is the delivery of one event to one
//! watcher. The writer may be only a few writes ahead of the watchers; otherwise the benchmark would measure
//! the length of queues.
//!
//! The workload `kubernetes` uses the same accounting for its prefix watches.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use pontoon_proto::pb::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::pb::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use prost::Message;
use tokio::sync::Semaphore;
use tonic::{Code, Status};

use super::grpc_client::connection::Method;
use super::grpc_client::wire::for_each_field;
use super::grpc_client::{BidiStream, GrpcClient};
use super::schedule::Interval;
use super::stats::{LoadStats, Outcome};

/// The writer of `watch` waits while this many writes are not delivered to all watchers.
pub const MAX_PENDING_WRITES: u32 = 16;
const TIMESTAMP_BYTES: usize = 8;

pub struct FanOut {
    /// The reference point for the timestamps in values.
    base: Instant,
    watchers: u64,
    max_pending_writes: u32,
    capacity: Semaphore,
    written: AtomicU64,
    delivered: AtomicU64,
    pub writes: Arc<Mutex<LoadStats>>,
}

impl FanOut {
    pub fn new(watchers: u64, max_pending_writes: u32) -> FanOut {
        FanOut {
            base: Instant::now(),
            watchers,
            max_pending_writes,
            capacity: Semaphore::new(max_pending_writes as usize),
            written: AtomicU64::new(0),
            delivered: AtomicU64::new(0),
            writes: Arc::default(),
        }
    }

    /// Waits until the writer may send the next write.
    pub async fn wait_for_capacity(&self) {
        // The semaphore is closed when a watcher is lost, so that the writer does not wait for that watcher.
        if let Ok(capacity) = self.capacity.acquire().await {
            capacity.forget();
        }
    }

    pub fn release_capacity(&self) {
        self.capacity.add_permits(1);
    }

    pub fn record_write(&self, is_done: bool) {
        if is_done {
            self.written.fetch_add(1, Ordering::Relaxed);
        } else {
            // A failed write may produce no events.
            self.release_capacity();
        }
    }

    /// Puts the time of the write at the start of the value.
    pub fn with_timestamp(&self, at: Instant, value: &[u8]) -> Bytes {
        let nanoseconds = at.saturating_duration_since(self.base).as_nanos() as u64;
        let padding = value.get(TIMESTAMP_BYTES..).unwrap_or_default();
        [&nanoseconds.to_be_bytes()[..], padding].concat().into()
    }

    fn timestamp(&self, value: &[u8]) -> Option<Instant> {
        let timestamp = value.first_chunk::<TIMESTAMP_BYTES>()?;
        self.base
            .checked_add(Duration::from_nanos(u64::from_be_bytes(*timestamp)))
    }

    /// Waits up to `limit` for all events to be delivered. Returns the number of missing events.
    pub async fn wait_delivered(&self, limit: Duration) -> u64 {
        let _ = tokio::time::timeout(limit, self.capacity.acquire_many(self.max_pending_writes)).await;
        let expected = self.written.load(Ordering::Relaxed) * self.watchers;
        expected.saturating_sub(self.delivered.load(Ordering::Relaxed))
    }

    /// Handles the events of a stream until it ends.
    pub async fn receive(
        self: Arc<FanOut>,
        mut stream: BidiStream,
        interval: Interval,
        stats: Arc<Mutex<LoadStats>>,
    ) {
        loop {
            let message = stream.message().await;
            let now = Instant::now();
            let delivered = match message {
                Ok(Some(message)) => self.record_events(&message, now, &interval, &stats),
                Ok(None) => Err(Status::unavailable("the stream has ended")),
                Err(status) => Err(status),
            };
            if let Err(status) = delivered {
                return self.record_loss(&stats, &interval, now, status.code());
            }
        }
    }

    fn record_loss(&self, stats: &Mutex<LoadStats>, interval: &Interval, at: Instant, code: Code) {
        self.capacity.close();
        stats.lock().record(interval, at, at, Outcome::Failed(code));
    }

    fn record_events(
        &self,
        message: &[u8],
        now: Instant,
        interval: &Interval,
        stats: &Mutex<LoadStats>,
    ) -> Result<(), Status> {
        let mut has_values = false;
        for_each_value(message, |value| {
            has_values = true;
            // A lagging member may still deliver preloaded values, whose random bytes are a future time.
            let Some(written) = self.timestamp(value).filter(|written| *written <= now) else {
                return;
            };
            stats.lock().record(interval, written, now, Outcome::Done);
            let delivered = self.delivered.fetch_add(1, Ordering::Relaxed) + 1;
            if delivered.is_multiple_of(self.watchers) {
                self.release_capacity();
            }
        })?;
        // A compaction cancels a watcher that lags behind it.
        if !has_values && WatchResponse::decode(message).is_ok_and(|response| response.canceled) {
            return Err(Status::aborted("the server canceled a watcher"));
        }
        Ok(())
    }
}

/// The values in a WatchResponse: field 5 (value) of field 2 (kv) of its fields 11 (events).
fn for_each_value(message: &[u8], mut take: impl FnMut(&[u8])) -> Result<(), Status> {
    let mut value = |value| {
        take(value);
        Ok(())
    };
    for_each_field(message, 11, |event| {
        for_each_field(event, 2, |kv| for_each_field(kv, 5, &mut value))
    })
}

/// Opens a stream with this many watchers, and waits until all are created.
pub async fn open(
    watch: WatchCreateRequest,
    mut client: GrpcClient,
    watchers: u64,
) -> Result<BidiStream, Status> {
    let create = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(watch)),
    };
    let mut stream = client.open_stream(Method::Watch, &create).await?;
    for _ in 1..watchers {
        stream.send(&create)?;
    }
    let mut created = 0;
    while created < watchers {
        match stream.next::<WatchResponse>().await? {
            Some(message) if message.canceled => return Err(Status::aborted(message.cancel_reason)),
            Some(message) => created += u64::from(message.created),
            None => return Err(Status::unavailable("the stream has ended")),
        }
    }
    Ok(stream)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_contains_the_time_of_its_write() {
        let fan_out = FanOut::new(1, MAX_PENDING_WRITES);
        let at = fan_out.base + Duration::from_micros(1_234_567);
        let value = fan_out.with_timestamp(at, &[7; 20]);
        assert_eq!((value.len(), &value[TIMESTAMP_BYTES..]), (20, &[7; 12][..]));
        assert_eq!(fan_out.timestamp(&value), Some(at));
        assert_eq!(fan_out.timestamp(&fan_out.with_timestamp(at, &[])), Some(at));
        assert_eq!(fan_out.timestamp(b"short"), None);
    }

    #[test]
    async fn writer_waits_for_the_watchers() {
        let fan_out = FanOut::new(2, MAX_PENDING_WRITES);
        for _ in 0..MAX_PENDING_WRITES {
            fan_out.wait_for_capacity().await;
        }
        assert_eq!(fan_out.capacity.available_permits(), 0);
        let from = fan_out.base;
        let interval = Interval { from, until: None };
        let stats = Mutex::default();
        let event = pontoon_proto::pb::mvccpb::Event {
            kv: Some(pontoon_proto::pb::mvccpb::KeyValue {
                value: fan_out.with_timestamp(from, b""),
                ..Default::default()
            }),
            ..Default::default()
        };
        let message = WatchResponse {
            events: vec![event],
            ..WatchResponse::default()
        };
        let message = message.encode_to_vec();
        let record = || fan_out.record_events(&message, from, &interval, &stats);
        record().unwrap();
        assert_eq!(fan_out.capacity.available_permits(), 0);
        record().unwrap();
        assert_eq!(fan_out.capacity.available_permits(), 1);
        assert_eq!(stats.lock().completed, 2);
    }

    #[test]
    async fn canceled_watcher_fails_and_its_events_are_missing() {
        let fan_out = FanOut::new(3, MAX_PENDING_WRITES);
        fan_out.record_write(true);
        let from = fan_out.base;
        let interval = Interval { from, until: None };
        let canceled = WatchResponse {
            canceled: true,
            ..WatchResponse::default()
        };
        let recorded = fan_out.record_events(&canceled.encode_to_vec(), from, &interval, &Mutex::default());
        assert_eq!(recorded.unwrap_err().code(), Code::Aborted);
        assert_eq!(fan_out.wait_delivered(Duration::ZERO).await, 3);
    }
}
