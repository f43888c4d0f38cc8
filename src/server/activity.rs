//! Records this member's [activity](crate::metrics::activity), and combines that of all members.

use std::collections::BTreeMap;
use std::time::Duration;

use pontoon_proto::pb::pontoon::client::ClientsResponse;
use pontoon_proto::pb::pontoon::peer::{ActivityReply, ChartSample};
use serde::Serialize;
use tokio::time::Instant;

use super::Server;
use super::resources::fd_limit;
use crate::metrics::activity::INTERVAL;
use crate::metrics::trends::Size;
use crate::metrics::{ClientTable, Heaviest, Metrics};
use crate::tasks::erased;

const INTERVAL_MS: u64 = INTERVAL.as_millis() as u64;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
const SHOWN_CLIENTS: usize = 32;
/// The first bound of [`ChartSample::durations`].
const FIRST_BOUND_MS: f64 = 0.1;

/// Runs until it is aborted.
pub async fn record(server: Server) {
    let metrics = server.metrics();
    let mut before = Totals::of(metrics);
    loop {
        // Members with the same clock take their samples together.
        let now = server.journal().now();
        tokio::time::sleep(Duration::from_millis(nearest_slot(now) + INTERVAL_MS - now)).await;
        let totals = Totals::of(metrics);
        let durations = totals.durations.iter().zip(&before.durations);
        let size = Size {
            bytes: server.reader().size(),
            revision: server.reader().revision(),
        };
        let open_files = fd_limit::open_files();
        {
            let mut trends = metrics.trends.lock();
            trends.record(size, metrics.wal_syncs.cumulative());
            trends.open_files = open_files;
        }
        let sample = ChartSample {
            age_ms: 0,
            store_bytes: size.bytes,
            rate: (totals.requests - before.requests) as f64 / (totals.at - before.at).as_secs_f64(),
            durations: durations.map(|(now, before)| now - before).collect(),
            memory_bytes: server.status_reporter().resources().memory.unwrap_or(0),
            keys: server.reader().key_count() as u64,
        };
        metrics
            .activity
            .record(server.admission().take_activity(), sample);
        before = totals;
    }
}

struct Totals {
    at: Instant,
    requests: u64,
    durations: Vec<u64>,
}

impl Totals {
    fn of(metrics: &Metrics) -> Totals {
        let mut durations = Vec::new();
        for calls in metrics.all_calls() {
            for histogram in calls.durations.iter().flatten() {
                let counts = histogram.cumulative().into_iter().map(|(_, count)| count);
                add_counts(&mut durations, counts);
            }
        }
        Totals {
            at: Instant::now(),
            requests: metrics.handled_calls(),
            durations,
        }
    }
}

/// The heaviest clients of the cluster.
pub async fn clients(server: &Server) -> ClientsResponse {
    let mut replies = request_all(server, 0).await;
    let mut table = ClientTable::default();
    let mut missing_members = Vec::new();
    for member in server.reader().members() {
        match replies.remove(&member.id) {
            Some(ActivityReply {
                clients, hot_keys, ..
            }) => table.add_all(Heaviest { clients, hot_keys }),
            None if member.name.is_empty() => {}
            None => missing_members.push(member.name),
        }
    }
    let Heaviest { clients, hot_keys } = table.summarize(SHOWN_CLIENTS);
    ClientsResponse {
        header: None,
        clients,
        hot_keys,
        missing_members,
    }
}

/// One interval of the whole cluster. Field names are the JSON keys of `/ui/charts`.
#[derive(Debug, PartialEq, Serialize)]
pub struct ChartPoint {
    at: u64,
    rate: f64,
    /// In milliseconds.
    p50: Option<f64>,
    p99: Option<f64>,
    /// Of the member that uses the most.
    memory: Option<u64>,
    keys: u64,
    /// The size of the largest store.
    bytes: Option<u64>,
}

