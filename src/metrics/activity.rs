//! A member's recent activity: a minute of its heaviest clients, and an hour of samples for charts.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use pontoon_proto::pb::pontoon::peer::{ActivityReply, ChartSample};
use tokio::time::Instant;

use super::{ClientTable, Heaviest};

/// The time between two calls of [`Activity::record`].
pub const INTERVAL: Duration = Duration::from_secs(5);
const CLIENT_INTERVALS: usize = 12;
const CHART_INTERVALS: usize = 720;
/// The clients that are kept for each interval.
const MAX_CLIENTS: usize = 64;

#[derive(Debug, Default)]
pub struct Activity(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Newest first, like the samples.
    intervals: VecDeque<Heaviest>,
    /// The sum of the intervals.
    sum: Heaviest,
    samples: VecDeque<(Instant, ChartSample)>,
}

impl Activity {
    /// Adds the interval that has just ended.
    pub fn record(&self, clients: ClientTable, sample: ChartSample) {
        let clients = clients.heaviest(MAX_CLIENTS);
        let mut state = self.0.lock();
        // Only the newest interval has the current values.
        for row in state
            .intervals
            .front_mut()
            .into_iter()
            .flat_map(|it| &mut it.clients)
        {
            (row.connections, row.watches, row.memory_bytes) = (0, 0, 0);
        }
        state.intervals.push_front(clients);
        state.intervals.truncate(CLIENT_INTERVALS);
        let mut sum = ClientTable::default();
        state
            .intervals
            .iter()
            .cloned()
            .for_each(|interval| sum.add_all(interval));
        state.sum = sum.heaviest(MAX_CLIENTS);
        state.samples.push_front((Instant::now(), sample));
        state.samples.truncate(CHART_INTERVALS);
    }

    pub fn report(&self, max_age_ms: u64) -> ActivityReply {
        let state = self.0.lock();
        let now = Instant::now();
        let ages = state
            .samples
            .iter()
            .rev()
            .map(|(at, sample)| ((now - *at).as_millis() as u64, sample));
        let recent = ages.filter(|(age_ms, _)| *age_ms < max_age_ms);
        ActivityReply {
            clients: state.sum.clients.clone(),
            hot_keys: state.sum.hot_keys.clone(),
            samples: recent
                .map(|(age_ms, sample)| ChartSample {
                    age_ms,
                    ..sample.clone()
                })
                .collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use pontoon_proto::pb::pontoon::client::ClientActivity;

    use super::*;

    #[test(start_paused)]
    async fn totals_cover_a_minute_and_samples_an_hour() {
        let activity = Activity::default();
        let client = ClientActivity {
            requests: 5,
            watches: 3,
            ..ClientActivity::default()
        };
        for _ in 0..800 {
            activity.record(ClientTable::from_iter([client.clone()]), ChartSample::default());
            tokio::time::advance(INTERVAL).await;
        }
        let report = activity.report(u64::MAX);
        assert_eq!(
            report.clients,
            [ClientActivity {
                requests: 60,
                ..client
            }]
        );
        assert_eq!(report.samples[0].age_ms, 3_600_000);
        assert_eq!(activity.report(11_000).samples.len(), 2);
    }
}
