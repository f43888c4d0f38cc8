//! Carries out the [policy](super::policy) for a shortage of space, and records each step in the journal.

use bytesize::ByteSize;
use pontoon_store::state::GcPace;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::QuotaConfig;
use super::own_alarm::OwnAlarm;
use super::policy::{EAGER_PERCENT, Measurement, Policy};
use crate::journal::Event;
use crate::raft::leadership::Link;
use crate::raft::replica::Replica;
use crate::server::resources::memory::MemoryLimit;

/// A shortage is journaled again only after the size has fallen below this share of the quota.
const RELIEVED_PERCENT: u64 = 60;

pub(super) struct Recovery {
    replica: Replica,
    quota: Option<u64>,
    memory: MemoryLimit,
    /// `--auto-recover-space`.
    is_enabled: bool,
    policy: Policy,
    is_shortage_recorded: bool,
    defragmentation: JoinSet<()>,
}

impl Recovery {
    pub fn new(replica: Replica, limits: &QuotaConfig) -> Recovery {
        Recovery {
            replica,
            quota: limits.quota,
            memory: limits.memory.clone(),
            is_enabled: limits.auto_recover,
            policy: Policy::default(),
            is_shortage_recorded: false,
            defragmentation: JoinSet::new(),
        }
    }

    pub async fn step(&mut self, alarm: &mut OwnAlarm) {
        // Without a quorum, nothing is known about the alarm. The next step retries.
        let ownership = alarm.ownership().await;
        // An unknown size is no evidence that the data fits.
        let Some(space) = self.measure() else {
            return;
        };
        if space.needs_reclaiming() {
            // A deferred collection must not cause an alarm, even without automatic recovery.
            let pace = if space.exceeds(100) {
                GcPace::Full
            } else {
                GcPace::Gentle
            };
            self.replica.reader().request_gc(pace);
        }
        if !self.is_enabled {
            return;
        }
        self.collect_eagerly(&space);
        self.defragment_if_due(&space);
        if ownership.is_ok_and(|ownership| self.policy.clears_alarm(&space, ownership, Instant::now())) {
            match alarm.clear().await {
                Ok(()) => self.policy.end_alarm(),
                Err(error) => tracing::warn!(%error, "cannot clear the NOSPACE alarm yet"),
            }
        }
    }

    fn measure(&self) -> Option<Measurement> {
        let store = self.replica.reader().store();
        let on_disk = store.size_on_disk().ok()?;
        let usage = store.usage();
        let tree_files = on_disk.saturating_sub(store.linkable_bytes());
        let disk = self.replica.disk();
        let disk_usage = disk.usage();
        Some(Measurement {
            quota: self.quota,
            size: (on_disk + store.unsaved_bytes() as u64)
                .saturating_sub(store.compacted_tombstones().stored_bytes),
            usage,
            tree_files,
            index_percent: 100 * self.replica.reader().quota_footprint()
                / self.memory.plan().index_limit().max(1),
            is_disk_low: disk.is_low(),
            is_needed: disk_usage.is_needed,
            would_defragmentation_help_disk: disk.policy().would_defragmentation_help(
                &disk_usage,
                usage,
                tree_files,
            ),
        })
    }

    fn collect_eagerly(&mut self, space: &Measurement) {
        self.replica
            .reader()
            .store()
            .set_eager_gc(space.needs_reclaiming());
        if !space.needs_reclaiming() {
            self.is_shortage_recorded &= space.exceeds(RELIEVED_PERCENT);
        } else if !std::mem::replace(&mut self.is_shortage_recorded, true) {
            let cause = if space.is_disk_low {
                "the disk is nearly full"
            } else if space.index_percent >= EAGER_PERCENT {
                "the index nearly fills its memory"
            } else {
                "the quota is nearly reached"
            };
            record(
                &self.replica,
                format!("started eager garbage collection, because {cause}"),
            );
        }
    }

    fn defragment_if_due(&mut self, space: &Measurement) {
        self.defragmentation.try_join_next();
        if !space.needs_reclaiming()
            || !self.defragmentation.is_empty()
            || !self
                .policy
                .starts_defragmentation(space, are_others_healthy(&self.replica), Instant::now())
        {
            return;
        }
        let replica = self.replica.clone();
        self.defragmentation.spawn(async move {
            let what = match replica.housekeeping().defragment().await {
                Ok(done) => format!(
                    "defragmented from {} to {}",
                    ByteSize(done.before),
                    ByteSize(done.after)
                ),
                Err(error) => format!("failed to defragment: {error}"),
            };
            record(&replica, what);
        });
    }
}

fn record(replica: &Replica, what: String) {
    replica.journal().record(Event::Space { what });
}

/// Whether all other voters respond, and none of them has a problem.
fn are_others_healthy(replica: &Replica) -> bool {
    let health = replica.health();
    let problems = health.state().problems;
    let me = replica.identity().member_id();
    let voters = replica.membership_status().voters;
    voters.iter().filter(|id| **id != me).all(|id| {
        health.link(*id, Link::is_down) == Some(false)
            && problems.iter().all(|problem| problem.member.0 != *id)
    })
}
