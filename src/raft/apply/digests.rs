//! The state's digest after each of the latest entries, so that members can compare it at the same index.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;

/// 512 KiB. Older digests are dropped, so a member that lags further is compared once it has caught up.
const CAPACITY: usize = 65_536;

/// Clones share the digests.
#[derive(Clone, Default)]
pub struct Digests(Arc<Mutex<Ring>>);

#[derive(Default)]
struct Ring {
    /// The index after that of the newest digest.
    next: u64,
    digests: VecDeque<u64>,
}

impl Digests {
    /// Records the digest after an entry. A gap, as after a snapshot, drops all earlier digests.
    pub(super) fn record(&self, index: u64, digest: u64) {
        let mut ring = self.0.lock();
        if index != ring.next {
            ring.digests.clear();
        } else if ring.digests.len() == CAPACITY {
            ring.digests.pop_front();
        }
        ring.digests.push_back(digest);
        ring.next = index + 1;
    }

    pub fn at(&self, index: u64) -> Option<u64> {
        let ring = self.0.lock();
        let first = ring.next - ring.digests.len() as u64;
        let position = usize::try_from(index.checked_sub(first)?).ok()?;
        ring.digests.get(position).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_latest_consecutive_digests_are_kept() {
        let digests = Digests::default();
        let last = CAPACITY as u64 + 9;
        (5..=last).for_each(|index| digests.record(index, 2 * index));
        assert_eq!(
            [9, 10, last, last + 1].map(|at| digests.at(at)),
            [None, Some(20), Some(2 * last), None]
        );
        digests.record(last + 2, 1);
        assert_eq!(
            [last, last + 1, last + 2].map(|at| digests.at(at)),
            [None, None, Some(1)]
        );
    }
}
