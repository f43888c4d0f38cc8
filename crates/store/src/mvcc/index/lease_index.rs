//! An index from each lease to the keys attached to it.
//!
//! The key index records the lease of each key, but revoking a lease must find its keys without a full scan.
//! This index is derived from the key index when the store is opened, and is updated with it. It is not
//! persisted, because two stored copies of the same information could diverge.
//!
//! A single ordered set of (lease, key) serves all leases. A lease without keys uses no memory, and a lease's
//! keys are sorted, which is the order in which they are deleted when the lease is revoked.

use std::collections::BTreeSet;

use crate::mvcc::index::Index;
use crate::mvcc::index::split_key::Key;

/// An element of the set, whose nodes may be half empty.
const ELEMENT_BYTES: usize = 2 * size_of::<(i64, Key)>();
/// An expiry cannot be refused, so each key pays in advance for its tombstone. This is the part of the
/// tombstone that exceeds the element and the copy of the key, which the expiry frees.
const EXPIRY_BYTES: usize = 48;
/// The footprint of attaching a short key to a lease.
pub const ATTACHMENT_BYTES: usize = ELEMENT_BYTES + EXPIRY_BYTES;

fn footprint(key: &Key) -> usize {
    ATTACHMENT_BYTES + key.footprint()
}

#[derive(Default)]
pub struct LeaseKeyIndex {
    keys: BTreeSet<(i64, Key)>,
    footprint: usize,
}

impl LeaseKeyIndex {
    pub fn from_index(index: &Index) -> LeaseKeyIndex {
        let current = index
            .iter()
            .filter_map(|(key, versions)| Some((versions.at(i64::MAX)?.lease, key)))
            .filter(|(lease, _)| *lease != 0);
        let keys: BTreeSet<_> = current.map(|(lease, key)| (lease, key.to_key())).collect();
        LeaseKeyIndex {
            footprint: keys.iter().map(|(_, key)| footprint(key)).sum(),
            keys,
        }
    }

    /// The memory of this index, and the memory that is reserved for expiries.
    pub fn footprint(&self) -> usize {
        self.footprint
    }

    /// Moves a key from one lease to another. 0 means no lease.
    pub fn reattach(&mut self, key: &Key, from: i64, to: i64) {
        if from != 0 && self.keys.remove(&(from, key.clone())) {
            self.footprint -= footprint(key);
        }
        if to != 0 && self.keys.insert((to, key.clone())) {
            self.footprint += footprint(key);
        }
    }

    /// A lease's keys, in key order.
    pub fn keys(&self, lease: i64) -> impl Iterator<Item = &Key> {
        self.keys_from(lease, &[])
    }

    /// A lease's keys that are not less than `from`, in key order.
    pub fn keys_from(&self, lease: i64, from: &[u8]) -> impl Iterator<Item = &Key> + use<'_> {
        self.keys
            .range((lease, Key::from(from))..)
            .take_while(move |(other, _)| *other == lease)
            .map(|(_, key)| key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_keys_are_returned_in_order() {
        let mut index = LeaseKeyIndex::default();
        let key = |name: &'static str| Key::from(name.as_bytes());
        for (name, lease) in [("b", 7), ("a", 7), ("c", 8), ("d", -1), ("e", i64::MAX)] {
            index.reattach(&key(name), 0, lease);
        }
        let keys = |index: &LeaseKeyIndex, lease| index.keys(lease).cloned().collect::<Vec<_>>();
        assert_eq!(keys(&index, 7), [key("a"), key("b")]);
        assert_eq!(keys(&index, -1), [key("d")]);
        assert_eq!(keys(&index, i64::MAX), [key("e")]);
        assert_eq!(keys(&index, 9), Vec::<Key>::new());
        index.reattach(&key("a"), 7, 8);
        index.reattach(&key("c"), 8, 0);
        assert_eq!(keys(&index, 7), [key("b")]);
        assert_eq!(keys(&index, 8), [key("a")]);
    }
}
