//! How many expired leases are revoked at once.
//!
//! Expiry has no fixed rate: clients could exceed any rate with their grants, and the lock of a dead client
//! would then wait for an ever longer backlog. The leader instead proposes the next batch as soon as the last
//! one is applied. Other writes enter the log in between, so each waits for at most one batch.

/// The maximum number of leases in a batch.
pub const MAX_LEASES: usize = 8192;
/// A batch ends with the lease that brings it to this many keys.
const MAX_KEYS: usize = 16_384;

/// Returns how many of these leases form the next batch. `count_keys` counts a lease's keys up to a maximum.
pub fn length(ids: impl Iterator<Item = i64>, count_keys: impl Fn(i64, usize) -> usize) -> usize {
    let mut leases = 0;
    let mut room = MAX_KEYS;
    for id in ids.take(MAX_LEASES) {
        room -= count_keys(id, room);
        leases += 1;
        if room == 0 {
            break;
        }
    }
    leases
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The length of a batch of leases with this many keys each.
    fn length_with(keys: usize) -> usize {
        length(1.., |_, max| keys.min(max))
    }

    #[test]
    fn batch_is_limited_by_leases_and_by_keys() {
        assert_eq!(
            [0, 1, 1000, usize::MAX].map(length_with),
            [MAX_LEASES, MAX_LEASES, 17, 1]
        );
    }
}
