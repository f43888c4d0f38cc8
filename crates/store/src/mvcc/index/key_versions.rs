//! The index entry for one key: the metadata of its versions, without the values.
//!
//! ```text
//! revision      2      4      5      7
//! key a         put    put    del    put
//!               └─ generation 1 ┘    └─ generation 2
//! at(4) = the put at 4      at(5), at(6) = none      at(7) = the put at 7: create revision 7, version 1
//! compact(4): the put at 4 is retained, as revision 4 remains readable
//! compact(5): nothing of generation 1 can be read at or after 5, so its puts are removed
//! ```
//!
//! compact(5) retains the tombstone at 5 even though no read can see it, because a watch may start at the
//! compacted revision and must receive all events of that revision. (etcd drops such tombstones.) The next
//! compaction removes the tombstone, and it is not part of the checksum.
//!
//! Most keys have one version and no lease, and are stored without a heap allocation. A tombstone adds at most
//! one [`VersionMeta`] to a short history, because one command can delete millions of keys.

use pontoon_proto::pb::mvccpb::KeyValue;

use crate::mvcc::revision::Revision;
use crate::mvcc::versions::pair::{self, KeyValueRef, PairHandle};

/// A history of this many versions grows by a quarter instead of doubling.
const LONG_HISTORY: usize = 1024;

/// A version without its value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VersionMeta {
    /// The version's revision. `main` is the key's mod revision.
    pub revision: Revision,
    /// Main revision of the put that started this generation, or 0 for a tombstone.
    pub create_revision: i64,
    /// Number of puts in this generation so far, or 0 for a tombstone.
    pub version: i64,
    /// The lease that the key is attached to, 0 for none.
    pub lease: i64,
    /// A checksum of the whole version, which verifies reads and forms the store's digest. 0 for a tombstone.
    pub fingerprint: u32,
    pub value_len: u32,
}

impl VersionMeta {
    pub fn of(revision: Revision, pair: &KeyValueRef<'_>, fingerprint: u32) -> VersionMeta {
        if pair.version == 0 {
            return VersionMeta::tombstone(revision);
        }
        VersionMeta {
            revision,
            create_revision: pair.create_revision,
            version: pair.version,
            lease: pair.lease,
            fingerprint,
            value_len: pair.value.len() as u32,
        }
    }

    pub fn tombstone(revision: Revision) -> VersionMeta {
        VersionMeta {
            revision,
            create_revision: 0,
            version: 0,
            lease: 0,
            fingerprint: 0,
            value_len: 0,
        }
    }

    /// The handle of this version of a key that is `key_len` bytes long.
    pub fn handle(&self, key_len: usize) -> PairHandle {
        let numbers = [self.create_revision, self.revision.main, self.version, self.lease];
        PairHandle {
            revision: self.revision,
            fingerprint: self.fingerprint,
            len: pair::encoded_len_of(key_len, self.value_len as usize, numbers) as u32,
        }
    }

    /// Adds this version of a key to a checksum. A tombstone's value is empty.
    pub fn add_to_checksum(&self, mut crc: u32, key: &[u8], value: &[u8]) -> u32 {
        crc = crc32c::crc32c_append(crc, key);
        let VersionMeta {
            revision: Revision { main, sub },
            create_revision,
            version,
            lease,
            ..
        } = *self;
        let numbers = [main, i64::from(sub), create_revision, version, lease];
        crc = crc32c::crc32c_append(crc, numbers.map(i64::to_le_bytes).as_flattened());
        crc32c::crc32c_append(crc, value)
    }

    /// The number of bytes that a version adds to the checksum.
    pub fn hashed_len(key: &[u8], value: &[u8]) -> usize {
        key.len() + 5 * size_of::<i64>() + value.len()
    }

    pub fn is_tombstone(&self) -> bool {
        self.version == 0
    }

    pub fn without_value(&self, key: &bytes::Bytes) -> KeyValue {
        KeyValue {
            key: key.clone(),
            create_revision: self.create_revision,
            mod_revision: self.revision.main,
            version: self.version,
            value: bytes::Bytes::new(),
            lease: self.lease,
        }
    }
}

/// The versions of one key, in revision order.
#[derive(Debug, Clone)]
pub struct KeyVersions(Repr);

#[derive(Debug, Clone)]
enum Repr {
    /// A single version that has no lease and fits in these narrower fields. The enum's tag fits in their
    /// padding.
    Single {
        /// The main revision in the upper 48 bits, and the sub revision in the lower 16.
        revision: u64,
        /// The distance from the create revision to the main revision.
        age: u32,
        fingerprint: u32,
        value_len: u32,
        version: u16,
    },
    /// Any other single put.
    Boxed(Box<VersionMeta>),
    /// A tombstone at `main.sub`, and the put before it unless that has been collected.
    Deleted {
        put: Option<Box<VersionMeta>>,
        main: i64,
        sub: u32,
    },
    #[expect(
        clippy::box_collection,
        reason = "an unboxed vector would make every `KeyVersions` larger"
    )]
    Many(Box<Vec<VersionMeta>>),
}

