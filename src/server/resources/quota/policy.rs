//! When to reclaim space, and when to clear NOSPACE. This module has no I/O and no clock.
//!
//! | condition | action |
//! |---|---|
//! | above 75% of the quota or of the memory for the index, or the disk is low | collect all garbage |
//! | above 90% or the disk is low, and sled holds the waste | defragment |
//! | below 90% for ten seconds, and a quorum or this member has its disk reserve | clear its own alarm |
//! | behind the leader for ten seconds, for lack of disk space | clear its own alarm |
//!
//! History is never compacted here: that destroys data, and is the operator's decision.

use std::time::Duration;

use pontoon_store::storage::Usage;
use tokio::time::Instant;

use crate::fraction::Fraction;
use crate::raft::proposals::space::Room;

pub(super) const EAGER_PERCENT: u64 = 75;
const FULL_PERCENT: u64 = 90;
/// The share of the quota that dead values may take without counting. It is limited, so that writes wait for a
/// collection that falls behind.
const DEAD_ALLOWANCE: Fraction = Fraction(1, 4);
/// How far the last write may pass a limit, so that ordinary writes do reach it.
const SLACK: Fraction = Fraction(1, 12);
/// sled's files count as fragmented above this multiple of their contents. New files are about 1.5 times as large.
const FRAGMENTED_FACTOR: u64 = 2;
/// Defragmenting files below this share of the quota could not bring a full store below [`FULL_PERCENT`].
const MIN_FRAGMENTED: Fraction = Fraction(1, 10);
/// A defragmentation is repeated early only if the tree has shrunk to this share, so that a full store is not
/// rewritten in a loop.
const SHRUNK: Fraction = Fraction(3, 4);
const DEFRAG_INTERVAL: Duration = Duration::from_hours(1);
/// How long the data must fit before the alarm is cleared. The delay doubles whenever a cleared alarm returns
/// within the maximum.
const MIN_CLEAR_DELAY: Duration = Duration::from_secs(10);
const MAX_CLEAR_DELAY: Duration = Duration::from_secs(600);

/// The part of `size` that counts against the quota. Dead values do not, because the member removes them by
/// itself.
pub(super) fn counted_bytes(size: u64, dead_values: u64, quota: u64) -> u64 {
    size.saturating_sub(dead_values.min(DEAD_ALLOWANCE.of(quota)))
}

/// The distance to a limit.
pub(super) fn room(used: u64, limit: u64) -> Room {
    Room {
        left: limit.saturating_sub(used),
        slack: SLACK.of(limit),
    }
}

/// The space that this member uses at one moment.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Measurement {
    pub quota: Option<u64>,
    /// `dbSize`.
    pub size: u64,
    pub usage: Usage,
    /// The size of sled's files.
    pub tree_files: u64,
    /// The memory of the index, relative to its limit.
    pub index_percent: u64,
    pub is_disk_low: bool,
    /// The disk is low, and the other members cannot commit without this one.
    pub is_needed: bool,
    /// A defragmentation fits on the disk, and would free some of it.
    pub would_defragmentation_help_disk: bool,
}

impl Measurement {
    pub fn needs_reclaiming(&self) -> bool {
        self.is_disk_low || self.exceeds(EAGER_PERCENT)
    }

    /// Whether the files or the index take more than this share of their limit.
    pub fn exceeds(&self, percent: u64) -> bool {
        self.index_percent >= percent || self.quota.is_some_and(|quota| self.size > quota / 100 * percent)
    }

    fn is_nearly_full(&self) -> bool {
        let size = counted_bytes(self.size, self.usage.dead_values, self.quota.unwrap_or(0));
        Measurement { size, ..*self }.exceeds(FULL_PERCENT)
    }

    fn is_fragmented(&self) -> bool {
        self.tree_files > FRAGMENTED_FACTOR * self.usage.tree
            && self
                .quota
                .is_some_and(|quota| self.tree_files > MIN_FRAGMENTED.of(quota))
    }
}

/// Whether this member's alarm is one that it raised itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ownership {
    /// The alarm is not active, or is an operator's.
    None,
    Confirmed,
    /// The member raised it, but its disk keeps it behind the leader. Its size and its list of members may be
    /// out of date, so they are no reason to stop the others.
    Stale,
}

#[derive(Debug, Default)]
pub(super) struct Policy {
    /// When the last defragmentation started, and the tree's contents at that time.
    defragmented: Option<(Instant, u64)>,
    /// The delay for the active alarm.
    delay: Option<Duration>,
    fits_since: Option<Instant>,
    /// When the member last cleared its alarm, and after which delay.
    cleared: Option<(Instant, Duration)>,
}

impl Policy {
    /// Whether to start a defragmentation now.
    pub fn starts_defragmentation(
        &mut self,
        space: &Measurement,
        are_others_healthy: bool,
        now: Instant,
    ) -> bool {
        let may_repeat =
            |(at, tree): (Instant, u64)| now - at >= DEFRAG_INTERVAL || space.usage.tree < SHRUNK.of(tree);
        let would_help = if space.is_disk_low {
            space.would_defragmentation_help_disk
        } else {
            space.is_nearly_full() && space.is_fragmented()
        };
        let starts = would_help && are_others_healthy && self.defragmented.is_none_or(may_repeat);
        if starts {
            self.defragmented = Some((now, space.usage.tree));
        }
        starts
    }

