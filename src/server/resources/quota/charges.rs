//! The estimated cost of the admitted writes that the measured size may not include yet.
//!
//! A write is charged from its admission until the first measurement that starts after it has finished.

use std::sync::Mutex;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

use pontoon_proto::poison::IgnorePoison;

#[derive(Default)]
pub(super) struct Charges {
    total: AtomicU64,
    /// The part of `total` that belongs to finished writes.
    finished: AtomicU64,
    /// Keeps an older measurement from replacing a newer one.
    measuring: Mutex<()>,
}

/// The cost of one write. Dropping it marks the write as finished.
pub struct Charge<'a> {
    charges: &'a Charges,
    cost: u64,
}

impl Charges {
    /// Adds a charge if `fits` accepts the new total.
    pub fn try_add(&self, cost: u64, fits: impl Fn(u64) -> bool) -> Option<Charge<'_>> {
        let add = |total| Some(total + cost).filter(|total| fits(*total));
        self.total.fetch_update(SeqCst, SeqCst, add).ok()?;
        Some(Charge { charges: self, cost })
    }

    /// Adds a charge regardless of the total.
    pub fn add(&self, cost: u64) -> Charge<'_> {
        self.total.fetch_add(cost, SeqCst);
        Charge { charges: self, cost }
    }

    /// Runs a measurement, and then removes the charges of the writes that had finished before it.
    pub fn settle<T>(&self, measure: impl FnOnce() -> T) -> T {
        let _measuring = self.measuring.lock().ignore_poison();
        let finished = self.finished.swap(0, SeqCst);
        let measured = measure();
        self.total.fetch_sub(finished, SeqCst);
        measured
    }
}

impl Drop for Charge<'_> {
    fn drop(&mut self) {
        self.charges.finished.fetch_add(self.cost, SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_is_charged_until_a_measurement_starts_after_it() {
        let charges = Charges::default();
        let try_add = || charges.try_add(6, |total| total <= 10);
        let write = try_add().unwrap();
        charges.settle(|| {});
        assert!(try_add().is_none());
        charges.settle(|| drop(write));
        assert!(try_add().is_none());
        charges.settle(|| assert!(try_add().is_none()));
        assert!(try_add().is_some());
    }
}
