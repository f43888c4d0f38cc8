//! The tombstones of a large delete, kept in memory as the block that the engine will store.
//!
//! A decoded tombstone takes more than twice the memory of an encoded one, and persisting it would add the
//! encoded copy. Only watches and history read tombstones, so they are decoded on demand.

use bytes::Bytes;

use super::block::{Block, BlockBuilder};
use super::entry::Entry;
use super::version::Version;
use crate::mvcc::Revision;

/// Larger than other blocks, because sled holds several kilobytes for each key of a batch until the batch ends.
/// A block of short keys stays within the allocator's size class of 32 KiB.
const BLOCK_BYTES: usize = 31 << 10;
const WELL_FORMED: &str = "the block was encoded by this process";

/// Consecutive tombstones of one command.
#[derive(Debug, Clone)]
pub struct PackedTombstones {
    pub first: Revision,
    pub last: Revision,
    pub block: Bytes,
}

impl PackedTombstones {
    /// Packs tombstones into as many blocks as they need.
    pub fn pack(tombstones: impl Iterator<Item = Version>) -> Vec<PackedTombstones> {
        let mut tombstones = tombstones.peekable();
        let mut builder = BlockBuilder::default();
        let mut packed = Vec::new();
        while let Some(tombstone) = tombstones.next() {
            let last = tombstone.revision;
            let first = builder.first().unwrap_or(last);
            // `unpack` computes positions from sub revisions alone.
            debug_assert_eq!(
                first.main, last.main,
                "packed tombstones must belong to one command"
            );
            builder.add(&tombstone);
            if builder.encoded_len() >= BLOCK_BYTES || tombstones.peek().is_none() {
                let block = builder.take();
                packed.push(PackedTombstones { first, last, block });
            }
        }
        packed
    }

    /// Decodes the tombstones that are not before `from`.
    pub fn unpack(&self, from: Revision) -> impl Iterator<Item = Version> + use<> {
        let block = Block::parse(self.block.clone()).expect(WELL_FORMED);
        let skipped = from.clamp(self.first, self.last.next()).sub - self.first.sub;
        (skipped..=self.last.sub - self.first.sub).map(move |at| {
            block
                .get(at as usize)
                .and_then(Entry::into_version)
                .expect(WELL_FORMED)
        })
    }
}
