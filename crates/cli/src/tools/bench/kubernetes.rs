//! A workload that imitates Kubernetes API servers.
//!
//! ```text
//!   /bench/0000…17          an object of 2 to 8 KiB: updated by compare-and-swap, and listed in pages
//!   /bench/events/0000…17   an Event: a small value with a lease
//! ```
//!
//! Each watcher stands for one API server's watch cache: it watches the whole prefix with `prev_kv`.
//! [`FanOut`] counts the watch events and limits how far the writers run ahead, so the throughput includes
//! the delivery of events. Kubernetes compacts every five minutes, to the revision that it read five minutes
//! earlier. This workload does the same at a shorter interval, so that a short run includes compactions.

use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use pontoon_proto::pb::etcdserverpb::{
    CompactionRequest, CompactionResponse, PutRequest, RangeRequest, RangeResponse,
};
use tonic::Status;

use super::client::Client;
use super::fan_out::FanOut;
use super::grpc_client::connection::Method;
use super::keys::ValuePool;
use super::plan::Plan;
use super::schedule::Interval;
use super::stats::{LoadStats, Outcome};
use super::workers::lock;

pub const OBJECT_SIZES: RangeInclusive<usize> = (2 << 10)..=(8 << 10);
/// The default of kube-apiserver's `--event-ttl`.
pub const EVENT_TTL_S: i64 = 3600;
/// The writers wait while this many writes are not delivered to all watchers.
pub const MAX_PENDING_WRITES: u32 = 1024;
/// The number of objects in a list, such as the pods of a large namespace.
const LIST_KEYS: u64 = 2000;
/// The page size of client-go and kubectl.
const PAGE_SIZE: i64 = 500;
/// The percentage of writes that are Events.
const EVENT_PERCENT: u64 = 10;
/// The average number of Events that share a lease.
const EVENTS_PER_LEASE: u64 = 100;

#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Settings {
    pub watchers: u64,
    /// Lists per 1,000 operations.
    pub lists: u64,
    /// Zero disables compaction.
    pub compact_every: Duration,
}

/// The state that all clients share.
pub struct Kubernetes {
    settings: Settings,
    event_values: ValuePool,
    /// The start of the current compaction interval; `None` before the first operation.
    interval_start: Mutex<Option<Instant>>,
    /// The store's revision at `interval_start`; 0 in the first interval.
    interval_revision: AtomicI64,
    compactions: AtomicU64,
    lists: Mutex<LoadStats>,
    pub watch_events: Arc<Mutex<LoadStats>>,
}

/// The results that only this workload has.
pub struct Results {
    pub lists: LoadStats,
    pub watch_events: LoadStats,
    /// Includes the warm-up.
    pub compactions: u64,
}

impl Kubernetes {
    pub fn new(settings: Settings, plan: &Plan) -> Kubernetes {
        Kubernetes {
            settings,
            event_values: ValuePool::new(plan.value_size..=plan.value_size, plan.seed),
            interval_start: Mutex::default(),
            interval_revision: AtomicI64::new(0),
            compactions: AtomicU64::new(0),
            lists: Mutex::default(),
            watch_events: Arc::default(),
        }
    }

    pub async fn run_operation(
        &self,
        client: &mut Client,
        fan_out: &FanOut,
        started: Instant,
        interval: &Interval,
    ) -> Result<Outcome, Status> {
        if self.claim_compaction(started) {
            fan_out.release_capacity();
            return self.compact(client).await;
        }
        if client.generator.below(1000) < self.settings.lists {
            fan_out.release_capacity();
            let outcome = list(client).await?;
            lock(&self.lists).record(interval, started, Instant::now(), outcome);
            return Ok(outcome);
        }
        let outcome = if client.generator.chance(EVENT_PERCENT) {
            self.put_event(client, fan_out, started).await
        } else {
            let value = client.generator.value(&client.shared.values);
            let value = fan_out.with_timestamp(started, &value);
            client.compare_and_swap(value).await
        };
        fan_out.record_write(matches!(outcome, Ok(Outcome::Done)));
        outcome
    }

