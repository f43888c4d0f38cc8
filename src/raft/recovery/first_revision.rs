//! The revision at which a restored or recovered cluster starts.
//!
//! Such a cluster lacks the newest writes of the old one. If it used their revisions again, a
//! compare-and-swap would succeed on a value that its client has never seen, and fencing tokens would go
//! backward. No file records those revisions, and a fixed increment would repeat if one backup were restored
//! twice.
//!
//! So the new cluster starts at **the current time in microseconds.** No cluster sustains a million revisions
//! per second, so that exceeds the revisions of all earlier clusters, however they were restored. It stays
//! below 2^53 until the year 2255, so JavaScript, jq and Prometheus represent it exactly.
//!
//! The data itself can prove that the clock is behind ([`RevisionFloor`]). The clock is then advanced by
//! whole days until it is well past the data. Unlike a fixed increment, that still differs between two
//! restores.
//!
//! One member reads the clock, once, and the others receive its state.

use std::io;

const DAY_MICROS: i64 = 86_400_000_000;
/// An upper bound for the revisions that were lost, for when the clock provides none.
const LOST_REVISIONS: i64 = 1_000_000_000;
/// The clocks of two healthy machines differ by less than this.
const MAX_SKEW_MS: i64 = 60_000;
/// A time after the year 2112 comes from a wrong clock, and must not use up the revisions.
const MAX_DATA_MICROS: i64 = 1 << 52;

/// The number that the first revision must exceed, according to the old cluster's data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RevisionFloor(pub i64);

impl RevisionFloor {
    /// `revision` is the highest one that is known, and `data_ms` a time at which the old cluster was
    /// running.
    pub fn new(revision: i64, data_ms: Option<i64>) -> RevisionFloor {
        let data_ms = data_ms.unwrap_or(0).saturating_sub(MAX_SKEW_MS);
        RevisionFloor(revision.max(data_ms.saturating_mul(1000).min(MAX_DATA_MICROS)))
    }

    /// The first revision of a cluster that is created at `now_ms`.
    pub fn first_revision(self, now_ms: i64) -> io::Result<i64> {
        let now = i128::from(now_ms) * 1000;
        let (floor, day) = (i128::from(self.0), i128::from(DAY_MICROS));
        let minimum = floor + i128::from(LOST_REVISIONS);
        // A margin above a correct clock would put this cluster ahead of the next one that is restored. But a
        // clock that has just started from zero is above a small revision, too.
        let days = if now > floor.max(day) {
            0
        } else {
            (minimum - now).div_euclid(day).max(0) + 1
        };
        let first = now + days * day;
        assert!(
            first > floor,
            "a revision of the old cluster must not be used again"
        );
        i64::try_from(first)
            .map_err(|_| io::Error::other(format!("revision {} is too large to continue after it", self.0)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: i64 = 1_800_000_000_000;
    const DAY_MS: i64 = DAY_MICROS / 1000;

    fn first(revision: i64, data_ms: Option<i64>, now_ms: i64) -> i64 {
        RevisionFloor::new(revision, data_ms)
            .first_revision(now_ms)
            .unwrap()
    }

    /// Each step restores the backup of any earlier step, and then writes 100,000 revisions per second.
    #[test]
    fn every_order_of_restores_increases_the_revision() {
        const STEPS: usize = 5;
        for seconds in [1, 100, 100_000] {
            for choices in 0..STEPS.pow(STEPS as u32) {
                let mut backups = vec![(7, Some(NOW_MS))];
                let (mut seen, mut now_ms) = (1_000_000_000_000, NOW_MS);
                for step in 0..STEPS {
                    let (revision, data_ms) = backups[choices / STEPS.pow(step as u32) % backups.len()];
                    let start = first(revision, data_ms, now_ms);
                    assert!(start > seen && start < 1 << 53, "{choices} at step {step}");
                    backups.push((start + 1, Some(now_ms)));
                    seen = start + 100_000 * seconds;
                    now_ms += 1000 * seconds;
                }
            }
        }
    }

    #[test]
    fn clock_that_is_behind_still_skips_the_lost_revisions() {
        for now_ms in [
            -1,
            0,
            5000,
            NOW_MS - 400 * DAY_MS,
            NOW_MS - DAY_MS,
            NOW_MS - 61_000,
        ] {
            for (revision, data_ms) in [(NOW_MS * 1000, None), (7, Some(NOW_MS))] {
                let start = first(revision, data_ms, now_ms);
                assert!(start > NOW_MS * 1000 + LOST_REVISIONS / 2, "{now_ms}");
                assert_eq!(first(revision, data_ms, now_ms + 1000), start + 1_000_000);
            }
        }
        assert!(first(7, None, 5000) > LOST_REVISIONS);
    }

    #[test]
    fn ordinary_skew_is_not_mistaken_for_a_wrong_clock() {
        assert_eq!(first(7, Some(NOW_MS + 5000), NOW_MS), NOW_MS * 1000);
    }

    #[test]
    fn extreme_values_do_not_overflow() {
        assert!(first(7, Some(i64::MAX), NOW_MS) < 1 << 53);
        assert_eq!(first(7, Some(i64::MIN), NOW_MS), NOW_MS * 1000);
        assert!(RevisionFloor(i64::MAX - 1).first_revision(NOW_MS).is_err());
    }
}
