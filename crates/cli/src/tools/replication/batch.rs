//! Packs changes into transactions.
//!
//! The changes of one source revision stay in one transaction if the limits allow it, and several revisions
//! may share a transaction. Leased keys that the source created at different revisions never share one: locks
//! and elections rank their participants by create revision, so two keys with the same create revision would
//! both hold the lock.

use std::collections::{HashMap, VecDeque};

use bytes::Bytes;
use pontoon_proto::pb::etcdserverpb::RequestOp;
use pontoon_proto::pb::mvccpb::KeyValue;
use pontoon_proto::pb::mvccpb::event::EventType;

use crate::terminal::requests::{delete_op, put_op};

/// The approximate size of a transaction, well below the default request limit.
const MAX_BYTES: usize = 512 << 10;

/// A write to one key.
pub enum Change {
    Put(KeyValue),
    /// Creates a leased key, whose create revision must keep its rank.
    Create(KeyValue),
    Delete(Bytes),
}

impl Change {
    /// The change that a watch event reports.
    pub fn from_event(kind: EventType, kv: KeyValue) -> Change {
        match kind {
            EventType::Put if kv.lease != 0 && kv.version == 1 => Change::Create(kv),
            EventType::Put => Change::Put(kv),
            EventType::Delete => Change::Delete(kv.key),
        }
    }

    pub fn key(&self) -> &Bytes {
        match self {
            Change::Put(kv) | Change::Create(kv) => &kv.key,
            Change::Delete(key) => key,
        }
    }

    /// The key-value pair that is written, unless this is a delete.
    pub fn pair(&self) -> Option<&KeyValue> {
        match self {
            Change::Put(kv) | Change::Create(kv) => Some(kv),
            Change::Delete(_) => None,
        }
    }

    fn size(&self) -> usize {
        self.key().len() + self.pair().map_or(0, |kv| kv.value.len())
    }

    fn op(&self) -> RequestOp {
        match self.pair() {
            Some(kv) => put_op(kv.key.clone(), kv.value.clone(), kv.lease),
            None => delete_op(self.key().clone()),
        }
    }
}

/// The writes of one transaction, each to a different key.
#[derive(Default)]
pub struct Batch {
    changes: Vec<Change>,
    /// The index of each key in `changes`.
    positions: HashMap<Bytes, usize>,
    bytes: usize,
}

impl Batch {
    pub fn changes(&self) -> &[Change] {
        &self.changes
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether this is a single large value, which may be close to the target's request limit.
    pub fn is_oversized(&self) -> bool {
        self.bytes > MAX_BYTES
    }

    pub fn ops(&self) -> Vec<RequestOp> {
        self.changes.iter().map(Change::op).collect()
    }

    fn insert(&mut self, change: Change) {
        let change = match (self.remove(change.key()), change) {
            // A key that is created and then deleted, as lock keys are, needs no write and no revision of its
            // own.
            (Some(Change::Create(_)), Change::Delete(_)) => return,
            (Some(Change::Create(_)), Change::Put(kv)) => Change::Create(kv),
            (_, change) => change,
        };
        self.bytes += change.size();
        self.positions.insert(change.key().clone(), self.changes.len());
        self.changes.push(change);
    }

    fn remove(&mut self, key: &Bytes) -> Option<Change> {
        let position = self.positions.remove(key)?;
        let change = self.changes.swap_remove(position);
        if let Some(moved) = self.changes.get(position) {
            self.positions.insert(moved.key().clone(), position);
        }
        self.bytes -= change.size();
        Some(change)
    }

    /// The source revision of the leased keys that this batch creates.
    fn create_revision(&self) -> Option<i64> {
        self.changes.iter().find_map(|change| match change {
            Change::Create(kv) => Some(kv.create_revision),
            _ => None,
        })
    }
}

/// What to do with a second change to a key that the current batch already has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Overwrites {
    /// Write only the latest value.
    Merge,
    /// Start a new batch, so that watchers of the target see every value.
    Preserve,
}

/// A queue of batches, oldest first.
pub struct Batches {
    pub queue: VecDeque<Batch>,
    max_ops: usize,
    overwrites: Overwrites,
}

impl Batches {
    pub fn new(max_ops: usize, overwrites: Overwrites) -> Batches {
        Batches {
            queue: VecDeque::new(),
            max_ops,
            overwrites,
        }
    }

