//! The digest: a 64-bit sum over the current state, which members compare to detect divergence.
//!
//! Each live key and each unversioned record contributes one term, so a write adds one term and subtracts
//! another. A key's term comes from the *fingerprint* of its newest version, which the index stores, so no write
//! reads the disk. The digest is never stored: opening a store computes it again from the stored bytes, which
//! also checks persistence and garbage collection.
//!
//! Superseded versions are left out, because members collect them at different times. `docs/internals/formats.md`
//! specifies the bytes.

use super::index::key_versions::VersionMeta;
use super::{Inner, Store};
use crate::storage::{keys, mix, pair_checksum};

/// Changes whenever the same state would get another digest.
pub const DIGEST_VERSION: u32 = 1;

impl Store {
    /// The digest of all changes so far, including those that are not published yet.
    pub fn digest(&self) -> u64 {
        let inner = self.read();
        let revisions = mix(inner.revision as u64).wrapping_add(mix(mix(inner.compacted as u64)));
        inner.terms.0.wrapping_add(revisions)
    }
}

/// The sum of the terms of all live keys and records.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Terms(u64);

impl Terms {
    /// Computes the sum from scratch.
    pub(super) fn of(inner: &Inner) -> Terms {
        let mut terms = Terms::default();
        for (_, versions) in inner.index.iter() {
            terms.replace_version(None, versions.at(i64::MAX).as_ref());
        }
        for (key, value) in &inner.records {
            terms.replace_record(key, None, Some(value));
        }
        terms
    }

    pub(super) fn replace_version(&mut self, old: Option<&VersionMeta>, new: Option<&VersionMeta>) {
        self.replace(old.map(|meta| meta.fingerprint), new.map(|meta| meta.fingerprint));
    }

    pub(super) fn replace_record(&mut self, key: &[u8], old: Option<&[u8]>, new: Option<&[u8]>) {
        // Raft's membership is authoritative for these, and a snapshot from a backup does not have them.
        if keys::is_membership(key) {
            return;
        }
        let fingerprint = |value: &[u8]| pair_checksum(key, value);
        self.replace(old.map(fingerprint), new.map(fingerprint));
    }

    fn replace(&mut self, old: Option<u32>, new: Option<u32>) {
        let term = |fingerprint: Option<u32>| fingerprint.map_or(0, |crc| mix(u64::from(crc)));
        self.0 = self.0.wrapping_sub(term(old)).wrapping_add(term(new));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use bytes::Bytes;

    use super::*;
    use crate::mvcc::{EncodedStamp, Options, Write};

    fn digest(changes: &[&dyn Fn(&mut Write<'_>)]) -> u64 {
        let store = Store::in_memory(Options::small());
        for change in changes {
            store.apply(*change);
        }
        store.digest()
    }

    fn put(key: &'static str, value: &'static str, lease: i64) -> impl Fn(&mut Write<'_>) {
        move |write| write.put(key.into(), value.into(), lease)
    }

    fn record(key: Bytes, value: &'static str) -> impl Fn(&mut Write<'_>) {
        move |write| write.set_record(key.clone(), Some(value.into()))
    }

    fn stamp(write: &mut Write<'_>) {
        write.set_stamp(Some(EncodedStamp::from_bytes(b"stamp")));
    }

    /// Members of different releases compare digests, so a change needs a new [`DIGEST_VERSION`].
    #[test]
    fn digest_matches_its_specification() {
        let stamped = |write: &mut Write<'_>| {
            stamp(write);
            put("key", "value", 7)(write);
        };
        assert_eq!(
            digest(&[&stamped, &record(keys::role("r"), "role")]),
            0x8df2_1b47_cc01_4715
        );
    }

    #[test]
    fn every_part_of_the_state_changes_the_digest() {
        let stamped = |write: &mut Write<'_>| {
            stamp(write);
            put("ab", "c", 0)(write);
        };
        let base = put("ab", "c", 0);
        let digests = [
            digest(&[]),
            digest(&[&base]),
            digest(&[&put("a", "bc", 0)]),
            digest(&[&put("ab", "d", 0)]),
            digest(&[&put("ab", "c", 1)]),
            digest(&[&stamped]),
            digest(&[&base, &base]),
            digest(&[&base, &|write| write.delete(&"ab".into())]),
            digest(&[&base, &|write| write.compact(2)]),
            digest(&[&base, &record(keys::role("r"), "one")]),
            digest(&[&base, &record(keys::role("r"), "other")]),
            digest(&[&base, &record(keys::lease(1), "one")]),
        ];
        assert_eq!(BTreeSet::from(digests).len(), digests.len());
    }

    #[test]
    fn member_records_and_superseded_versions_are_left_out() {
        let last = put("k", "last", 0);
        let member = record(keys::member(1), "member");
        assert_eq!(
            digest(&[&put("k", "one", 0), &last, &member]),
            digest(&[&put("k", "other", 0), &last])
        );
    }
}
