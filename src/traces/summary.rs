//! The parts of a request that a warning may show. They never include a value.

use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;

use smallvec::SmallVec;

/// Longer keys are truncated.
const MAX_KEY_BYTES: usize = 128;

/// A copy, because a reference would keep the whole request in memory.
type Excerpt = SmallVec<u8, 32>;

#[derive(Debug, Default)]
pub struct RequestSummary {
    pub received_bytes: AtomicU64,
    range: OnceLock<[Excerpt; 2]>,
}

impl RequestSummary {
    /// Records the request's first key range.
    pub fn set_range(&self, key: &[u8], range_end: &[u8]) {
        let excerpt = |key: &[u8]| Excerpt::from(&key[..key.len().min(MAX_KEY_BYTES + 1)]);
        self.range.get_or_init(|| [excerpt(key), excerpt(range_end)]);
    }

    /// The key and the end of the range, or their beginnings.
    pub fn range_bytes(&self) -> [&[u8]; 2] {
        [0, 1].map(|at| self.range.get().map_or(&[][..], |range| &range[at]))
    }

    /// The key and the end of the range, in printable ASCII.
    pub fn range(&self) -> [Option<String>; 2] {
        [0, 1].map(|at| {
            let key = self
                .range
                .get()
                .map(|range| &range[at])
                .filter(|key| !key.is_empty())?;
            let (shown, rest) = key.split_at(key.len().min(MAX_KEY_BYTES));
            Some(format!(
                "{}{}",
                shown.escape_ascii(),
                if rest.is_empty() { "" } else { "..." }
            ))
        })
    }
}
