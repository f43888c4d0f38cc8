//! How much of its volume a member spends on overhead: the log, garbage and free space.
//!
//! All sizes are multiples of the log's segment size, which is 16 MiB on a volume of 2 GiB or more, and 1/128 of a smaller
//! one. So a small volume has the same share left for data as one of 2 GiB.
//!
//! ```text
//!   free space, in segments
//!   16   the reserve: writes that add data are refused
//!    3   garbage collection pauses until a snapshot has released what it freed
//!    2   the floor: the log accepts nothing
//!    1   no snapshot is taken
//! ```

const MIN_SEGMENT_BYTES: u64 = 1 << 20;
const MAX_SEGMENT_BYTES: u64 = 16 << 20;
const SEGMENTS_PER_VOLUME: u64 = 128;
/// The newest value file is never collected, so it must be a small part of the quota.
const VALUE_FILES_PER_QUOTA: u64 = 16;
const MIN_VALUE_FILE_BYTES: u64 = 64 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskBudget {
    /// Size of a segment of the log.
    pub segment_bytes: u64,
    /// Size of a full value file.
    pub value_file_bytes: u64,
}

/// For a large volume and no quota.
impl Default for DiskBudget {
    fn default() -> Self {
        DiskBudget::new(u64::MAX, None)
    }
}

impl DiskBudget {
    /// `quota`: the limit on the size of the applied state, if there is one.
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

    /// Free space that garbage collection needs, as it copies live values before their file is removed.
    pub fn gc_floor(&self) -> u64 {
        3 * self.segment_bytes
    }

    /// Free space that the log needs to accept entries: its next segment, and room for a snapshot that lets it be purged.
    pub fn log_floor(&self) -> u64 {
        2 * self.segment_bytes
    }

    /// Growth of the log that is worth a snapshot of a small state. As much is kept after a snapshot.
    pub fn snapshot_interval(&self) -> u64 {
        4 * self.segment_bytes
    }

    /// Size of the log up to which it is kept for members that are catching up. It grows with the state, as sending a
    /// snapshot takes that much longer.
    pub fn max_log_bytes(&self, state_bytes: u64) -> u64 {
        12 * self.segment_bytes + 2 * state_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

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
