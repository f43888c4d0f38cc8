//! Caches long ranges in their encoded form, in segments.
//!
//! Adjacent keys are usually written at different times, so their key-value pairs are scattered in memory and
//! a long range read takes a CPU cache miss for each. A repeated read copies a few encoded segments instead.
//! Segment boundaries must not depend on where a range starts, or shift when a key is inserted or deleted. So
//! they are content-defined: one in `segment_versions` versions starts a segment, chosen by the hash of its
//! revision (as in A. Muthitacharoen et al., "A low-bandwidth network file system", 2001, 3.1).
//!
//! ```text
//! a range            7.0  3.0 | 12.0  5.0  9.0 | 4.0  8.0  6.0 | 2.0  11.0        | starts a segment
//! cached segments               12.0  5.0  9.0   4.0  8.0  6.0                    both ends are in the range
//! ```
//!
//! A segment is identified by all of its versions, which are immutable, so nothing is ever invalidated. A put
//! only causes the key's segment to be encoded again on the next read.

use std::ops::Range;

use bytes::{BufMut, Bytes, BytesMut};

use super::cache::ClockCache;
use super::pair;
use crate::mvcc::{Revision, SLICE_BYTES, Versions, View};
use crate::storage::{Error, Result};

/// Typical size of a segment in bytes.
const SEGMENT_BYTES: usize = 4 << 10;
/// Maximum number of bytes to reserve in advance. Unused capacity costs nothing, whereas growing the buffer
/// copies it while the store's lock is held.
const MAX_RESERVE: usize = 16 << 20;

/// Key-value pairs encoded as the `kvs` field of a `RangeResponse`.
#[derive(Debug)]
pub(crate) struct EncodedSegment {
    revisions: Box<[Revision]>,
    /// Reference-counted, so that it can be copied outside the lock.
    encoded: Bytes,
}

pub(crate) fn cache(capacity: usize) -> ClockCache<EncodedSegment> {
    ClockCache::new(capacity, SEGMENT_BYTES)
}

impl View {
    /// Returns the test of whether a version begins a segment.
    fn segment_starts(&self) -> impl Fn(&Revision) -> bool + use<> {
        let threshold = u64::MAX / self.store.sizes().segment_versions;
        move |revision| revision.fibonacci_hash() < threshold
    }

    /// Appends the key-value pairs of revisions returned by `find`, in the same order, as the `kvs` field of a
    /// `RangeResponse`. They are part of a range that has `total` keys. Returns how many were encoded before the
    /// view's budget was exhausted.
    pub fn encode(&self, revisions: &[Revision], total: usize, out: &mut BytesMut) -> Result<usize> {
        let begins_segment = self.segment_starts();
        let mut at = 0;
        let mut encoded = 0;
        for segment in revisions.chunk_by(|_, next| !begins_segment(next)) {
            let end = at + segment.len();
            if end < revisions.len()
                && let Some(cached) = self.cached(segment)
            {
                encoded = self.encode_uncached(revisions, encoded..at, total, out)?;
                if self.bytes_left().is_err() {
                    return Ok(encoded);
                }
                let typical = cached.len() / segment.len() + pair::OVERHEAD;
                self.reserve(out, cached.len(), typical * (revisions.len() - at));
                out.put_slice(&cached);
                self.end_slice(cached.len());
                encoded = end;
            }
            at = end;
        }
        self.encode_uncached(revisions, encoded..at, total, out)
    }

    /// The cached encoding of a segment.
    fn cached(&self, segment: &[Revision]) -> Option<Bytes> {
        let begins_segment = self.segment_starts();
        let first = segment.first().filter(|first| begins_segment(first))?;
        let mut segments = self.store.encoded_ranges();
        let entry = segments
            .get(*first)
            .filter(|entry| *entry.revisions == *segment)?;
        Some(entry.encoded.clone())
    }

    /// Encodes `revisions[range]`, and caches the complete segments in it. Returns the position reached.
    fn encode_uncached(
        &self,
        revisions: &[Revision],
        range: Range<usize>,
        total: usize,
        out: &mut BytesMut,
    ) -> Result<usize> {
        let begins_segment = self.segment_starts();
        let mut starts = Vec::new();
        let mut at = range.start;
        let loaded = self.load_each(&revisions[range], &mut |pair| {
            if begins_segment(&revisions[at]) {
                starts.push((at, out.len()));
            }
            // The key-value pairs of one range are often similar in size.
            let size = pair::max_encoded_len(pair);
            self.reserve(out, size, size.saturating_mul(revisions.len() - at));
            pair::encode_in_range(pair, out);
            at += 1;
        });
        match loaded {
            Ok(()) | Err(Error::OverBudget) => {}
            Err(error) => return Err(error),
        }
        let expected = (out.len() / at.max(1)).saturating_mul(total);
        if expected > self.store.options.encoded_range_bytes {
            // The range is larger than the cache, so its end would evict its beginning.
            return Ok(at);
        }
        if revisions.get(at).is_some_and(begins_segment) {
            starts.push((at, out.len()));
        }
        for ends in starts.windows(2) {
            let versions = ends[0].0..ends[1].0;
            let bytes = ends[0].1..ends[1].1;
            self.insert_segment(&revisions[versions], &out[bytes]);
        }
        Ok(at)
    }

