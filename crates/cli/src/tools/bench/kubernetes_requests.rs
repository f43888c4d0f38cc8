//! The requests of the [Kubernetes workload](super::kubernetes).

use std::sync::atomic::Ordering;
use std::time::Instant;

use pontoon_proto::pb::etcdserverpb::{
    CompactionRequest, CompactionResponse, PutRequest, RangeRequest, RangeResponse,
};
use tonic::Status;

use super::client::Client;
use super::fan_out::FanOut;
use super::grpc_client::connection::Method;
use super::kubernetes::Kubernetes;
use super::schedule::Interval;
use super::stats::Outcome;

/// The number of objects in a list, such as the pods of a large namespace.
const LIST_KEYS: u64 = 2000;

/// The page size of client-go and kubectl.
const PAGE_SIZE: i64 = 500;

/// The percentage of writes that are Events.
const EVENT_PERCENT: u64 = 10;

/// The average number of Events that share a lease.
const EVENTS_PER_LEASE: u64 = 100;

impl Kubernetes {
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
            self.lists
                .lock()
                .record(interval, started, Instant::now(), outcome);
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