    /// Records that the alarm is not active.
    pub fn end_alarm(&mut self) {
        self.fits_since = None;
        self.delay = None;
    }

    /// Whether to clear the alarm now. Must also be called while there is none.
    pub fn clears_alarm(&mut self, space: &Measurement, ownership: Ownership, now: Instant) -> bool {
        if ownership == Ownership::None {
            self.end_alarm();
            return false;
        }
        let delay = *self.delay.get_or_insert(match self.cleared {
            Some((at, delay)) if now - at < MAX_CLEAR_DELAY => MAX_CLEAR_DELAY.min(2 * delay),
            _ => MIN_CLEAR_DELAY,
        });
        if ownership == Ownership::Confirmed && (space.is_needed || space.is_nearly_full()) {
            self.fits_since = None;
            return false;
        }
        let clears = now - *self.fits_since.get_or_insert(now) >= delay;
        if clears {
            self.cleared = Some((now, delay));
        }
        clears
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn space(size: u64) -> Measurement {
        Measurement {
            quota: Some(1000),
            size,
            ..Measurement::default()
        }
    }

    /// The seconds until a new alarm is cleared, if that happens within an hour.
    fn clear_time(policy: &mut Policy, now: &mut Instant, space: impl Fn(u32) -> Measurement) -> Option<u32> {
        let seconds = (0..3600).find(|second| {
            policy.clears_alarm(&space(*second), Ownership::Confirmed, *now + SECOND * *second)
        })?;
        *now += SECOND * seconds;
        assert!(!policy.clears_alarm(&space(seconds), Ownership::None, *now));
        Some(seconds)
    }

    #[test]
    fn alarm_clears_only_after_ten_seconds_with_room() {
        let time =
            |space: fn(u32) -> Measurement| clear_time(&mut Policy::default(), &mut Instant::now(), space);
        assert_eq!(time(|_| space(899)), Some(10));
        assert_eq!(time(|_| space(901)), None);
        assert_eq!(time(|second| space(if second == 5 { 901 } else { 0 })), Some(16));
        fn low_disk(is_needed: bool) -> Measurement {
            Measurement {
                is_disk_low: true,
                is_needed,
                ..space(0)
            }
        }
        assert_eq!(time(|_| low_disk(true)), None);
        assert_eq!(time(|_| low_disk(false)), Some(10));
        assert_eq!(
            time(|_| Measurement {
                quota: None,
                ..space(5000)
            }),
            Some(10)
        );
    }

    #[test]
    fn stale_alarm_clears_whatever_the_member_measures() {
        let full = Measurement {
            is_needed: true,
            ..space(1000)
        };
        let mut policy = Policy::default();
        let now = Instant::now();
        let clears =
            [0, 9, 10].map(|second| policy.clears_alarm(&full, Ownership::Stale, now + SECOND * second));
        assert_eq!(clears, [false, false, true]);
    }

    #[test]
    fn delay_doubles_while_the_alarm_keeps_returning() {
        let mut policy = Policy::default();
        let mut now = Instant::now();
        for seconds in [10, 20, 40, 80, 160, 320, 600, 600] {
            assert_eq!(clear_time(&mut policy, &mut now, |_| space(0)), Some(seconds));
        }
        now += MAX_CLEAR_DELAY;
        assert_eq!(clear_time(&mut policy, &mut now, |_| space(0)), Some(10));
    }

    #[test]
    fn disarming_does_not_double_the_delay() {
        let mut policy = Policy::default();
        let mut now = Instant::now();
        for ownership in [Ownership::Confirmed, Ownership::None] {
            assert!(!policy.clears_alarm(&space(1000), ownership, now));
        }
        assert_eq!(clear_time(&mut policy, &mut now, |_| space(0)), Some(10));
    }

    #[test]
    fn dead_values_are_discounted_up_to_a_quarter_of_the_quota() {
        assert_eq!(counted_bytes(1050, 200, 1000), 850);
        assert_eq!(counted_bytes(1300, 900, 1000), 1050);
    }

    #[test]
    fn low_disk_is_defragmented_only_if_that_helps() {
        for helps in [false, true] {
            let low = Measurement {
                is_disk_low: true,
                would_defragmentation_help_disk: helps,
                ..space(0)
            };
            assert_eq!(
                Policy::default().starts_defragmentation(&low, true, Instant::now()),
                helps
            );
        }
    }

    #[test]
    fn defragmentation_needs_waste_in_sled_and_is_not_repeated() {
        let sled = |size, tree_files, tree| Measurement {
            tree_files,
            usage: Usage {
                tree,
                ..Usage::default()
            },
            ..space(size)
        };
        let now = Instant::now();
        let mut policy = Policy::default();
        for needless in [sled(899, 500, 100), sled(950, 500, 250), sled(950, 100, 1)] {
            assert!(
                !policy.starts_defragmentation(&needless, true, now),
                "{needless:?}"
            );
        }
        let wasteful = sled(950, 500, 100);
        assert!(!policy.starts_defragmentation(&wasteful, false, now));
        assert!(policy.starts_defragmentation(&wasteful, true, now));
        let later = now + DEFRAG_INTERVAL;
        assert!(!policy.starts_defragmentation(&wasteful, true, later - SECOND));
        assert!(policy.starts_defragmentation(&wasteful, true, later));
        assert!(policy.starts_defragmentation(&sled(950, 500, 50), true, later));
    }
}
