//! Derives the limits of the memory pool from the memory of the process. This module has no I/O and no clock.
//!
//! The *used* memory is the resident size, plus what is *promised*: granted, but not allocated yet. The pool may
//! grow by whatever is unused below 76% of the limit, so an estimate that is too high harms no client. For
//! example, with a limit of 1,000 MiB, and grants of 200 MiB of which 50 are promised:
//!
//! | resident | used | pool | result |
//! |---|---|---|---|
//! | 500 | 550 | 200 + 760 − 550 = 410 | Another 210 MiB can be granted |
//! | 670 | 720 | 240 | Less than 6% is free, so the caches shrink |
//! | 730 | 780 | 180 | The pool is overdrawn, so demands wait |
//! | 800 | 850 | 110 | Memory is exhausted above 82%, so waiting demands are refused |
//!
//! Two rules are exceptions:
//!
//! - The allocator does not return all freed memory to the kernel, so the pool has a minimum size. Grants
//!   within the minimum rely on estimates alone, so it shrinks once memory is exhausted.
//! - Clients send the rest of an upload whatever else the member holds, and may take minutes. The data that is
//!   still arriving therefore counts toward exhaustion, and while uploads hold most of the pool, they must leave
//!   *headroom* for other demands.

use super::fair_queue::{Grant, Limits, UNLIMITED};

/// Below this share of the limit, which counts arriving requests, nothing is refused before it has waited.
const SAFE_PERCENT: u64 = 70;
/// Above this share, demands wait.
const WAIT_PERCENT: u64 = 76;
/// Above this share, waiting requests are refused. The reserve and the slack fit between here and 90%.
const EXHAUSTED_PERCENT: u64 = 82;
/// What small requests may take beyond the pool.
const RESERVE_PERCENT: u64 = EXHAUSTED_PERCENT - WAIT_PERCENT;
/// What waiting demands may occupy once memory is exhausted.
const SLACK_PERCENT: u64 = 1;
const MIN_POOL_PERCENT: u64 = 12;
const MIN_EXHAUSTED_POOL_PERCENT: u64 = 4;
/// The caches shrink while the pool has less than this free.
const CACHE_HEADROOM_PERCENT: u64 = WAIT_PERCENT - SAFE_PERCENT;

/// The memory of a member, in bytes.
#[derive(Debug, Clone, Copy)]
pub struct Budget {
    pub limit: u64,
    /// What clients get if the caches and all buffers are full.
    pub planned: u64,
    pub caches: u64,
    /// What applying one entry may take.
    pub entry: u64,
    /// What the process and its state take even without clients and caches.
    pub fixed: u64,
}

/// The memory of requests that their clients are still sending.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Uploads {
    /// All that the large ones hold.
    pub held: u64,
    /// What is promised for data that has not arrived.
    pub arriving: u64,
}

impl Budget {
    fn percent(&self, percent: u64) -> u64 {
        self.limit / 100 * percent
    }

    /// The largest demand that can be granted. A larger one would wait in vain, even on an idle member.
    pub(super) fn max_demand(&self) -> u64 {
        let idle_pool = self.target().saturating_sub(self.fixed);
        (self.planned + self.caches)
            .min(self.percent(SAFE_PERCENT))
            .min(idle_pool.max(self.percent(MIN_POOL_PERCENT)))
    }

    /// The used memory above which demands wait.
    fn target(&self) -> u64 {
        self.percent(WAIT_PERCENT)
            .min(self.limit.saturating_sub(self.entry))
    }

    /// How much the process may grow between two measurements.
    pub(super) fn step(&self) -> u64 {
        self.percent(SLACK_PERCENT)
    }

    /// Whether connections that flood the member are closed. Each one grows a little even if all its requests
    /// are refused, and there can be thousands.
    pub(super) fn is_critical(&self, resident: Option<u64>) -> bool {
        resident > Some(self.percent(EXHAUSTED_PERCENT))
    }

    /// `resident` is `None` if the platform does not report it. `uploads` are part of what is `granted`.
    pub(super) fn limits(&self, resident: Option<u64>, granted: Grant, uploads: Uploads) -> Limits {
        let Some(resident) = resident else {
            return Limits::of(self.planned.min(UNLIMITED));
        };
        let used = resident + granted.promised;
        let target = self.target();
        let is_exhausted = resident + uploads.arriving > self.percent(SAFE_PERCENT)
            && used > self.percent(EXHAUSTED_PERCENT);
        let (minimum, slack) = if is_exhausted {
            (MIN_EXHAUSTED_POOL_PERCENT, self.percent(SLACK_PERCENT))
        } else {
            (MIN_POOL_PERCENT, UNLIMITED)
        };
        let minimum = self.planned.min(self.percent(minimum));
        let pool_up_to = |ceiling: u64| (granted.shared + ceiling).saturating_sub(used).max(minimum);
        // Headroom is granted out of turn, so it would let any other flood pass the queue.
        let (below, above) = if 2 * uploads.held > granted.shared {
            self.headroom(resident)
        } else {
            (0, 0)
        };
        let shared = pool_up_to(target.saturating_sub(below));
        Limits {
            shared,
            headroom: pool_up_to(target + above) - shared,
            reserve: self.percent(RESERVE_PERCENT),
            slack,
        }
    }