impl Repr {
    fn of(meta: VersionMeta) -> Repr {
        if meta.is_tombstone() {
            return Repr::deleted(None, meta.revision);
        }
        let single = || {
            Some(Repr::Single {
                revision: u64::try_from(meta.revision.main).ok()?.checked_mul(1 << 16)?
                    | u64::from(u16::try_from(meta.revision.sub).ok()?),
                age: meta
                    .revision
                    .main
                    .checked_sub(meta.create_revision)?
                    .try_into()
                    .ok()?,
                version: meta.version.try_into().ok()?,
                fingerprint: meta.fingerprint,
                value_len: meta.value_len,
            })
        };
        let single = single().filter(|_| meta.lease == 0);
        single.unwrap_or_else(|| Repr::Boxed(Box::new(meta)))
    }

    fn deleted(put: Option<VersionMeta>, Revision { main, sub }: Revision) -> Repr {
        let put = put.map(Box::new);
        Repr::Deleted { put, main, sub }
    }

    fn of_all(versions: &[VersionMeta]) -> Repr {
        match versions {
            [one] => Repr::of(*one),
            [put, last] if last.is_tombstone() => Repr::deleted(Some(*put), last.revision),
            _ => Repr::Many(Box::new(versions.to_vec())),
        }
    }

    fn single(&self) -> Option<VersionMeta> {
        let Repr::Single {
            revision,
            age,
            fingerprint,
            value_len,
            version,
        } = *self
        else {
            return None;
        };
        let main = (revision >> 16) as i64;
        Some(VersionMeta {
            revision: Revision {
                main,
                sub: u32::from(revision as u16),
            },
            create_revision: main - i64::from(age),
            version: i64::from(version),
            lease: 0,
            fingerprint,
            value_len,
        })
    }
}

impl KeyVersions {
    pub fn new(meta: VersionMeta) -> KeyVersions {
        KeyVersions(Repr::of(meta))
    }

    /// Adds the newest version.
    pub fn push(&mut self, meta: VersionMeta) {
        assert!(
            self.with_versions(|versions| versions.last().is_none_or(|last| last.revision < meta.revision)),
            "versions must be added in revision order"
        );
        let Repr::Many(versions) = &mut self.0 else {
            self.0 = self.with_versions(|versions| match versions {
                [one] => Repr::of_all(&[*one, meta]),
                _ => Repr::Many(Box::new([versions, &[meta]].concat())),
            });
            return;
        };
        if versions.len() == versions.capacity() {
            let growth = match versions.len() {
                len @ LONG_HISTORY.. => len / 4,
                // One command can delete millions of keys, and must not double the memory of each.
                _ if meta.is_tombstone() => 1,
                len => len,
            };
            versions.reserve_exact(growth);
        }
        versions.push(meta);
    }

    /// Replaces the version that has the same revision, if there is one.
    pub fn replace(&mut self, meta: VersionMeta) {
        let mut versions = self.with_versions(<[VersionMeta]>::to_vec);
        if let Ok(at) = versions.binary_search_by_key(&meta.revision, |version| version.revision) {
            versions[at] = meta;
            self.0 = Repr::of_all(&versions);
        }
    }

    /// Removes the newest version.
    pub fn pop(&mut self) {
        match &mut self.0 {
            Repr::Many(versions) if versions.len() > 2 => drop(versions.pop()),
            _ => self.0 = self.with_versions(|all| Repr::of_all(&all[..all.len().saturating_sub(1)])),
        }
    }

    /// The heap memory of the versions, including their entries in the list of a garbage collection.
    pub fn footprint(&self) -> usize {
        const META: usize = size_of::<VersionMeta>();
        const LISTED: usize = size_of::<Revision>();
        match &self.0 {
            Repr::Single { .. } | Repr::Deleted { put: None, .. } => 0,
            Repr::Boxed(_) => META,
            Repr::Deleted { .. } => META + 2 * LISTED,
            Repr::Many(all) => size_of::<Vec<VersionMeta>>() + all.capacity() * META + all.len() * LISTED,
        }
    }

    /// Returns the version visible at a main revision, or `None` if the key did not exist then.
    pub fn at(&self, main: i64) -> Option<VersionMeta> {
        self.upto(Revision::end_of(main))
    }

    /// Returns the version visible immediately after `change`, which may be in the middle of a transaction.
    pub fn upto(&self, change: Revision) -> Option<VersionMeta> {
        self.with_versions(|versions| {
            // Most reads are of the newest version, which needs no search.
            let newer = match versions.last() {
                Some(last) if last.revision <= change => versions.len(),
                _ => versions.partition_point(|meta| meta.revision <= change),
            };
            versions[..newer]
                .last()
                .copied()
                .filter(|meta| !meta.is_tombstone())
        })
    }

    /// The revision of the newest version, which may be a tombstone.
    pub fn newest(&self) -> Option<Revision> {
        self.with_versions(|versions| versions.last().map(|meta| meta.revision))
    }

