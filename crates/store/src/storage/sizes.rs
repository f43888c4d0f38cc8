//! The sizes of the store's chunks, slices and steps.
//!
//! No size affects the result of a command or a read, and data that was written with some sizes opens with any
//! others. Tests and the simulator use [`Sizes::SMALL`], so that a few keys are enough to split a leaf, resume
//! a slice or fill a value file. The sizes are passed at run time because `cfg(test)` applies to one crate
//! only, and a Cargo feature would also change the binary that the process tests run.

/// The sizes at which the store divides its data and its work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sizes {
    /// Elements in a chunk of the queues of log entries and recent versions. A power of two.
    pub(crate) chunk_len: usize,
    /// Values of at least this many bytes are stored in the value log, as are all blocks of versions.
    pub(crate) large_value_bytes: usize,
    /// Approximate bytes of records per write to the value log.
    pub(crate) value_write_bytes: usize,
    /// The largest readahead window of the value log. A larger value is still read in full.
    pub(crate) readahead_bytes: usize,
    /// Tree entries that one step of the value log's garbage collection visits.
    pub(crate) gc_step_entries: usize,
    /// Bytes that one such step moves, and that one step of the rewrite of blocks writes.
    pub(crate) gc_step_bytes: usize,
    /// A store with fewer bytes is collected after every compaction.
    pub(crate) gc_deferring_bytes: u64,
    /// Keys in a full leaf of the index.
    pub(crate) leaf_keys: usize,
    /// Leaves that a count visits each time it takes the store's lock.
    pub(crate) leaves_per_lock: usize,
    /// The most memory for one sorted run while the index is built.
    pub(crate) index_run_bytes: usize,
    /// Keys that share this many eight-byte words are sorted by comparing whole keys, which bounds recursion.
    pub(crate) index_sort_words: usize,
    /// Keys that one slice of a range deletion visits.
    pub(crate) delete_slice_keys: usize,
    /// A command with fewer changes packs no tombstones, so that it shares a block with other commands.
    pub(crate) min_packing_changes: u32,
    /// Bytes that one slice of a defragmentation copies.
    pub(crate) defrag_slice_bytes: usize,
    /// Bytes of blocks that a backup copies out of the tree, so that it need not pin their versions.
    pub(crate) backup_copy_bytes: usize,
    /// The average number of versions in a cached segment of an encoded range.
    pub(crate) segment_versions: u64,
    /// A step of a usage scan ends once its children take this much memory.
    pub(crate) usage_batch_bytes: usize,
}

impl Sizes {
    /// The sizes of a real member.
    pub const REAL: Sizes = Sizes {
        chunk_len: 512,
        large_value_bytes: 512,
        value_write_bytes: 1 << 20,
        readahead_bytes: 256 << 10,
        gc_step_entries: 4096,
        gc_step_bytes: 2 << 20,
        gc_deferring_bytes: 64 << 20,
        leaf_keys: 64,
        leaves_per_lock: 256,
        index_run_bytes: 16 << 20,
        index_sort_words: 32,
        delete_slice_keys: 1000,
        min_packing_changes: 256,
        defrag_slice_bytes: 1 << 20,
        backup_copy_bytes: 2 << 20,
        segment_versions: 32,
        usage_batch_bytes: 256 << 10,
    };

    /// The sizes for tests and the simulator.
    pub const SMALL: Sizes = Sizes {
        chunk_len: 4,
        large_value_bytes: 20,
        value_write_bytes: 1 << 10,
        readahead_bytes: 1 << 10,
        gc_step_entries: 16,
        gc_step_bytes: 256,
        gc_deferring_bytes: 4 << 20,
        leaf_keys: 4,
        leaves_per_lock: 2,
        index_run_bytes: 16 << 10,
        index_sort_words: 2,
        delete_slice_keys: 5,
        min_packing_changes: 3,
        defrag_slice_bytes: 500,
        backup_copy_bytes: 20_000,
        segment_versions: 4,
        usage_batch_bytes: 1,
    };

    /// The sizes of a real member whose disk is simulated at a smaller scale: each step writes this many times less.
    pub const fn scaled_down(scale: usize) -> Sizes {
        Sizes {
            value_write_bytes: Sizes::REAL.value_write_bytes / scale,
            gc_step_entries: Sizes::REAL.gc_step_entries / scale,
            gc_step_bytes: Sizes::REAL.gc_step_bytes / scale,
            gc_deferring_bytes: Sizes::REAL.gc_deferring_bytes / scale as u64,
            defrag_slice_bytes: Sizes::REAL.defrag_slice_bytes / scale,
            ..Sizes::REAL
        }
    }
}
