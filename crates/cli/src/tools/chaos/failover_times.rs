//! Detection and election times of a failover, from the journals of the surviving members.
//!
//! Their clocks may differ from ours. Each member's offset is estimated from the time in the fastest of
//! several responses. A result may be late by that response's latency, and the journal's resolution is a
//! millisecond.

use std::time::{SystemTime, UNIX_EPOCH};

use pontoon_client::{Client, Options};
use serde_json::Value;

use super::members::Member;

/// Under load, a single response can be delayed for longer than a whole failover takes.
const CLOCK_SAMPLES: usize = 8;

/// Milliseconds since the fault.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct FailoverTimes {
    /// When the first member detected the loss of the leader or started an election.
    pub detect_ms: Option<f64>,
    /// When the first member recorded the new leader.
    pub elect_ms: Option<f64>,
}

impl FailoverTimes {
    /// Members without a journal, such as etcd's, are ignored.
    pub async fn from_journals(survivors: &[&Member], fault: SystemTime, options: &Options) -> FailoverTimes {
        let requests = survivors
            .iter()
            .map(|member| read_journal(member, milliseconds(fault), options));
        let times = futures::future::join_all(requests).await;
        times
            .into_iter()
            .flatten()
            .fold(FailoverTimes::default(), FailoverTimes::earliest)
    }

    fn earliest(self, other: FailoverTimes) -> FailoverTimes {
        let earlier = |one: Option<f64>, other: Option<f64>| match (one, other) {
            (Some(one), Some(other)) => Some(one.min(other)),
            (one, other) => one.or(other),
        };
        FailoverTimes {
            detect_ms: earlier(self.detect_ms, other.detect_ms),
            elect_ms: earlier(self.elect_ms, other.elect_ms),
        }
    }

    /// From the records of one member, whose clock is ahead by `ahead_ms`.
    fn from_records(records: &[Value], fault_ms: f64, ahead_ms: f64) -> FailoverTimes {
        let first = |kinds: &[&str]| {
            let is_wanted = |record: &&Value| kinds.iter().any(|kind| record["kind"] == *kind);
            let since = |record: &Value| Some(record["at"].as_f64()? - ahead_ms - fault_ms);
            // Journals have a resolution of a millisecond.
            let since_fault = records.iter().filter(is_wanted).filter_map(since);
            let first = since_fault.filter(|since| *since >= -1.0).reduce(f64::min);
            first.map(|since| since.max(0.0).round())
        };
        FailoverTimes {
            detect_ms: first(&["leader-lost", "campaign"]),
            elect_ms: first(&["leader-elected"]),
        }
    }
}

async fn read_journal(member: &Member, fault_ms: f64, options: &Options) -> Option<FailoverTimes> {
    let client = Client::with(std::slice::from_ref(&member.url), options.clone()).ok()?;
    let mut ahead_ms = f64::NEG_INFINITY;
    for _ in 0..CLOCK_SAMPLES {
        let state = get_json(&client, "/ui/state").await?;
        // Latency only ever lowers the estimate.
        ahead_ms = ahead_ms.max(state["now"].as_f64()? - milliseconds(SystemTime::now()));
    }
    let journal = get_json(&client, "/ui/journal").await?;
    let own = journal[format!("{:x}", member.id)].as_array()?;
    Some(FailoverTimes::from_records(own, fault_ms, ahead_ms))
}

async fn get_json(client: &Client, path: &str) -> Option<Value> {
    let page = client.look(path).await.ok()?.all().await.ok()?;
    serde_json::from_slice(&page).ok()
}

fn milliseconds(time: SystemTime) -> f64 {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    since.as_secs_f64() * 1000.0
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn record(at: u64, kind: &str) -> Value {
        json!({"at": at, "kind": kind})
    }

    #[test]
    fn failover_times_use_the_first_events_after_the_fault() {
        let records = [
            record(1000, "leader-elected"),
            record(5000, "link-down"),
            record(6010, "campaign"),
            record(6000, "leader-lost"),
            record(6050, "leader-elected"),
            record(9000, "leader-lost"),
        ];
        let found = FailoverTimes::from_records(&records, 4500.0, 500.0);
        let expected = FailoverTimes {
            detect_ms: Some(1000.0),
            elect_ms: Some(1050.0),
        };
        assert_eq!(found, expected);
        assert_eq!(
            FailoverTimes::from_records(&records, 9500.0, 0.0),
            FailoverTimes::default()
        );
    }

    #[test]
    fn earliest_report_counts() {
        let times = |detect_ms, elect_ms| FailoverTimes { detect_ms, elect_ms };
        let both = times(Some(900.0), None).earliest(times(Some(950.0), Some(960.0)));
        assert_eq!(both, times(Some(900.0), Some(960.0)));
    }
}
