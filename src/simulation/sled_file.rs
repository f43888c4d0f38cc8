//! A model of the size of sled's files.
//!
//! sled appends every batch, and reuses old space only once its files are several times as large as their contents.
//! It grows them in whole segments of its own, and never shrinks them. New files are about 1.5 times as large as their
//! contents.

use super::plan::Plan;

/// What a batch appends besides its new contents: rewritten pages and headers.
const BATCH_BYTES: u64 = 256;
/// The segments that even an empty tree cycles through.
const SPARE_SEGMENTS: u64 = 3;

#[derive(Clone, Copy)]
pub struct SledFile {
    segment_bytes: u64,
    /// The multiple of the contents at which the file stops growing.
    factor: u64,
    /// The size of the keys and values.
    contents: u64,
    /// The end of the written part.
    end: u64,
}

impl SledFile {
    pub fn empty(plan: &Plan) -> SledFile {
        SledFile {
            // sled's segments have 512 KiB, and those of the log at least 1 MiB.
            segment_bytes: plan.segment_bytes / 2,
            factor: plan.disk.sled_factor,
            contents: 0,
            end: 0,
        }
    }

    /// The file after a batch that leaves the tree with this many bytes.
    pub fn after_batch(self, contents: u64) -> SledFile {
        let appended = BATCH_BYTES + contents.saturating_sub(self.contents) * 3 / 2;
        let limit = self.factor * contents + SPARE_SEGMENTS * self.segment_bytes;
        SledFile {
            contents,
            end: (self.end + appended).min(limit).max(self.end),
            ..self
        }
    }

    pub fn length(self) -> u64 {
        self.end.max(1).next_multiple_of(self.segment_bytes)
    }
}
