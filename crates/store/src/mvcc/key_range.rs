//! Key ranges of requests.

use std::ops::Bound;

use bytes::Bytes;

use super::index::Bounds;
use super::index::split_key::SplitKey;

/// The keys that a request selects, following etcd's conventions.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct KeyRange {
    start: Bound<Bytes>,
    end: Bound<Bytes>,
}

impl KeyRange {
    /// An empty `range_end` selects only `key`. A single zero byte selects all keys greater than or equal to
    /// `key`. Any other value is the exclusive end of the range.
    pub fn new(key: &Bytes, range_end: &Bytes) -> KeyRange {
        let end = match &range_end[..] {
            [] => Bound::Included(key.clone()),
            [0] => Bound::Unbounded,
            _ => Bound::Excluded(range_end.clone()),
        };
        KeyRange {
            start: Bound::Included(key.clone()),
            end,
        }
    }

    pub fn contains(&self, key: &Bytes) -> bool {
        use std::ops::RangeBounds;
        RangeBounds::<Bytes>::contains(&(self.start.as_ref(), self.end.as_ref()), key)
    }

    /// The bytes of both bounds.
    pub(super) fn size(&self) -> usize {
        let len = |bound: &Bound<Bytes>| match bound {
            Bound::Included(key) | Bound::Excluded(key) => key.len(),
            Bound::Unbounded => 0,
        };
        len(&self.start) + len(&self.end)
    }

    /// Returns the key if the range selects a single key.
    pub(super) fn single_key(&self) -> Option<&Bytes> {
        match (&self.start, &self.end) {
            (Bound::Included(start), Bound::Included(end)) if start == end => Some(start),
            _ => None,
        }
    }

    /// Returns the bounds for a range query on a map, or `None` if they are inverted, which would make the
    /// map panic.
    pub(super) fn bounds(&self) -> Option<Bounds<'_>> {
        let inverted = match (&self.start, &self.end) {
            (Bound::Included(start), Bound::Excluded(end)) => start >= end,
            (Bound::Excluded(start), Bound::Excluded(end)) => start >= end,
            (Bound::Excluded(start), Bound::Included(end)) => start >= end,
            _ => false,
        };
        let start = self.start.as_ref();
        let end = self.end.as_ref();
        (!inverted).then(|| (start.map(|key| &key[..]), end.map(|key| &key[..])))
    }

    /// The part of the range from a key on.
    pub(crate) fn rest_from(&self, key: Bytes) -> KeyRange {
        KeyRange {
            start: Bound::Included(key),
            end: self.end.clone(),
        }
    }

    /// The part of the range after a key.
    pub(crate) fn rest_after(&self, key: SplitKey<'_>) -> KeyRange {
        KeyRange {
            start: Bound::Excluded(key.to_bytes()),
            end: self.end.clone(),
        }
    }
}
