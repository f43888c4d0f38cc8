//! Limits on the work of one read.
//!
//! The index has the size of every version, so a read that would exceed its budget fails before it loads
//! anything.

/// The bytes that a read handles at once, such as under one lock. Copying them takes about 0.1 ms.
pub const SLICE_BYTES: usize = 128 << 10;

/// Limits shared by all reads of a [`View`](crate::mvcc::View). The default is unlimited.
#[derive(Debug, Clone, Copy, Default)]
pub struct ReadBudget {
    /// A read fails with [`OverBudget`](crate::storage::Error::OverBudget) if it needs another key-value pair
    /// after this many bytes. So one value always fits, whatever its size.
    pub max_bytes: Option<u64>,
    /// A read that collects more than this many keys fails with the same error. Deleted keys and keys that
    /// are only counted are not charged.
    pub max_keys: Option<usize>,
}