    /// Calls `visit` with all versions that have not been collected.
    pub fn with_versions<T>(&self, visit: impl FnOnce(&[VersionMeta]) -> T) -> T {
        let one;
        let two;
        visit(match &self.0 {
            Repr::Single { .. } => {
                one = self.0.single();
                one.as_slice()
            }
            Repr::Many(versions) => versions,
            Repr::Boxed(put) => std::slice::from_ref(put),
            &Repr::Deleted { ref put, main, sub } => {
                let tombstone = VersionMeta::tombstone(Revision { main, sub });
                two = [*put.as_deref().unwrap_or(&tombstone), tombstone];
                &two[usize::from(put.is_none())..]
            }
        })
    }

    /// Calls `visit` with the versions that remain readable after a compaction to `compacted`, including the
    /// version that is visible at that revision.
    pub fn readable_since<T>(&self, compacted: i64, visit: impl FnOnce(&[VersionMeta]) -> T) -> T {
        self.with_versions(|versions| visit(readable(versions, compacted)))
    }

    /// Removes the versions that can no longer be read or watched, and adds their revisions to `removed`.
    pub fn compact(&mut self, compacted: i64, removed: &mut Vec<Revision>) {
        let count = self.with_versions(|versions| {
            let dead = garbage(versions, compacted);
            removed.extend(dead.iter().map(|meta| meta.revision));
            dead.len()
        });
        if count == 0 {
            return;
        }
        self.0 = self.with_versions(|versions| Repr::of_all(&versions[count..]));
    }

    pub fn is_empty(&self) -> bool {
        self.with_versions(<[VersionMeta]>::is_empty)
    }
}

/// Returns the versions that can be neither read nor watched after a compaction to `compacted`.
pub fn garbage(versions: &[VersionMeta], compacted: i64) -> &[VersionMeta] {
    let unreadable = versions.len() - readable(versions, compacted).len();
    let unwatchable = versions.partition_point(|meta| meta.revision.main < compacted);
    // A version at the compacted revision stays even if no read sees it, because a watch may start there.
    &versions[..unreadable.min(unwatchable)]
}

/// Returns the versions that remain readable after a compaction to `compacted`.
pub fn readable(versions: &[VersionMeta], compacted: i64) -> &[VersionMeta] {
    let newer = versions.partition_point(|meta| meta.revision.main <= compacted);
    let visible = newer.checked_sub(1).filter(|at| !versions[*at].is_tombstone());
    &versions[visible.unwrap_or(newer)..]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn meta(main: i64, create_revision: i64, version: i64) -> VersionMeta {
        VersionMeta {
            revision: Revision { main, sub: 0 },
            create_revision,
            version,
            lease: 0,
            fingerprint: 7,
            value_len: 9,
        }
    }

    #[test]
    fn compaction_after_a_delete_removes_the_key() {
        let mut versions = KeyVersions::new(meta(2, 2, 1));
        let mut removed = Vec::new();
        versions.push(meta(3, 0, 0));
        versions.compact(3, &mut removed);
        assert!(!versions.is_empty() && versions.readable_since(3, <[VersionMeta]>::is_empty));
        versions.compact(4, &mut removed);
        assert!(versions.is_empty());
    }

    #[test]
    fn tombstone_adds_at_most_80_bytes_and_can_be_undone() {
        for count in 1..40 {
            let puts: Vec<_> = (1..=count).map(|version| meta(version + 1, 2, version)).collect();
            let mut versions = KeyVersions::new(puts[0]);
            puts[1..].iter().for_each(|put| versions.push(*put));
            let before = versions.footprint();
            versions.push(VersionMeta::tombstone(Revision {
                main: 99,
                sub: 1 << 20,
            }));
            assert!(versions.footprint() <= before + 80, "{count} versions");
            assert_eq!((versions.at(98), versions.at(99)), (puts.last().copied(), None));
            versions.pop();
            assert_eq!(versions.with_versions(<[VersionMeta]>::to_vec), puts);
        }
    }

    #[test]
    fn single_version_takes_three_words() {
        let lease = VersionMeta {
            lease: 7,
            ..meta(2, 2, 1)
        };
        let sub = VersionMeta {
            revision: Revision {
                main: 3,
                sub: 1 << 20,
            },
            ..meta(3, 2, 2)
        };
        for one in [
            meta(2, 2, 1),
            meta(1 << 40, 5, 2),
            meta(i64::MAX, 5, 1 << 40),
            lease,
            sub,
        ] {
            assert_eq!(KeyVersions::new(one).at(i64::MAX), Some(one));
            assert_eq!(KeyVersions::new(one).at(1), None);
        }
        assert!(!KeyVersions::new(VersionMeta::tombstone(Revision { main: 2, sub: 0 })).is_empty());
        assert_eq!(size_of::<VersionMeta>(), 48);
        assert_eq!(size_of::<KeyVersions>(), 3 * size_of::<usize>());
    }
}
