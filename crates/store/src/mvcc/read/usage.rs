//! Measures the children of a prefix: the keys that share their next path segment, or their next byte.
//!
//! The index has all sizes, so the scan reads no values. Children arrive in key order, so only the largest
//! ones need to be kept.

use std::collections::VecDeque;

use bytes::Bytes;
use pontoon_proto::pb::pontoon::client::{KeyUsage, UsageResponse};

use super::view::KEYS_PER_LOCK;
use crate::mvcc::{KeyRange, Revision, VersionMeta, View};

const MAX_NAME_BYTES: usize = 1024;
/// The work of one step, which takes a few milliseconds.
const LOCKS_PER_STEP: usize = 32;

pub struct UsageScan {
    view: View,
    /// The keys that remain to be listed.
    ranges: VecDeque<KeyRange>,
    /// The versions of the first remaining key are listed up to this revision.
    listed_until: Option<Revision>,
    /// Versions up to this revision are not counted.
    after_revision: i64,
    batch: Batch,
    limit: usize,
    largest: Vec<KeyUsage>,
    total: KeyUsage,
    child_count: u64,
}

#[derive(Default)]
struct Batch {
    prefix_len: usize,
    by_next_byte: bool,
    children: Vec<KeyUsage>,
    bytes: usize,
}

impl UsageScan {
    /// `ranges` are in order, and their keys share a prefix of `prefix_len` bytes. The scan returns at most
    /// `limit` children.
    pub fn new(view: View, prefix_len: usize, ranges: Vec<KeyRange>, limit: usize) -> UsageScan {
        UsageScan {
            view,
            ranges: ranges.into(),
            listed_until: None,
            after_revision: 0,
            batch: Batch {
                prefix_len,
                ..Batch::default()
            },
            limit,
            largest: Vec::new(),
            total: KeyUsage::default(),
            child_count: 0,
        }
    }

    /// Groups the keys by their next byte instead, and names each group by its longest common prefix.
    pub fn by_next_byte(mut self, is_enabled: bool) -> UsageScan {
        self.batch.by_next_byte = is_enabled;
        self
    }

    /// Counts only the versions after a revision, which shows the growth since then.
    pub fn after_revision(mut self, revision: i64) -> UsageScan {
        self.after_revision = revision.min(self.view.revision);
        self
    }

    pub fn revision(&self) -> i64 {
        self.view.revision
    }

    /// Does a bounded amount of work. Returns the result after the last step.
    pub fn step(&mut self) -> Option<UsageResponse> {
        for _ in 0..LOCKS_PER_STEP {
            if self.batch.bytes < self.view.store.sizes().usage_batch_bytes
                && let Some(range) = self.ranges.pop_front()
                && let Some(rest) = self.list_slice(&range)
            {
                self.ranges.push_front(rest);
            }
        }
        self.finish_batch();
        self.ranges.is_empty().then(|| UsageResponse {
            header: None,
            omitted: self.child_count - self.largest.len() as u64,
            children: std::mem::take(&mut self.largest),
            total: Some(self.total.clone()),
        })
    }

    /// Adds the first versions of a range to the batch, and returns the rest of the range.
    fn list_slice(&mut self, range: &KeyRange) -> Option<KeyRange> {
        let inner = self.view.store.read();
        let mut room = KEYS_PER_LOCK;
        for (key, versions) in inner.index.range(range.bounds()?) {
            let key = key.to_bytes();
            let after = self.listed_until.take();
            if room == 0 {
                return Some(range.rest_from(key));
            }
            // One key may have more versions than there is room for, so a slice can end within a key.
            versions.readable_since(self.view.compacted, |readable| {
                let start = readable.partition_point(|meta| {
                    Some(meta.revision) <= after || meta.revision.main <= self.after_revision
                });
                let end = readable.partition_point(|meta| meta.revision.main <= self.view.revision);
                let stop = end.min(start + room);
                for (at, meta) in readable.iter().enumerate().take(stop).skip(start) {
                    self.batch.add(&key, meta, at + 1 == end);
                }
                // A key without counted versions also costs time under the lock.
                room -= (stop - start).max(1);
                self.listed_until = (stop < end).then(|| readable[stop - 1].revision);
            });
            if self.listed_until.is_some() {
                return Some(range.rest_from(key));
            }
        }
        None
    }

    fn finish_batch(&mut self) {
        let children = &mut self.batch.children;
        // The last child may continue in the next batch.
        let unfinished = children.pop_if(|_| !self.ranges.is_empty());
        self.child_count += children.len() as u64;
        for child in children.iter() {
            self.total.keys += child.keys;
            self.total.live_bytes += child.live_bytes;
            self.total.versions += child.versions;
            self.total.retained_bytes += child.retained_bytes;
        }
        children.append(&mut self.largest);
        children.sort_unstable_by(|a, b| (b.retained_bytes, &a.name).cmp(&(a.retained_bytes, &b.name)));
        self.largest.extend(children.drain(..).take(self.limit));
        self.batch = Batch {
            prefix_len: self.batch.prefix_len,
            by_next_byte: self.batch.by_next_byte,
            children: Vec::from_iter(unfinished),
            ..Batch::default()
        };
    }
}

impl Batch {
    fn add(&mut self, key: &[u8], meta: &VersionMeta, is_newest: bool) {
        let rest = &key[self.prefix_len..key.len().min(self.prefix_len + MAX_NAME_BYTES)];
        // Keys arrive in order, so a key belongs to the last child or starts a new one.
        let name = match self.children.last_mut() {
            Some(child) if self.by_next_byte && child.name.first() == rest.first() => {
                let common = child.name.iter().zip(rest).take_while(|(a, b)| a == b).count();
                child.name.truncate(common);
                &rest[..common]
            }
            _ if self.by_next_byte => rest,
            _ => rest
                .split_inclusive(|byte| *byte == b'/')
                .next()
                .unwrap_or_default(),
        };
        if self.children.last().is_none_or(|child| child.name != name) {
            self.bytes += size_of::<KeyUsage>() + name.len();
            self.children.push(KeyUsage {
                name: Bytes::copy_from_slice(name),
                ..KeyUsage::default()
            });
        }
        let at = self.children.len() - 1;
        let child = &mut self.children[at];
        child.versions += 1;
        let bytes = key.len() as u64 + u64::from(meta.value_len);
        child.retained_bytes += bytes;
        if is_newest && !meta.is_tombstone() {
            child.keys += 1;
            child.live_bytes += bytes;
        }
    }
}