    /// Appends the changes of one revision.
    pub fn push(&mut self, changes: Vec<Change>) {
        let mut needs_batch = !self.last_accepts(&changes);
        for change in changes {
            if needs_batch || !self.last_accepts(std::slice::from_ref(&change)) {
                self.queue.push_back(Batch::default());
                needs_batch = false;
            }
            if let Some(batch) = self.queue.back_mut() {
                batch.insert(change);
            }
        }
    }

    fn last_accepts(&self, changes: &[Change]) -> bool {
        let Some(batch) = self.queue.back() else {
            return false;
        };
        let is_new = |change: &Change| !batch.positions.contains_key(change.key());
        let is_compatible = |change: &Change| match change {
            Change::Create(kv) => {
                is_new(change)
                    && batch
                        .create_revision()
                        .is_none_or(|other| other == kv.create_revision)
            }
            _ => is_new(change) || self.overwrites == Overwrites::Merge,
        };
        let new_keys = changes.iter().filter(|change| is_new(change)).count();
        // A batch whose changes have cancelled out is reused, whatever the size.
        batch.changes.is_empty()
            || batch.changes.len() + new_keys <= self.max_ops
                && batch.bytes + changes.iter().map(Change::size).sum::<usize>() <= MAX_BYTES
                && changes.iter().all(is_compatible)
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;

    /// Packs revisions such as `"a +b -c"`: put a, create b with a lease, delete c.
    pub fn pack(revisions: &[&str], overwrites: Overwrites) -> Batches {
        let mut batches = Batches::new(3, overwrites);
        for (revision, words) in (1..).zip(revisions) {
            let change = |word: &str| {
                let kv = KeyValue {
                    key: word.trim_start_matches(['+', '-']).to_string().into(),
                    create_revision: revision,
                    ..KeyValue::default()
                };
                match word.as_bytes()[0] {
                    b'+' => Change::Create(kv),
                    b'-' => Change::Delete(kv.key),
                    _ => Change::Put(kv),
                }
            };
            batches.push(words.split(' ').map(change).collect());
        }
        batches
    }

    fn packed(revisions: &[&str], overwrites: Overwrites) -> Vec<String> {
        let word = |change: &Change| {
            let sign = match change {
                Change::Put(_) => "",
                Change::Create(_) => "+",
                Change::Delete(_) => "-",
            };
            format!("{sign}{}", change.key().escape_ascii())
        };
        let words = |batch: &Batch| batch.changes.iter().map(word).collect::<Vec<_>>().join(" ");
        pack(revisions, overwrites).queue.iter().map(words).collect()
    }

    #[test]
    fn revisions_share_a_batch_and_are_split_only_if_too_large() {
        let packed = packed(&["a", "b", "c d", "e f g h"], Overwrites::Merge);
        assert_eq!(packed, ["a b", "c d", "e f g", "h"]);
    }

    #[test]
    fn overwrites_are_merged_or_preserved() {
        let revisions = ["a", "b", "-a", "b"];
        assert_eq!(packed(&revisions, Overwrites::Merge), ["-a b"]);
        assert_eq!(packed(&revisions, Overwrites::Preserve), ["a b", "-a b"]);
    }

    #[test]
    fn leased_keys_of_different_revisions_never_share_a_batch() {
        let packed = |revisions| packed(revisions, Overwrites::Merge);
        assert_eq!(packed(&["+a +b", "a", "+c", "d"]), ["+b +a", "+c d"]);
        assert_eq!(packed(&["-a", "+a"]), ["-a", "+a"]);
    }

    #[test]
    fn leased_key_that_is_created_and_deleted_is_not_written() {
        let revisions = ["a", "+b", "c", "-b", "+b", "-b", "+d", "-c"];
        assert_eq!(packed(&revisions, Overwrites::Merge), ["a +d -c"]);
    }

    #[test]
    fn large_values_get_their_own_batches() {
        let mut batches = Batches::new(128, Overwrites::Merge);
        for (key, size) in [("a", 1), ("b", MAX_BYTES), ("c", 1)] {
            batches.push(vec![Change::Put(KeyValue {
                key: key.into(),
                value: vec![0; size].into(),
                ..KeyValue::default()
            })]);
        }
        let oversized: Vec<bool> = batches.queue.iter().map(Batch::is_oversized).collect();
        assert_eq!(oversized, [false, true, false]);
    }
}
