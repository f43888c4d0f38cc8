//! The checksum that HashKV reports: one CRC-32C over all readable versions, in key order.
//!
//! Reading in that order would take a system call for each version. So the versions are listed in large
//! batches, read in file order, and combined afterward. This works because a CRC is linear. For any bytes `b`
//! and any two starting values `x` and `y`:
//!
//! ```text
//! append(x, b) = append(y, b) ^ shift(x ^ y, length of b)
//! ```
//!
//! A version's fingerprint is `append(outline, value)`. Verifying it therefore also yields the value's part
//! of the checksum, and each value is processed once.

use std::ops::Bound;

use crc32c::crc32c_append;

use super::view::KEYS_PER_LOCK;
use crate::mvcc::index::key_versions::VersionMeta;
use crate::mvcc::index::split_key::Key;
use crate::mvcc::versions::checksums::Checksums;
use crate::mvcc::versions::pair::{KeyValueRef, PairHandle};
use crate::mvcc::{Revision, View};
use crate::storage::Result;

/// The memory for one version of a batch, with room for the lists to grow.
const VERSION_BYTES: usize = 64;
/// A batch is sorted by revision, and then read in slices of this many puts.
const PUTS_PER_READ: usize = 1024;
/// Reading this many bytes from the page cache takes about as long as another system call.
const FREE_GAP: u32 = 8 << 10;

/// What one version adds to the checksum. Its *head* is its key and its numbers.
#[derive(Clone, Copy, Default)]
struct Term {
    head_len: u32,
    /// The CRC of the head, xor the outline.
    head: u32,
    value_len: u32,
    fingerprint: u32,
}

impl Term {
    fn of(meta: &VersionMeta, key: &[u8], checksums: Checksums) -> Term {
        Term {
            head_len: VersionMeta::hashed_len(key, &[]) as u32,
            head: meta.add_to_checksum(0, key, &[]) ^ checksums.outline,
            value_len: meta.value_len,
            fingerprint: checksums.fingerprint,
        }
    }

    fn of_stored(revision: Revision, pair: &KeyValueRef<'_>, checksums: Checksums) -> Term {
        let meta = VersionMeta::of(revision, pair, checksums.fingerprint);
        Term::of(&meta, pair.key, checksums)
    }

    fn append_to(&self, crc: u32) -> u32 {
        shift(shift(crc, self.head_len) ^ self.head, self.value_len) ^ self.fingerprint
    }
}

/// Advances the register of a CRC over `len` zero bytes. `crc32c_combine` takes microseconds for that.
fn shift(crc: u32, len: u32) -> u32 {
    #[repr(align(8))]
    struct Zeros([u8; 24 << 10]);
    static ZEROS: Zeros = Zeros([0; _]);
    let mut register = !crc;
    let mut left = len as usize;
    while left > 0 {
        let step = left.min(ZEROS.0.len());
        register = crc32c_append(register, &ZEROS.0[..step]);
        left -= step;
    }
    !register
}

/// Consecutive versions, ordered by key and then by revision.
#[derive(Default)]
struct Batch {
    terms: Vec<Term>,
    /// The puts that have yet to be read, each with the position of its term.
    puts: Vec<(PairHandle, usize)>,
}

impl View {
    /// Computes a checksum of everything that is readable at `main`: keys, values and earlier versions.
    /// Members with the same compacted revision get the same checksum, regardless of how far each has
    /// collected garbage. It needs at most as much memory as the cache of pairs may use.
    pub fn hash(&self, main: i64) -> Result<u32> {
        let mut crc = 0;
        let mut after = None;
        loop {
            let max_versions = self.store.cache_limit(self.store.options.cache_bytes) / VERSION_BYTES;
            let mut batch = Batch::default();
            loop {
                after = self.list_after(after, main, &mut batch);
                if after.is_none() || batch.terms.len() >= max_versions {
                    break;
                }
            }
            crc = self.append_batch(crc, batch)?;
            if after.is_none() {
                return Ok(crc);
            }
        }
    }

    /// Adds the next versions after `after` to the batch, and returns where to continue. A single key may
    /// have more versions than one lock acquisition may visit.
    fn list_after(
        &self,
        after: Option<(Key, Revision)>,
        main: i64,
        batch: &mut Batch,
    ) -> Option<(Key, Revision)> {
        let start = match &after {
            Some((key, _)) => Bound::Included(&key[..]),
            None => Bound::Unbounded,
        };
        // Growing under the lock would block the writer.
        batch.puts.reserve(KEYS_PER_LOCK);
        batch.terms.reserve(KEYS_PER_LOCK);
        let inner = self.store.read();
        let mut room = KEYS_PER_LOCK;
        for (key, versions) in inner.index.range((start, Bound::Unbounded)) {
            let mut listed = match &after {
                Some((last, revision)) if key.equals(last) => *revision,
                _ => Revision::default(),
            };
            versions.readable_since(self.compacted, |readable| {
                let later = &readable[readable.partition_point(|meta| meta.revision <= listed)..];
                let count = later.partition_point(|meta| meta.revision.main <= main).min(room);
                for meta in &later[..count] {
                    // The index has all of a tombstone. The term of a put is filled in when its value is
                    // read.
                    if meta.is_tombstone() {
                        batch
                            .terms
                            .push(Term::of(meta, &key.to_vec(), Checksums::default()));
                    } else {
                        batch.puts.push((meta.handle(key.len()), batch.terms.len()));
                        batch.terms.push(Term::default());
                    }
                    listed = meta.revision;
                }
                // A key without listed versions also costs time under the lock.
                room -= count.max(1);
            });
            if room == 0 {
                return Some((key.to_key(), listed));
            }
        }
        None
    }

    fn append_batch(&self, crc: u32, Batch { mut puts, mut terms }: Batch) -> Result<u32> {
        puts.sort_unstable_by_key(|(handle, _)| handle.revision);
        for slice in puts.chunks(PUTS_PER_READ) {
            let handles = Vec::from_iter(slice.iter().map(|(handle, _)| *handle));
            let all = Vec::from_iter(0..handles.len());
            let mut found = vec![None; handles.len()];
            self.store
                .stored()
                .read_direct(&handles, &all, FREE_GAP, &mut |at, verified| {
                    found[at] = Some(Term::of_stored(
                        handles[at].revision,
                        &verified.pair,
                        verified.checksums,
                    ));
                });
            for ((handle, position), term) in slice.iter().zip(found) {
                terms[*position] = term.map_or_else(|| self.term_of_version(handle.revision), Ok)?;
            }
        }
        Ok(terms.iter().fold(crc, |crc, term| term.append_to(crc)))
    }

    /// For a version that is not persisted yet, that has moved, or that is damaged.
    fn term_of_version(&self, revision: Revision) -> Result<Term> {
        let version = self.store.load_version(revision)?;
        Ok(Term::of_stored(
            revision,
            &KeyValueRef::of(&version.kv, &[]),
            version.checksums(),
        ))
    }
}