/// The points after a time, oldest first. Times are milliseconds since the Unix epoch, by this member's clock.
pub async fn chart(server: &Server, after: u64) -> Vec<ChartPoint> {
    let now = server.journal().now();
    let replies = request_all(server, now.saturating_sub(after) + INTERVAL_MS).await;
    let mut points = combine(replies.into_values().flat_map(|reply| reply.samples), now);
    points.retain(|point| point.at > after);
    points
}

/// The replies by member ID.
async fn request_all(server: &Server, max_age_ms: u64) -> BTreeMap<u64, ActivityReply> {
    let replica = server.replica();
    let peers = replica.peers();
    let nodes = replica.membership_status().nodes;
    let requests = nodes.into_iter().map(|(id, node)| async move {
        if id == server.member_id() {
            return Some((id, server.metrics().activity.report(max_age_ms)));
        }
        let reply = peers.request_activity(id, &node, max_age_ms, RESPONSE_TIMEOUT);
        Some((id, reply.await.ok()?))
    });
    erased::join_all(requests).await.into_iter().flatten().collect()
}

fn combine(samples: impl Iterator<Item = ChartSample>, now: u64) -> Vec<ChartPoint> {
    let mut slots = BTreeMap::<u64, ChartSample>::new();
    for sample in samples {
        let sum = slots
            .entry(nearest_slot(now.saturating_sub(sample.age_ms)))
            .or_default();
        sum.rate += sample.rate;
        sum.memory_bytes = sum.memory_bytes.max(sample.memory_bytes);
        sum.keys = sum.keys.max(sample.keys);
        sum.store_bytes = sum.store_bytes.max(sample.store_bytes);
        add_counts(&mut sum.durations, sample.durations.into_iter());
    }
    let point = |(at, sum): (u64, ChartSample)| ChartPoint {
        at,
        rate: sum.rate,
        p50: quantile(&sum.durations, 0.5),
        p99: quantile(&sum.durations, 0.99),
        memory: Some(sum.memory_bytes).filter(|bytes| *bytes > 0),
        keys: sum.keys,
        bytes: Some(sum.store_bytes).filter(|bytes| *bytes > 0),
    };
    slots.into_iter().map(point).collect()
}

fn nearest_slot(time_ms: u64) -> u64 {
    (time_ms + INTERVAL_MS / 2) / INTERVAL_MS * INTERVAL_MS
}

fn add_counts(sums: &mut Vec<u64>, counts: impl ExactSizeIterator<Item = u64>) {
    sums.resize(sums.len().max(counts.len()), 0);
    sums.iter_mut().zip(counts).for_each(|(sum, count)| *sum += count);
}

/// Interpolates within a bucket, as Prometheus does. Returns `None` if there were no requests.
fn quantile(cumulative: &[u64], share: f64) -> Option<f64> {
    let rank = share * *cumulative.last().filter(|total| **total > 0)? as f64;
    let at = cumulative.iter().position(|count| *count as f64 >= rank)?;
    let high = FIRST_BOUND_MS * 2_f64.powi(at as i32);
    let (low, below) = if at == 0 {
        (0.0, 0)
    } else {
        (high / 2.0, cumulative[at - 1])
    };
    Some(low + (high - low) * (rank - below as f64) / (cumulative[at] - below) as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_of_one_interval_become_one_point() {
        let sample = |age_ms, durations: [u64; 3], memory_bytes| ChartSample {
            age_ms,
            rate: 10.0,
            durations: durations.into(),
            memory_bytes,
            keys: 7,
            store_bytes: 9,
        };
        let samples = [
            sample(6000, [0; 3], 0),
            sample(990, [0, 50, 50], 3),
            sample(1200, [0, 0, 50], 4),
        ];
        let [idle, busy] = combine(samples.into_iter(), 101_000).try_into().unwrap();
        assert_eq!((idle.at, idle.p50, idle.memory), (95_000, None, None));
        assert_eq!(
            (busy.at, busy.rate, busy.memory, busy.keys),
            (100_000, 20.0, Some(4), 7)
        );
        assert_eq!(
            format!("{:.3?}", [busy.p50, busy.p99]),
            "[Some(0.200), Some(0.396)]"
        );
    }
}
