//! Decides when the memory pool borrows the memory of the caches. This module has no I/O and no clock.
//!
//! Many small demands can take turns, so a flood of them leaves the caches alone. Only a single demand that
//! exceeds the pool starts a loan.

use super::pool::max_permit;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Loan {
    #[default]
    None,
    /// The caches are empty, and the pool has their memory.
    Open,
    /// The pool has shrunk again. The caches stay empty until its use has shrunk too.
    Closing,
}

/// The state of the pool, in bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Usage {
    /// The capacity without a loan.
    pub capacity: u64,
    pub used: u64,
    pub largest_waiting: u64,
    /// The most that one connection holds.
    pub largest_held: u64,
}

impl Loan {
    pub fn next(self, usage: Usage) -> Loan {
        let max = max_permit(usage.capacity);
        match self {
            _ if usage.largest_waiting > max => Loan::Open,
            Loan::Open if usage.largest_held > max => Loan::Open,
            Loan::Open => Loan::Closing,
            Loan::Closing if usage.used > usage.capacity => Loan::Closing,
            Loan::Closing | Loan::None => Loan::None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loan_lasts_from_an_oversized_demand_until_its_memory_is_back() {
        let mut loan = Loan::None;
        for (used, largest_waiting, largest_held, expected) in [
            (1050, 500, 870, Loan::None),
            (10, 900, 10, Loan::Open),
            (1400, 0, 900, Loan::Open),
            (1400, 500, 500, Loan::Closing),
            (1100, 500, 500, Loan::Closing),
            (900, 500, 500, Loan::None),
        ] {
            loan = loan.next(Usage {
                capacity: 1000,
                used,
                largest_waiting,
                largest_held,
            });
            assert_eq!(loan, expected, "{used} used");
        }
    }
}
