//! Automatic compaction, by age or by number of revisions (`--auto-compaction-mode`,
//! `--auto-compaction-retention`).
//!
//! [`Schedule`] decides when to compact, and to which revision. The caller passes in the time and the store's
//! revision, so tests need no clock:
//!
//! * **periodic:** samples the revision ten times per period (at least every 6 minutes). After the first full
//!   period, and then once per period (at least hourly), it compacts everything that is older than one
//!   period.
//! * **revision:** compacts all but the newest revisions every 5 minutes.
//!
//! Every member takes samples, so a new leader does not have to start over. Only the leader compacts, by
//! proposing the same command that a client would.
//!
//! Samples are lost at a restart, so the stamps of the revisions stand in for them during the first period. After
//! that, samples are safer: they do not depend on the system clock, and cover revisions without stamps.

use std::collections::VecDeque;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::CompactionRequest;
use pontoon_proto::pb::pontoon::client::revision_at_response::Outcome;
use pontoon_proto::pb::pontoon::command::command::Op;
use pontoon_store::state::Reader;
use pontoon_store::threads;
use tokio::time::Instant;

use crate::config::Retention;
use crate::server::Server;

/// The maximum interval between compactions, even if the retention period is longer.
const MAX_COMPACTION_INTERVAL: Duration = Duration::from_hours(1);
/// The number of revision samples per period.
const SAMPLES_PER_PERIOD: u32 = 10;

/// Decides when to compact, and to which revision.
#[derive(Debug)]
pub struct Schedule {
    retention: Retention,
    /// The time of the last compaction.
    last: Option<Duration>,
    /// The revision of the last compaction.
    compacted: i64,
    /// In periodic mode, the (time, revision) samples of the last period.
    samples: VecDeque<(Duration, i64)>,
}

impl Schedule {
    /// Starts a schedule whose times are measured from now.
    pub fn new(retention: Retention) -> Schedule {
        Schedule {
            retention,
            last: None,
            compacted: 0,
            samples: VecDeque::new(),
        }
    }

    /// How long to wait between calls of [`Schedule::tick`].
    pub fn interval(&self) -> Duration {
        match self.retention {
            Retention::Period(period) => {
                (period.min(MAX_COMPACTION_INTERVAL) / SAMPLES_PER_PERIOD).max(Duration::from_millis(1))
            }
            Retention::Revisions { every, .. } => every,
        }
    }

    /// Takes the store's revision at `now`, and returns the revision to compact to, if a compaction is due.
    pub fn tick(&mut self, now: Duration, revision: i64) -> Option<i64> {
        match self.retention {
            Retention::Period(period) => self.tick_period(now, revision, period),
            Retention::Revisions { keep, .. } => Some(revision - keep).filter(|to| self.is_new(*to)),
        }
    }

    fn tick_period(&mut self, now: Duration, revision: i64, period: Duration) -> Option<i64> {
        self.samples.push_back((now, revision));
        let horizon = now.checked_sub(period)?;
        // Keeps the newest sample that is a period old, and those after it.
        while self.samples.get(1).is_some_and(|(at, _)| *at <= horizon) {
            self.samples.pop_front();
        }
        let (at, to) = *self.samples.front()?;
        (at <= horizon && self.is_due(now, period) && self.is_new(to)).then_some(to)
    }

    /// Returns the period if a compaction is due, but no sample is that old yet.
    pub fn unsampled_period(&self, now: Duration) -> Option<Duration> {
        let Retention::Period(period) = self.retention else {
            return None;
        };
        let is_unsampled = self.samples.front().is_none_or(|(at, _)| now - *at < period);
        (is_unsampled && self.is_due(now, period)).then_some(period)
    }

    fn is_due(&self, now: Duration, period: Duration) -> bool {
        self.last
            .is_none_or(|last| now - last >= period.min(MAX_COMPACTION_INTERVAL))
    }

    /// Revisions start at 1, and nothing is compacted twice.
    fn is_new(&self, to: i64) -> bool {
        to > 0 && to > self.compacted
    }

    /// Records that the store was compacted to `revision`.
    pub fn record_compaction(&mut self, now: Duration, revision: i64) {
        self.last = Some(now);
        self.compacted = revision;
    }
}

