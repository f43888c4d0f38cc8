//! Detection and election times of a failover, from the journals of the surviving members.
//!
//! Their clocks may differ from ours. Each member's offset is estimated from the time in the fastest of
//! several responses. A result may be late by that response's latency, and the journal's resolution is a
//! millisecond.

use std::collections::BTreeMap;
use std::time::{SystemTime, UNIX_EPOCH};

use pontoon_client::Options;
use pontoon_proto::status::cluster::{ClusterSnapshot, Failover};
use pontoon_proto::status::event::{Id, Record};
use pontoon_proto::status::failover::analyze;

use super::members::Member;
use crate::tools::status::StatusClient;

/// Under load, a single response can be delayed for longer than a whole failover takes.
const CLOCK_SAMPLES: usize = 8;
/// The time of a record and the clock offset are each rounded to a millisecond.
const ROUNDING_MS: u64 = 2;

/// Milliseconds since the fault.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct FailoverTimes {
    /// When the first member detected the loss of the leader.
    pub detect_ms: Option<f64>,
    /// When the first member recorded the new leader.
    pub elect_ms: Option<f64>,
}

impl FailoverTimes {
    /// Members without a journal, such as etcd's, are ignored.
    pub async fn from_journals(survivors: &[&Member], fault: SystemTime, options: &Options) -> FailoverTimes {
        let requests = survivors.iter().map(|member| read_journal(member, options));
        let journals = futures::future::join_all(requests).await;
        let journals: Vec<_> = journals.into_iter().flatten().collect();
        let members = journals.first().map_or(&[][..], |(state, _)| &state.members);
        let records = journals.iter().flat_map(|(_, records)| records);
        let leadership = analyze(records.map(|(id, record)| (*id, record)), members);
        FailoverTimes::since(milliseconds(fault), &leadership.failovers)
    }

    /// The times of the first failover after the fault.
    fn since(fault_ms: u64, failovers: &[Failover]) -> FailoverTimes {
        let failover = failovers
            .iter()
            .find(|failover| failover.noticed_at + ROUNDING_MS >= fault_ms);
        let since_fault = |at: u64| at.saturating_sub(fault_ms) as f64;
        FailoverTimes {
            detect_ms: failover.map(|failover| since_fault(failover.noticed_at)),
            elect_ms: failover.and_then(|failover| Some(since_fault(failover.elected?.at))),
        }
    }
}

/// A member's state, and its own records with their times on the local clock.
async fn read_journal(member: &Member, options: &Options) -> Option<(ClusterSnapshot, Vec<(Id, Record)>)> {
    let client = StatusClient::connect(options, &member.url).await.ok()?;
    let mut state = ClusterSnapshot::default();
    let mut behind_ms = i64::MAX;
    for _ in 0..CLOCK_SAMPLES {
        state = client.state().await.ok()?;
        // Latency only ever raises the estimate.
        behind_ms = behind_ms.min(milliseconds(SystemTime::now()) as i64 - state.now as i64);
    }
    let mut journal: BTreeMap<Id, Vec<Record>> = client.journal().await.ok()?;
    let id = Id(member.id);
    let records = journal.remove(&id)?.into_iter().map(|record| {
        let at = record.at.saturating_add_signed(behind_ms);
        (id, Record { at, ..record })
    });
    Some((state, records.collect()))
}

fn milliseconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

#[cfg(test)]
mod tests {
    use pontoon_proto::status::cluster::Election;

    use super::*;

    #[test]
    fn times_are_those_of_the_first_failover_after_the_fault() {
        let failovers = [1000, 6000, 9000].map(|at| Failover {
            leader: Id(1),
            term: 1,
            at,
            noticed_at: at,
            cause: String::new(),
            elected: Some(Election {
                leader: Id(2),
                term: 2,
                at: at + 50,
            }),
        });
        let expected = FailoverTimes {
            detect_ms: Some(1000.0),
            elect_ms: Some(1050.0),
        };
        assert_eq!(FailoverTimes::since(5000, &failovers), expected);
        assert_eq!(FailoverTimes::since(9500, &failovers), FailoverTimes::default());
    }
}
