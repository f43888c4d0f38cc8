//! A [`Tree`] that stores a digest of its contents, and verifies it when it is opened.
//!
//! sled skips a damaged part of its file without an error, and applies the later parts. The result has the
//! newest metadata, but lacks entries or has outdated ones. So every batch also writes the sum of one term
//! for each entry. A pointer includes the checksum of its value, so the sum covers all versions and records.
//! Every change of the engine passes through here, and no caller has to maintain the digest.
//!
//! This is unrelated to the digest that members compare (`mvcc/digest.rs`), because each member packs and
//! collects its versions differently.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use crc32c::{crc32c, crc32c_append};
use parking_lot::Mutex;

use super::tree::Tree;
use crate::injected_bugs::{InjectedBug, is_injected};
use crate::storage::{Batch, Error, Pair, Result, keys};

/// Sorts after [`keys::END`], so that no scan returns it, not even in a release that has no digest.
const DIGEST_KEY: &[u8] = b"\xffdigest";

/// What opening a tree does with its stored digest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StoredDigest {
    Verify,
    /// The last writer was a release that does not maintain the digest.
    Replace,
    /// The caller only reads single values, which have their own checksums.
    Ignore,
}

pub struct DigestTree {
    tree: Box<dyn Tree>,
    /// Locked for the whole of a write.
    digest: Mutex<u64>,
}

impl DigestTree {
    /// Reads the whole tree once, and passes each entry to `visit`.
    pub fn open(
        tree: Box<dyn Tree>,
        stored: StoredDigest,
        mut visit: impl FnMut(Bytes, Bytes) -> Result<()>,
    ) -> Result<DigestTree> {
        let mut digest = 0_u64;
        for pair in tree.scan(Bytes::new()..keys::END) {
            let (key, value) = pair?;
            digest = digest.wrapping_add(term(&key, &value));
            visit(key, value)?;
        }
        // A new tree has neither entries nor a digest.
        let found = tree.get(DIGEST_KEY)?.unwrap_or_else(|| encode(0));
        match stored {
            _ if found == encode(digest) || is_injected(InjectedBug::DigestIgnored) => {}
            StoredDigest::Verify => {
                return Err(Error::corrupt(
                    "the applied state does not match its stored digest",
                ));
            }
            StoredDigest::Replace => {
                let mut batch = Batch::default();
                batch.put(Bytes::from_static(DIGEST_KEY), encode(digest));
                tree.apply(batch)?;
                // The next start verifies the digest, even if this process is killed.
                tree.flush()?;
            }
            StoredDigest::Ignore => {}
        }
        Ok(DigestTree {
            tree,
            digest: Mutex::new(digest),
        })
    }
}

impl Tree for DigestTree {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        self.tree.get(key)
    }

    fn floor(&self, from: &[u8], key: &[u8]) -> Result<Option<Pair>> {
        self.tree.floor(from, key)
    }

    fn scan(&self, range: Range<Bytes>) -> Box<dyn Iterator<Item = Result<Pair>> + '_> {
        self.tree.scan(range)
    }

    fn apply(&self, batch: Batch) -> Result<()> {
        if batch.is_empty() {
            return Ok(());
        }
        let mut current = self.digest.lock();
        let mut digest = *current;
        // Only the last change of a key takes effect.
        let last: BTreeMap<Bytes, Option<Bytes>> = batch.changes.into_iter().collect();
        for (key, new) in &last {
            let old = self.tree.get(key)?;
            let old_term = old.as_ref().map_or(0, |value| term(key, value));
            let new_term = new.as_ref().map_or(0, |value| term(key, value));
            digest = digest.wrapping_sub(old_term).wrapping_add(new_term);
        }
        let mut batch = Batch {
            changes: last.into_iter().collect(),
        };
        // The digest shares the batch, or a crash between two writes would look like damage.
        batch.put(Bytes::from_static(DIGEST_KEY), encode(digest));
        self.tree.apply(batch)?;
        *current = digest;
        Ok(())
    }

    fn flush(&self) -> Result<()> {
        self.tree.flush()
    }

    fn sync(&self) -> Result<()> {
        self.tree.sync()
    }

    fn size_on_disk(&self) -> Result<u64> {
        self.tree.size_on_disk()
    }
}

fn encode(digest: u64) -> Bytes {
    Bytes::copy_from_slice(&digest.to_le_bytes())
}

fn term(key: &[u8], value: &[u8]) -> u64 {
    mix(u64::from(pair_checksum(key, value)))
}

/// The checksum of a key-value pair in a digest.
pub fn pair_checksum(key: &[u8], value: &[u8]) -> u32 {
    let length = crc32c(&(key.len() as u32).to_le_bytes());
    crc32c_append(crc32c_append(length, key), value)
}

/// SplitMix64's output function. A CRC is linear, so errors in a plain sum of CRCs could cancel out.
pub fn mix(number: u64) -> u64 {
    let mut z = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::path::Path;

    use super::*;
    use crate::storage::sled_trees;

    fn raw(dir: &Path) -> Box<dyn Tree> {
        sled_trees(1 << 20)(dir).unwrap()
    }

    fn open(dir: &Path, stored: StoredDigest) -> Result<DigestTree> {
        DigestTree::open(raw(dir), stored, |_, _| Ok(()))
    }

    fn write(tree: &dyn Tree, changes: &[(&'static [u8], Option<&'static str>)]) {
        let changes = changes
            .iter()
            .map(|(key, value)| (Bytes::from_static(key), value.map(Bytes::from)))
            .collect();
        tree.apply(Batch { changes }).unwrap();
        tree.flush().unwrap();
    }

    /// A tree that has `a=new` and `c=last`, and had `b`.
    fn filled() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        let tree = open(dir.path(), StoredDigest::Verify).unwrap();
        write(&tree, &[(b"a", Some("old")), (b"b", Some("deleted"))]);
        write(&tree, &[(b"a", Some("new")), (b"b", None), (b"absent", None)]);
        write(&tree, &[(b"c", Some("first")), (b"c", Some("last"))]);
        dir
    }

    #[test]
    fn digest_matches_its_specification() {
        let dir = filled();
        let expected = [&b"\x01\0\0\0anew"[..], b"\x01\0\0\0clast"].map(|bytes| mix(crc32c(bytes).into()));
        let stored = raw(dir.path()).get(DIGEST_KEY).unwrap().unwrap();
        assert_eq!(stored[..], expected[0].wrapping_add(expected[1]).to_le_bytes());
        open(dir.path(), StoredDigest::Verify).unwrap();
    }

    #[test]
    fn lost_outdated_and_resurrected_entries_are_detected() {
        for damage in [
            (&b"a"[..], None),
            (b"a", Some("old")),
            (b"b", Some("deleted")),
            (DIGEST_KEY, None),
        ] {
            let dir = filled();
            write(&*raw(dir.path()), &[damage]);
            open(dir.path(), StoredDigest::Ignore).unwrap();
            let verified = open(dir.path(), StoredDigest::Verify);
            assert_matches!(verified.err(), Some(Error::Corrupt(_)), "{damage:?}");
        }
    }

    #[test]
    fn stale_digest_of_an_older_release_is_replaced() {
        let dir = filled();
        write(&*raw(dir.path()), &[(b"d", Some("written after a downgrade"))]);
        open(dir.path(), StoredDigest::Replace).unwrap();
        open(dir.path(), StoredDigest::Verify).unwrap();
    }
}
