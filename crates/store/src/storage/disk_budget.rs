//! Limits on the disk space that a member uses for overhead: the log, garbage and reserved free space.
//!
//! All sizes are multiples of the log's segment size, which is 16 MiB on a volume of 2 GiB or more, and 1/128
//! of the volume otherwise. A small volume therefore has the same fraction available for data as a 2 GiB
//! volume.

const MIN_SEGMENT_BYTES: u64 = 1 << 20;
const MAX_SEGMENT_BYTES: u64 = 16 << 20;
const SEGMENTS_PER_VOLUME: u64 = 128;
/// The newest value file is normally not garbage-collected, so it must be a small fraction of the quota.
const VALUE_FILES_PER_QUOTA: u64 = 16;
const MIN_VALUE_FILE_BYTES: u64 = 64 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskBudget {
    /// Size of a log segment.
    pub segment_bytes: u64,
    /// Size of a full value file.
    pub value_file_bytes: u64,
}

/// The budget for a large volume without a quota.
impl Default for DiskBudget {
    fn default() -> Self {
        DiskBudget::new(u64::MAX, None)
    }
}

impl DiskBudget {
    /// Computes the budget. `quota` is the optional limit on the size of the applied state.
    pub fn new(volume_bytes: u64, quota: Option<u64>) -> DiskBudget {
        let segment_bytes = (volume_bytes / SEGMENTS_PER_VOLUME).clamp(MIN_SEGMENT_BYTES, MAX_SEGMENT_BYTES);
        let by_quota = quota.unwrap_or(u64::MAX) / VALUE_FILES_PER_QUOTA;
        DiskBudget {
            segment_bytes,
            value_file_bytes: by_quota.clamp(MIN_VALUE_FILE_BYTES, 4 * segment_bytes),
        }
    }

    /// The default of `--disk-reserve-bytes`.
    pub fn reserve(&self) -> u64 {
        16 * self.segment_bytes
    }

    /// An upper bound for the disk space of an entry in the log. A segment's end stays unused if the next
    /// entry does not fit, which doubles the cost of an entry of half a segment.
    pub fn log_bytes_of(&self, entry_bytes: u64) -> u64 {
        entry_bytes + entry_bytes.min(2 * entry_bytes * entry_bytes / self.segment_bytes)
    }

    /// Bytes of log growth that trigger a snapshot when the state is small. The same amount of log is
    /// retained after a snapshot.
    pub fn snapshot_interval(&self) -> u64 {
        4 * self.segment_bytes
    }

    /// Maximum size of the log that is retained for members that are catching up. The limit grows with the
    /// state, because a larger snapshot takes longer to send.
    pub fn max_log_bytes(&self, state_bytes: u64) -> u64 {
        12 * self.segment_bytes + 2 * state_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn entries_that_fill_a_segment_are_charged_for_all_of_it() {
        let budget = DiskBudget::new(0, None);
        for bytes in (1000..2 * MIB).step_by(1000) {
            let entries = (budget.segment_bytes / bytes).max(1);
            // Allow for rounding.
            assert!(
                entries * (budget.log_bytes_of(bytes) + 1) >= budget.segment_bytes,
                "{bytes}"
            );
        }
        assert_eq!(budget.log_bytes_of(100), 100);
    }

    #[test]
    fn sizes_scale_with_the_volume_and_the_quota() {
        let sizes = |volume, quota| {
            let budget = DiskBudget::new(volume * MIB, Some(quota * MIB));
            [budget.segment_bytes, budget.value_file_bytes, budget.reserve()].map(|bytes| bytes / MIB)
        };
        assert_eq!(sizes(100_000, 2048), [16, 64, 256]);
        assert_eq!(sizes(100_000, 32), [16, 2, 256]);
        assert_eq!(sizes(256, 2048), [2, 8, 32]);
        assert_eq!(sizes(64, 2048), [1, 4, 16]);
    }
}
