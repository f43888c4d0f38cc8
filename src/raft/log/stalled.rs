//! Decides when a member with a full disk gets a snapshot instead of the entries that it refuses.
//!
//! The leader retains the log for a member that responds. If that member has no room for the next put, it never
//! reaches the deletes after it. A snapshot skips both, and the member can discard its own state to make room. That
//! is riskier than waiting for space, so it happens only once the state is smaller than it was at the member's last
//! entry.

use std::collections::BTreeMap;

/// The state must have been smaller for this many polls, so that garbage collection has had time to finish.
const POLLS: u32 = 10;
/// At this number, every second sample is dropped.
const MAX_SAMPLES: usize = 1024;

/// A member's ID, and its last entry.
type Position = (u64, u64);

#[derive(Default)]
pub struct StalledMembers {
    /// The size of the state at some applied indexes.
    sizes: BTreeMap<u64, u64>,
    /// For how many polls the state has been smaller than at each position.
    smaller_polls: BTreeMap<Position, u32>,
}

impl StalledMembers {
    /// Takes the members that lag and have a low disk. Returns the highest position of those that need a snapshot.
    pub fn poll(&mut self, applied: u64, state_bytes: u64, lagging: &[Position]) -> Option<u64> {
        self.sample(applied, state_bytes);
        // The size is an estimate, which varies a little.
        let smaller = lagging
            .iter()
            .filter(|(_, index)| state_bytes < self.size_at(*index) / 16 * 15);
        let count = |position: &Position| (*position, self.smaller_polls.get(position).unwrap_or(&0) + 1);
        // The map is replaced, so a count starts over if the member advances or the state grows again.
        self.smaller_polls = smaller.map(count).collect();
        let due = self.smaller_polls.iter().filter(|(_, polls)| **polls >= POLLS);
        due.map(|((_, index), _)| *index).max()
    }

    fn sample(&mut self, applied: u64, state_bytes: u64) {
        if self.sizes.len() >= MAX_SAMPLES {
            self.sizes = std::mem::take(&mut self.sizes).into_iter().step_by(2).collect();
        }
        self.sizes.entry(applied).or_insert(state_bytes);
    }

    /// The larger of the two nearest samples.
    fn size_at(&self, index: u64) -> u64 {
        let nearest = [
            self.sizes.range(..=index).next_back(),
            self.sizes.range(index..).next(),
        ];
        nearest
            .into_iter()
            .flatten()
            .map(|(_, bytes)| *bytes)
            .max()
            .unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A member that lags may report its full disk only after the compaction.
    #[test]
    fn snapshot_is_due_only_if_the_state_has_shrunk_since_the_members_last_entry() {
        for (bytes_now, expected) in [(500, Some(10)), (990, None), (1500, None)] {
            let mut members = StalledMembers::default();
            for (applied, bytes) in [(1, 100), (10, 1000), (20, 2000)] {
                members.poll(applied, bytes, &[]);
            }
            for _ in 1..POLLS {
                assert_eq!(members.poll(30, bytes_now, &[(2, 10)]), None);
            }
            assert_eq!(members.poll(30, bytes_now, &[(2, 10)]), expected);
            assert_eq!(
                members.poll(30, bytes_now, &[(2, 11)]),
                None,
                "the member has advanced"
            );
        }
    }
}
