//! Limits on the work of one read, and the division of a read into slices.
//!
//! The index does not store value sizes. So a read starts with one key-value pair, and the size of each slice
//! determines how many pairs the next slice may contain. No lock is held between slices, so a read can pause
//! or abort there.

use std::sync::Arc;

/// Target size of a slice. Copying this many bytes takes about 0.1 ms.
pub const SLICE_BYTES: usize = 128 << 10;
/// The maximum factor by which the number of key-value pairs grows from one slice to the next, because later
/// values may be larger.
const MAX_GROWTH: usize = 4;

/// Limits shared by all reads of a [`View`](super::View). The default is unlimited.
#[derive(Clone, Default)]
pub struct ReadBudget {
    /// Once more than this many bytes have been loaded, the next slice fails with
    /// [`OverBudget`](crate::storage::Error::OverBudget).
    pub max_bytes: Option<u64>,
    /// A read that collects more than this many keys fails with the same error. Deleted keys and keys that
    /// are only counted are not charged.
    pub max_keys: Option<usize>,
    /// If set, the read is a bulk read and this callback runs after each slice. A bulk read does not fill the
    /// cache of key-value pairs.
    pub pause: Option<Arc<dyn Fn() + Send + Sync>>,
}

/// Calls `read` with consecutive slices of `items`, each at most `max_len` long. `read` returns the number of
/// bytes that it read.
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