    /// How far the headroom extends below and above the share at which demands wait. The data of waiting uploads fills
    /// the lower part. The upper part exists only while the shortage is due to promises.
    fn headroom(&self, resident: u64) -> (u64, u64) {
        let unused = self.percent(SAFE_PERCENT).saturating_sub(resident);
        (
            self.percent(WAIT_PERCENT - SAFE_PERCENT),
            self.percent(EXHAUSTED_PERCENT - WAIT_PERCENT).min(unused),
        )
    }

    /// The next size of the caches, in percent of their full size. They halve while the pool has little `free`
    /// memory, and grow back slowly.
    pub(super) fn cache_percent(&self, percent: usize, free: u64, limits: Limits) -> usize {
        let is_exhausted = limits.slack == self.percent(SLACK_PERCENT);
        if is_exhausted || free < self.percent(CACHE_HEADROOM_PERCENT) {
            percent / 2
        } else {
            100.min(percent + 5)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUDGET: Budget = Budget {
        limit: 1000,
        planned: 300,
        caches: 250,
        entry: 100,
        fixed: 0,
    };

    fn limits(resident: u64, shared: u64, promised: u64) -> Limits {
        let granted = Grant {
            shared,
            reserved: 0,
            promised,
        };
        BUDGET.limits(Some(resident), granted, Uploads::default())
    }

    #[test]
    fn example_of_the_module_comment_holds() {
        for (resident, pool, caches, refuses) in [
            (500, 410, 100, false),
            (670, 240, 50, false),
            (730, 180, 50, false),
            (800, 110, 50, true),
        ] {
            let limits = limits(resident, 200, 50);
            let percent = BUDGET.cache_percent(100, limits.shared.saturating_sub(200), limits);
            assert_eq!(
                (limits.shared, percent, limits.slack != UNLIMITED),
                (pool, caches, refuses)
            );
        }
    }

    #[test]
    fn nothing_waits_below_70_percent_whatever_the_accounts_hold() {
        for (resident, shared) in (0..=700).flat_map(|resident| [(resident, 0), (resident, 50_000)]) {
            let limits = limits(resident, shared, 0);
            assert!(limits.shared >= shared + 60 && limits.slack == UNLIMITED);
            assert_eq!(BUDGET.cache_percent(100, limits.shared - shared, limits), 100);
        }
    }

    #[test]
    fn largest_demand_fits_on_an_idle_member() {
        for fixed in 0..=820 {
            let budget = Budget { fixed, ..BUDGET };
            assert!(budget.max_demand() <= limits(fixed, 0, 0).shared, "{fixed}");
        }
    }

    #[test]
    fn promised_memory_makes_demands_wait_but_refuses_none() {
        let limits = limits(100, 800, 800);
        assert!(limits.shared < 800 && limits.slack == UNLIMITED);
    }

    #[test]
    fn waiting_requests_cannot_fill_the_memory_of_arriving_ones() {
        for (resident, arriving) in (0..=1000).flat_map(|resident| (0..=760).map(move |n| (resident, n))) {
            let granted = Grant {
                shared: arriving,
                reserved: 0,
                promised: arriving,
            };
            let uploads = Uploads {
                held: arriving,
                arriving,
            };
            let is_bounded = BUDGET.limits(Some(resident), granted, uploads).slack != UNLIMITED;
            assert_eq!(is_bounded, resident + arriving > 820, "{resident} + {arriving}");
        }
    }

    #[test]
    fn uploads_leave_headroom_only_while_they_hold_most_of_the_pool() {
        for (held, arriving) in (0..=600).flat_map(|held| [(held, held), (held, held / 10)]) {
            let granted = Grant {
                shared: 600,
                reserved: 0,
                promised: arriving,
            };
            let limits = BUDGET.limits(Some(700 - arriving), granted, Uploads { held, arriving });
            let expected = if held > 300 {
                (600, 60 + arriving.min(60))
            } else {
                (660, 0)
            };
            assert_eq!((limits.shared, limits.headroom), expected, "{arriving} of {held}");
        }
    }

    #[test]
    fn caches_shrink_before_demands_wait() {
        let limits = limits(720, 400, 0);
        assert!(limits.shared > 400);
        assert_eq!(BUDGET.cache_percent(100, limits.shared - 400, limits), 50);
    }

    #[test]
    fn exhausted_member_keeps_a_small_pool_and_no_caches() {
        let limits = limits(950, 10, 0);
        assert_eq!((limits.shared, limits.slack), (40, 10));
        assert_eq!(BUDGET.cache_percent(1, 110, limits), 0);
    }

    #[test]
    fn underestimated_grants_stop_when_memory_is_exhausted() {
        for error in 1..=4 {
            let mut granted = 0;
            let resident = |granted| 700 + granted * error;
            while granted < limits(resident(granted), granted, 0).shared {
                granted += 1;
            }
            assert!(resident(granted) < 900, "{error} times the estimate");
        }
    }
}