/// Compacts on schedule while this member is the leader. Runs until it is aborted.
pub async fn run(server: Server, retention: Retention) {
    let began = Instant::now();
    let mut schedule = Schedule::new(retention);
    loop {
        tokio::time::sleep(schedule.interval()).await;
        let now = began.elapsed();
        let mut due = schedule.tick(now, server.reader().revision());
        if !server.replica().is_leader() {
            continue;
        }
        if let Some(period) = schedule.unsampled_period(now) {
            let reader = server.reader().clone();
            due = threads::spawn_blocking(move || revision_of_age(&reader, period))
                .await
                .unwrap_or_default();
        }
        let Some(revision) = due else { continue };
        let request = CompactionRequest {
            revision,
            physical: false,
        };
        match server.propose(Op::Compact(request)).await {
            // A client may have compacted further.
            Ok(_) | Err(Error::Compacted) => {
                tracing::info!(revision, "compacted automatically");
                schedule.record_compaction(began.elapsed(), revision);
            }
            Err(error) => {
                tracing::warn!(%error, revision, "automatic compaction failed; retrying soon")
            }
        }
    }
}

/// The newest revision whose stamp is at least `age` old, unless it is compacted already.
fn revision_of_age(reader: &Reader, age: Duration) -> Option<i64> {
    let time = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .ok()?
        .checked_sub(age)?;
    let found = reader.revision_at(time.as_millis().try_into().ok()?).ok()?;
    (found.outcome() == Outcome::Found && found.revision > reader.compacted().max(1))
        .then_some(found.revision)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: u64 = 60;

    /// Returns the time and revision of each compaction, if the revision grows by one per second.
    fn compactions(retention: Retention, seconds: u64) -> Vec<(u64, i64)> {
        let mut schedule = Schedule::new(retention);
        let mut now = Duration::ZERO;
        let mut found = Vec::new();
        while now.as_secs() < seconds {
            now += schedule.interval();
            if let Some(to) = schedule.tick(now, now.as_secs() as i64) {
                schedule.record_compaction(now, to);
                found.push((now.as_secs(), to));
            }
        }
        found
    }

    #[test]
    fn periodic_compaction_retains_one_full_period() {
        let period = Retention::Period(Duration::from_secs(10 * MINUTE));
        // The first sample is taken after one interval, so the first compaction happens one interval after
        // the first period.
        assert_eq!(
            compactions(period, 35 * MINUTE),
            [(11 * MINUTE, 60), (21 * MINUTE, 11 * 60), (31 * MINUTE, 21 * 60)]
        );
    }

    #[test]
    fn stamps_are_used_hourly_until_a_sample_is_old_enough() {
        let minutes = |count| Duration::from_secs(count * MINUTE);
        let mut schedule = Schedule::new(Retention::Period(minutes(600)));
        assert_eq!(schedule.tick(minutes(6), 50), None);
        assert_eq!(schedule.unsampled_period(minutes(6)), Some(minutes(600)));
        schedule.record_compaction(minutes(6), 7);
        let uses_stamps = [12, 66, 606].map(|now| schedule.unsampled_period(minutes(now)).is_some());
        assert_eq!(uses_stamps, [false, true, false]);
    }

    #[test]
    fn a_long_period_is_compacted_hourly() {
        let period = Retention::Period(Duration::from_secs(24 * 60 * MINUTE));
        let found = compactions(period, 27 * 60 * MINUTE);
        let hours: Vec<u64> = found.iter().map(|(at, _)| at / (60 * MINUTE)).collect();
        assert_eq!(hours, [24, 25, 26]);
        assert!(
            found.iter().all(|(at, to)| at - *to as u64 == 24 * 60 * MINUTE),
            "{found:?}"
        );
    }

    #[test]
    fn revision_compaction_keeps_newest_revisions() {
        let retention = Retention::Revisions {
            keep: 1000,
            every: Duration::from_secs(5 * MINUTE),
        };
        assert_eq!(
            compactions(retention, 25 * MINUTE),
            [(20 * MINUTE, 200), (25 * MINUTE, 500)]
        );
    }

    #[test]
    fn failed_compaction_is_retried_and_idle_store_is_skipped() {
        let mut schedule = Schedule::new(Retention::Period(Duration::from_secs(10)));
        let mut tick = |second: u64| schedule.tick(Duration::from_secs(second), 7);
        assert_eq!((1..=10).filter_map(&mut tick).count(), 0);
        // Not recorded as done, so it is due again.
        assert_eq!((tick(11), tick(12)), (Some(7), Some(7)));
        schedule.record_compaction(Duration::from_secs(12), 7);
        assert_eq!(
            (13..60)
                .filter_map(|at| schedule.tick(Duration::from_secs(at), 7))
                .count(),
            0
        );
    }
}