    pub fn take_results(&self) -> Results {
        Results {
            lists: lock(&self.lists).take(),
            watch_events: lock(&self.watch_events).take(),
            compactions: self.compactions.load(Ordering::Relaxed),
        }
    }

    /// Returns true for the first operation after the end of each compaction interval.
    fn claim_compaction(&self, now: Instant) -> bool {
        let every = self.settings.compact_every;
        let mut start = lock(&self.interval_start);
        let start = start.get_or_insert(now);
        let is_due = !every.is_zero() && now.saturating_duration_since(*start) >= every;
        if is_due {
            *start = now;
        }
        is_due
    }

    /// Keeps one interval of history, which lists in progress and slow watchers need.
    async fn compact(&self, client: &mut Client) -> Result<Outcome, Status> {
        let request = RangeRequest {
            key: client.shared.plan.space.key(0),
            count_only: true,
            ..RangeRequest::default()
        };
        let response: RangeResponse = client.call(Method::Range, &request).await?;
        let current = response.header.map_or(0, |header| header.revision);
        let revision = self.interval_revision.fetch_max(current, Ordering::Relaxed);
        // Without writes in between, the next interval would compact the same revision again, and fail.
        if revision > 0 && revision < current {
            let request = CompactionRequest {
                revision,
                physical: false,
            };
            let _: CompactionResponse = client.call(Method::Compact, &request).await?;
            self.compactions.fetch_add(1, Ordering::Relaxed);
        }
        Ok(Outcome::Done)
    }

    async fn put_event(
        &self,
        client: &mut Client,
        fan_out: &FanOut,
        started: Instant,
    ) -> Result<Outcome, Status> {
        let lease = match client.event_lease.take() {
            Some(lease) if client.generator.below(EVENTS_PER_LEASE) > 0 => lease,
            _ => client.grant().await?,
        };
        let number = client.generator.next_key_number();
        let request = PutRequest {
            key: client.shared.plan.space.key_in("events/", number),
            value: fan_out.with_timestamp(started, &client.generator.value(&self.event_values)),
            lease,
            ..PutRequest::default()
        };
        let outcome = client.send_put(request).await?;
        // After an error the next Event gets a new lease.
        client.event_lease = Some(lease);
        Ok(outcome)
    }
}

/// Reads consecutive objects in pages, all at the revision of the first page.
async fn list(client: &mut Client) -> Result<Outcome, Status> {
    let space = &client.shared.plan.space;
    let expected = LIST_KEYS.min(space.size);
    let (key, range_end) = space.range(client.generator.below(space.size - expected + 1), expected);
    let mut request = RangeRequest {
        key,
        range_end,
        limit: PAGE_SIZE,
        ..RangeRequest::default()
    };
    let mut found = 0;
    loop {
        let page: RangeResponse = client.call(Method::Range, &request).await?;
        found += page.kvs.len() as u64;
        if request.revision == 0 {
            request.revision = page.header.map_or(0, |header| header.revision);
        }
        match page.kvs.last() {
            Some(last) if page.more => request.key = [&last.key, &b"\0"[..]].concat().into(),
            _ if found == expected => return Ok(Outcome::Done),
            _ => return Ok(Outcome::Missed),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::plan::{Workload, plan};
    use super::*;

    /// The seconds at which a compaction starts, given one operation per second.
    fn compaction_times(line: &str) -> Vec<u64> {
        let plan = plan(line).unwrap();
        let Workload::Kubernetes(settings) = plan.workload else {
            panic!("not the Kubernetes workload: {line}");
        };
        let kubernetes = Kubernetes::new(settings, &plan);
        let start = Instant::now();
        (0..10)
            .filter(|second| kubernetes.claim_compaction(start + Duration::from_secs(*second)))
            .collect()
    }

    #[test]
    fn one_operation_per_interval_compacts() {
        assert_eq!(compaction_times("kubernetes --compact-every 4s"), [4, 8]);
    }

    #[test]
    fn zero_interval_disables_compaction() {
        assert!(compaction_times("kubernetes --compact-every 0s").is_empty());
    }
}
