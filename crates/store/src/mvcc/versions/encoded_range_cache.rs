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
use super::pair::{self, PairHandle};
use crate::mvcc::View;
use crate::mvcc::read::version_reader::Caching;
use crate::storage::Result;

/// Typical size of a segment in bytes.
const SEGMENT_BYTES: usize = 4 << 10;
/// A large version counts as one version for each of this many bytes. Otherwise a segment of large values could
/// be longer than a piece of a streamed response, which caches only the segments that it contains.
const VERSION_BYTES: u32 = 256;

/// Key-value pairs encoded as the `kvs` field of a `RangeResponse`.
#[derive(Debug)]
pub(crate) struct EncodedSegment {
    handles: Box<[PairHandle]>,
    /// Reference-counted, so that it can be copied outside the lock.
    encoded: Bytes,
}

pub(crate) fn cache(capacity: usize) -> ClockCache<EncodedSegment> {
    ClockCache::new(capacity, SEGMENT_BYTES)
}

impl View {
    /// Appends the key-value pairs of versions that `find` has visited, in the same order, as the `kvs` field
    /// of a `RangeResponse`. They are part of a range that has `total` keys.
    pub fn encode(&self, handles: &[PairHandle], total: usize, out: &mut BytesMut) -> Result<()> {
        self.spend_pairs(handles)?;
        let len = pair::total_len(handles);
        // Growing the buffer later would copy it while the store's lock is held.
        out.reserve(len);
        let expected = (len / handles.len().max(1)).saturating_mul(total);
        if expected > self.store.options.encoded_range_bytes && total > 1 {
            // The range is larger than the cache, so its end would evict its beginning.
            return self.load_uncached(handles, &mut |pair| pair.encode_in_range(out));
        }
        let mut encoded = 0;
        for segment in self.segments(handles) {
            if let Some(cached) = self.cached(&handles[segment.clone()]) {
                // The extra handle starts this segment, and so completes the one before it.
                self.encode_uncached(&handles[encoded..=segment.start], segment.start - encoded, out)?;
                out.put_slice(&cached);
                encoded = segment.end;
            }
        }
        self.encode_uncached(&handles[encoded..], handles.len() - encoded, out)
    }

    /// The positions of the segments whose start and end are both within `handles`.
    fn segments(&self, handles: &[PairHandle]) -> impl Iterator<Item = Range<usize>> {
        let threshold = u64::MAX / self.store.sizes().segment_versions;
        let mut starts = (0..handles.len()).filter(move |at| {
            let weight = (handles[*at].len / VERSION_BYTES).max(1);
            handles[*at].revision.fibonacci_hash() < threshold.saturating_mul(weight.into())
        });
        let first = starts.next().unwrap_or(0);
        starts.scan(first, |start, end| Some(std::mem::replace(start, end)..end))
    }

    /// The cached encoding of a segment.
    fn cached(&self, segment: &[PairHandle]) -> Option<Bytes> {
        let mut segments = self.store.encoded_ranges.lock();
        let cached = segments.get(segment[0].revision)?;
        // The cache's key is only the first revision, and any other key of the segment may have changed.
        (*cached.handles == *segment).then(|| cached.encoded.clone())
    }

    /// Encodes the first `count` handles, and caches their segments. One more handle may show that the last
    /// segment is complete.
    fn encode_uncached(&self, handles: &[PairHandle], count: usize, out: &mut BytesMut) -> Result<()> {
        let mut offset = out.len();
        let loaded = &handles[..count];
        self.load_as(Caching::of(loaded), loaded, &mut |pair| pair.encode_in_range(out))?;
        if out.len() - offset != pair::total_len(loaded) {
            // A repair has corrected a length since the handles were taken.
            return Ok(());
        }
        let mut at = 0;
        for segment in self.segments(handles) {
            offset += pair::total_len(&handles[at..segment.start]);
            at = segment.start;
            let segment = &handles[segment];
            let encoded = &out[offset..][..pair::total_len(segment)];
            let size = size_of::<EncodedSegment>() + size_of_val(segment) + encoded.len();
            let cached = || EncodedSegment {
                handles: segment.into(),
                encoded: Bytes::copy_from_slice(encoded),
            };
            self.store
                .encoded_ranges
                .lock()
                .insert(segment[0].revision, size, cached);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::Ordering::Relaxed;

    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::mvcc::{Options, Store, Versions};

    fn key(number: usize) -> Bytes {
        format!("{number:03}").into()
    }

    fn put(store: &Arc<Store>, number: usize, length: usize) {
        store.apply(|write| write.put(key(number), vec![b'v'; length].into(), 0));
    }

    fn find(view: &View, keys: Range<usize>, at: i64) -> Vec<PairHandle> {
        view.handles(key(keys.start), key(keys.end), at)
    }

    fn encoded(view: &View, handles: &[PairHandle]) -> BytesMut {
        let mut out = BytesMut::from(&b"head"[..]);
        view.encode(handles, handles.len(), &mut out).unwrap();
        out
    }

    /// Number of complete segments in a range, and how many of them are cached.
    fn segments(view: &View, handles: &[PairHandle]) -> (usize, usize) {
        let segments = Vec::from_iter(view.segments(handles).map(|segment| &handles[segment]));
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
            let store = Store::in_memory(Options {
                encoded_range_bytes,
                ..options
            });
            for _ in 0..2000 {
                put(&store, rng.random_range(0..200), rng.random_range(0..100));
                let view = store.view();
                let from = rng.random_range(0..200);
                let at = view.revision() - rng.random_range(0..5).min(view.revision() - 1);
                let handles = find(&view, from..rng.random_range(from..=200), at);
                let mut expected = BytesMut::from(&b"head"[..]);
                view.load_each(&handles, &mut |pair| pair.encode_in_range(&mut expected))
                    .unwrap();
                assert_eq!(encoded(&view, &handles), expected, "seed {seed}");
            }
        }
    }

    #[test]
    fn put_invalidates_at_most_two_segments() {
        let store = Store::in_memory(Options::small());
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
    fn repeated_read_of_large_values_in_pieces_needs_no_engine() {
        let store = Store::in_memory(Options {
            recent_bytes: 0,
            ..Options::default()
        });
        (0..400).for_each(|number| put(&store, number * 7 % 400, 3500));
        store.persister().save().unwrap();
        let view = store.view();
        let all = find(&view, 0..400, view.revision());
        let misses_of_read = || {
            let before = store.misses.load(Relaxed);
            for piece in all.chunks(70) {
                view.encode(piece, all.len(), &mut BytesMut::new()).unwrap();
            }
            store.misses.load(Relaxed) - before
        };
        assert_eq!(misses_of_read(), 400);
        // This read caches the pairs at the edges of the pieces.
        misses_of_read();
        assert_eq!(misses_of_read(), 0);
    }

    #[test]
    fn ranges_with_different_starts_share_segments() {
        let store = Store::in_memory(Options::small());
        (0..200).for_each(|number| put(&store, number * 7 % 200, 9));
        let view = store.view();
        encoded(&view, &find(&view, 0..200, view.revision()));
        for from in 0..200 {
            let (complete, cached) = segments(&view, &find(&view, from..200, view.revision()));
            assert_eq!(cached, complete);
        }
    }
}