    fn insert_segment(&self, segment: &[Revision], encoded: &[u8]) {
        let size = size_of::<EncodedSegment>() + size_of_val(segment) + encoded.len();
        self.store
            .encoded_ranges()
            .insert(segment[0], size, || EncodedSegment {
                revisions: segment.into(),
                encoded: Bytes::copy_from_slice(encoded),
            });
    }

    /// Ensures that `size` more bytes fit. If the buffer must grow, it grows by the `expected` size, as far as
    /// the budget allows.
    fn reserve(&self, out: &mut BytesMut, size: usize, expected: usize) {
        if out.capacity() - out.len() < size {
            let max = self.bytes_left().unwrap_or(0).min(MAX_RESERVE) + SLICE_BYTES;
            out.reserve(expected.min(max).max(size));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};

    use super::*;
    use crate::mvcc::{KeyRange, Options, Store};
    use crate::storage::MemoryEngine;

    fn store(options: Options) -> Arc<Store> {
        Store::open(Arc::new(MemoryEngine::default()), options).unwrap().0
    }

    fn key(number: usize) -> Bytes {
        format!("{number:03}").into()
    }

    fn put(store: &Arc<Store>, number: usize, length: usize) {
        let mut write = store.write();
        write.put(key(number), vec![b'v'; length].into(), 0);
        write.finish();
        store.publish(Bytes::new());
    }

    fn find(view: &View, keys: Range<usize>, at: i64) -> Vec<Revision> {
        let mut found = Vec::new();
        let range = KeyRange::new(&key(keys.start), &key(keys.end));
        view.find(&range, at, &mut |_, meta| found.push(meta.revision));
        found
    }

    fn encoded(view: &View, revisions: &[Revision]) -> BytesMut {
        let mut out = BytesMut::from(&b"head"[..]);
        let count = view.encode(revisions, revisions.len(), &mut out).unwrap();
        assert_eq!(count, revisions.len());
        out
    }

    /// Number of complete segments in a range, and how many of them are cached.
    fn segments(view: &View, revisions: &[Revision]) -> (usize, usize) {
        let begins_segment = view.segment_starts();
        let mut segments: Vec<_> = revisions.chunk_by(|_, next| !begins_segment(next)).collect();
        segments.pop();
        segments.retain(|segment| begins_segment(&segment[0]));
        let cached = segments
            .iter()
            .filter(|segment| view.cached(segment).is_some())
            .count();
        (segments.len(), cached)
    }

    /// Reads ranges of all lengths at current and past revisions, interleaved with writes, using large and
    /// small caches.
    #[test]
    fn encoded_range_is_independent_of_cache_contents() {
        for (seed, encoded_range_bytes) in [(1, 1 << 20), (2, 20_000), (3, 0)] {
            let mut rng = StdRng::seed_from_u64(seed);
            let options = Options::small();
            let store = store(Options {
                encoded_range_bytes,
                ..options
            });
            for _ in 0..2000 {
                put(&store, rng.random_range(0..200), rng.random_range(0..100));
                let view = store.view();
                let from = rng.random_range(0..200);
                let at = view.revision() - rng.random_range(0..5).min(view.revision() - 1);
                let revisions = find(&view, from..rng.random_range(from..=200), at);
                let mut expected = BytesMut::from(&b"head"[..]);
                let encode = &mut |pair: &_| pair::encode_in_range(pair, &mut expected);
                view.load_each(&revisions, encode).unwrap();
                assert_eq!(encoded(&view, &revisions), expected, "seed {seed}");
            }
        }
    }

    #[test]
    fn put_invalidates_at_most_two_segments() {
        let store = store(Options::small());
        (0..200).for_each(|number| put(&store, number * 7 % 200, 9));
        let view = store.view();
        let all = find(&view, 0..200, view.revision());
        assert_eq!(segments(&view, &all).1, 0);
        encoded(&view, &all);
        let (complete, cached) = segments(&view, &all);
        assert!(complete > 20 && cached == complete, "{cached} of {complete}");
        for number in 0..200 {
            put(&store, number, 9);
            let view = store.view();
            let all = find(&view, 0..200, view.revision());
            let (complete, cached) = segments(&view, &all);
            assert!(complete - cached <= 2, "{cached} of {complete}");
            encoded(&view, &all);
        }
    }

    #[test]
    fn ranges_with_different_starts_share_segments() {
        let store = store(Options::small());
        (0..200).for_each(|number| put(&store, number * 7 % 200, 9));
        let view = store.view();
        encoded(&view, &find(&view, 0..200, view.revision()));
        for from in 0..200 {
            let (complete, cached) = segments(&view, &find(&view, from..200, view.revision()));
            assert_eq!(cached, complete);
        }
    }
}
