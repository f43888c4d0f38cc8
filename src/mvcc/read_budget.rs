//! What one read may take, and the slices that it is made in.
//!
//! The index does not know how large values are. So a read begins with one pair, and each slice decides how many pairs the
//! next one may have. Between two slices no lock is held: there a read can pause, or give up.

use std::sync::Arc;

/// Bytes that a slice should have: copying them takes about a tenth of a millisecond.
pub const SLICE_BYTES: usize = 128 << 10;
/// A slice has at most so many times the pairs of the one before it, as larger ones may follow.
const MAX_GROWTH: usize = 4;

/// What the reads of a [`View`](super::View) may take together. By default, anything.
#[derive(Clone, Default)]
pub struct ReadBudget {
    /// Once more bytes were loaded, the next slice fails with [`OverBudget`](crate::storage::Error::OverBudget).
    pub max_bytes: Option<u64>,
    /// A read that collects more keys fails in the same way. Deleted keys and keys that are only counted are free.
    pub max_keys: Option<usize>,
    /// Makes it a bulk read, and is called after each of its slices. Such a read leaves the cache of pairs to others.
    pub pause: Option<Arc<dyn Fn() + Send + Sync>>,
}

/// Calls `read` with one slice of `items` after the other, each of `max_len` at most. It returns the bytes that it has read.
pub(super) fn in_slices<T, E>(
    mut items: &[T],
    max_len: usize,
    mut read: impl FnMut(&[T]) -> Result<usize, E>,
) -> Result<(), E> {
    let mut len = 1;
    while !items.is_empty() {
        let (slice, rest) = items.split_at(len.min(items.len()));
        let fitting = SLICE_BYTES * slice.len() / read(slice)?.max(1);
        (items, len) = (rest, fitting.clamp(1, max_len.min(MAX_GROWTH * len)));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lengths(sizes: &[usize]) -> Vec<usize> {
        let mut lengths = Vec::new();
        let Ok(()) = in_slices::<_, std::convert::Infallible>(sizes, 50, |slice| {
            lengths.push(slice.len());
            Ok(slice.iter().sum())
        });
        lengths
    }

    #[test]
    fn slices_grow_while_pairs_are_small() {
        assert_eq!(lengths(&[0; 130]), [1, 4, 16, 50, 50, 9]);
        assert_eq!(lengths(&[SLICE_BYTES / 8; 21]), [1, 4, 8, 8]);
        assert_eq!(lengths(&[&[1][..], &[9 * SLICE_BYTES; 6]].concat()), [1, 4, 1, 1]);
    }
}
