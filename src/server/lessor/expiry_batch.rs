//! How many expired leases are revoked at once.
//!
//! Expiry has no fixed rate: clients could exceed any rate with their grants, and the lock of a dead client
//! would then wait for an ever longer backlog. The leader instead proposes the next batch as soon as the last
//! one is applied. Other writes enter the log in between, so each waits for at most one batch.

use bytes::Bytes;

/// The maximum number of leases in a batch.
pub const MAX_LEASES: usize = 8192;
/// A batch ends with the lease that brings it to this many keys.
const MAX_KEYS: usize = 16_384;

/// Returns how many of these leases form the next batch. `next_key` returns the first key of a lease that is
/// not less than the given one.
pub fn length(ids: impl Iterator<Item = i64>, next_key: impl Fn(i64, &[u8]) -> Option<Bytes>) -> usize {
    let mut leases = 0;
    let mut room = MAX_KEYS;
    for id in ids.take(MAX_LEASES) {
        let keys = std::iter::successors(next_key(id, &[]), |key| next_key(id, &[&key[..], &[0]].concat()));
        room -= keys.take(room).count();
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
    fn length_with(keys: u32) -> usize {
        length(1.., |_, from| {
            let next = from.first_chunk().map_or(0, |last| u32::from_be_bytes(*last) + 1);
            (next < keys).then(|| Bytes::copy_from_slice(&next.to_be_bytes()))
        })
    }

    #[test]
    fn batch_is_limited_by_leases_and_by_keys() {
        assert_eq!(
            [0, 1, 1000, u32::MAX].map(length_with),
            [MAX_LEASES, MAX_LEASES, 17, 1]
        );
    }
}
