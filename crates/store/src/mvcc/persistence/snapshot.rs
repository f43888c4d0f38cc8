//! Snapshots: exports the whole store as a stream of records. [`super::restore`] loads such a stream.
//!
//! ```text
//! snapshot = head | unversioned records | blocks of versions, in revision order
//! head     = revision i64 | compacted revision i64 | Raft's metadata    (little-endian)
//! ```
//!
//! Blocks have the same format as in the engine. Large blocks are not copied: the engine hard-links the files
//! that contain them, and the snapshot refers to them ([`SnapshotRecord::Linked`]).

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};

use super::persist::{decode_store_meta, encode_store_meta};
use crate::mvcc::versions::block::{Block, BlockBuilder};
use crate::mvcc::versions::recent_versions::Slot;
use crate::mvcc::versions::version::Version;
use crate::mvcc::{PublishedState, Revision, Store, View};
use crate::storage::{
    DamagedBlock, Engine, Error, ExportedValue, LinkTargets, Pair, Result, ValuePointer, keys,
};

impl Store {
    /// Captures the published state for a snapshot. Writes continue while the snapshot is read.
    pub fn snapshot(self: &Arc<Self>) -> SnapshotSource {
        let view = self.view();
        let inner = self.read();
        let published = inner.published.clone();
        let until = Revision::end_of(view.revision);
        let unsaved = inner.recent.slots(inner.saved, until).cloned().collect();
        let records = inner
            .records
            .iter()
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect();
        SnapshotSource {
            saved: inner.saved,
            engine: self.engine(),
            published,
            records,
            unsaved,
            view,
        }
    }
}

pub(in crate::mvcc) const HEAD: u8 = b'h';
pub(in crate::mvcc) const RECORD: u8 = b'r';
pub(in crate::mvcc) const BLOCK: u8 = b'b';

/// A snapshot record, either inline or as a reference into a value file.
pub enum SnapshotRecord {
    /// The whole record.
    Inline(Bytes),
    /// A record that consists of this byte and the value at this position.
    Linked(u8, ValuePointer),
}

/// A record that was read from a snapshot on the local disk.
pub enum StoredRecord {
    /// The record, and its position if it is linked.
    Intact(Bytes, Option<ValuePointer>),
    /// A record that does not match its checksum: its first byte, and the rest as if it were a block.
    Damaged(u8, DamagedBlock),
}

/// A store's contents, to be written to a snapshot.
pub struct SnapshotSource {
    published: PublishedState,
    pub(in crate::mvcc) records: Vec<Pair>,
    /// Versions up to this one are in the engine, later ones in `unsaved`.
    saved: Revision,
    pub(in crate::mvcc) unsaved: Vec<Slot>,
    /// The engine at the time the snapshot was started. A defragmentation may replace the store's engine
    /// later.
    pub(in crate::mvcc) engine: Arc<dyn Engine>,
    pub(in crate::mvcc) view: View,
}

impl SnapshotSource {
    /// Raft's metadata of the published state.
    pub fn raft_meta(&self) -> &Bytes {
        &self.published.raft_meta
    }

    pub fn revision(&self) -> i64 {
        self.published.revision
    }

    /// The compacted revision, or −1 before any compaction. Older revisions cannot be read.
    pub fn compacted(&self) -> i64 {
        self.published.compacted
    }

    /// The size of the versions that the snapshot has inline, because the engine does not have them yet.
    pub fn unsaved_bytes(&self) -> u64 {
        self.unsaved.iter().map(|slot| slot.size() as u64).sum()
    }

    /// Makes this the snapshot of a store that has skipped to `revision`, and is compacted there.
    #[must_use]
    pub fn skipped_to(mut self, revision: i64) -> SnapshotSource {
        assert!(revision >= self.published.revision, "revisions only increase");
        self.published.revision = revision;
        self.published.compacted = revision;
        self
    }

    /// The unversioned records of a key space.
    pub fn unversioned_records(&self, space: Range<Bytes>) -> impl Iterator<Item = &Pair> {
        self.records.iter().filter(move |(key, _)| space.contains(key))
    }

    /// Returns all records inline, without references to value files.
    pub fn records(&self) -> impl Iterator<Item = Result<Bytes>> + '_ {
        let pause = self.view.store.pause_rewrites();
        let saved = self.engine.scan(self.blocks()).map(move |pair| {
            let _until_the_scan_ends = &pause;
            Ok(block_record(pair?.1))
        });
        self.heads().map(Ok).chain(saved).chain(self.tail())
    }

    /// Visits all records: the head, the unversioned records, then blocks of versions in revision order.
    /// Large blocks are not copied: the engine hard-links their files to `targets`.
    pub fn export_records(
        &self,
        targets: &LinkTargets<'_>,
        mut visit: impl FnMut(SnapshotRecord) -> Result<()>,
    ) -> Result<()> {
        let _pause = self.view.store.pause_rewrites();
        self.heads()
            .map(SnapshotRecord::Inline)
            .try_for_each(&mut visit)?;
        self.engine
            .export_linked(self.blocks(), targets, &mut |_, exported| {
                visit(match exported {
                    ExportedValue::Inline(block) => SnapshotRecord::Inline(block_record(block)),
                    ExportedValue::Linked(pointer) => SnapshotRecord::Linked(BLOCK, pointer),
                })
            })?;
        self.tail()
            .try_for_each(|record| visit(SnapshotRecord::Inline(record?)))
    }

    /// The records before the blocks.
    fn heads(&self) -> impl Iterator<Item = Bytes> + '_ {
        let unversioned = self
            .records
            .iter()
            .map(|(key, value)| unversioned_record(key, value));
        std::iter::once(self.head()).chain(unversioned)
    }

    /// Blocks of the versions that are not in the engine.
    fn tail(&self) -> impl Iterator<Item = Result<Bytes>> + '_ {
        unsaved_blocks(&self.unsaved, Revision::default()).map(|block| block.map(block_record))
    }

    fn head(&self) -> Bytes {
        head(
            self.published.revision,
            self.published.compacted,
            &self.published.raft_meta,
        )
    }

    /// The key range of the engine's blocks at the time the snapshot was started. Versions that are persisted
    /// later are in `unsaved`. The range is bounded because an export links whole files.
    pub(in crate::mvcc) fn blocks(&self) -> Range<Bytes> {
        keys::blocks_until(self.saved.main, self.saved.sub)
    }
}

/// Builds snapshot records from data that is not in a store yet, such as a backup. The head has no Raft
/// metadata; [`with_raft_meta`] adds it.
pub fn snapshot_records(
    revision: i64,
    compacted: i64,
    unversioned: Vec<Pair>,
    versions: impl Iterator<Item = io::Result<Version>>,
) -> impl Iterator<Item = io::Result<Bytes>> {
    let head = head(revision, compacted, &Bytes::new());
    let unversioned = unversioned
        .into_iter()
        .map(|(key, value)| unversioned_record(&key, &value));
    let records = std::iter::once(head).chain(unversioned).map(Ok);
    records.chain(pack_blocks(versions).map(|block| block.map(block_record)))
}

/// Encodes an unversioned record for a snapshot.
pub fn unversioned_record(key: &Bytes, value: &[u8]) -> Bytes {
    record(RECORD, &[&(key.len() as u32).to_le_bytes(), key, value])
}

/// Replaces Raft's metadata in the head; other records are unchanged.
pub fn with_raft_meta(record: Bytes, raft_meta: &Bytes) -> Result<Bytes> {
    if record.first() != Some(&HEAD) {
        return Ok(record);
    }
    let published = parse_head(record.slice(1..))?;
    Ok(head(published.revision, published.compacted, raft_meta))
}

/// Returns a record as releases up to 0.2.0 encoded it.
pub fn without_checksums(encoded: &Bytes) -> Result<Bytes> {
    if encoded.first() != Some(&BLOCK) {
        return Ok(encoded.clone());
    }
    let mut out = BytesMut::with_capacity(encoded.len());
    out.put_u8(BLOCK);
    Block::parse(encoded.slice(1..))?.encode_without_checksums(&mut out)?;
    Ok(out.freeze())
}

/// If a record is a block, returns the key and the value under which an engine stores it.
pub fn stored_block(record: &Bytes) -> Result<Option<Pair>> {
    if record.first() != Some(&BLOCK) {
        return Ok(None);
    }
    let block = record.slice(1..);
    let key = Block::parse(block.clone())?.span()?.start().block_key();
    Ok(Some((key, block)))
}

/// Packs the versions that are not before `from`.
pub(in crate::mvcc) fn unsaved_blocks(
    slots: &[Slot],
    from: Revision,
) -> impl Iterator<Item = Result<Bytes>> + '_ {
    pack_blocks(slots.iter().flat_map(move |slot| slot.versions(from)).map(Ok))
}

/// Packs versions into blocks as they arrive.
fn pack_blocks<E>(
    versions: impl Iterator<Item = std::result::Result<Version, E>>,
) -> impl Iterator<Item = std::result::Result<Bytes, E>> {
    let mut versions = versions.fuse();
    let mut builder = BlockBuilder::default();
    std::iter::from_fn(move || {
        while !builder.is_full() {
            match versions.next() {
                Some(Ok(version)) => builder.add(&version),
                Some(Err(error)) => return Some(Err(error)),
                None => break,
            }
        }
        builder.first()?;
        Some(Ok(builder.take()))
    })
}

fn block_record(block: Bytes) -> Bytes {
    record(BLOCK, &[&block])
}

fn head(revision: i64, compacted: i64, raft_meta: &Bytes) -> Bytes {
    record(HEAD, &[&encode_store_meta(revision, compacted), raft_meta])
}

fn record(kind: u8, parts: &[&[u8]]) -> Bytes {
    let mut out = BytesMut::with_capacity(1 + parts.iter().map(|part| part.len()).sum::<usize>());
    out.put_u8(kind);
    for part in parts {
        out.put_slice(part);
    }
    out.freeze()
}

pub(in crate::mvcc) fn parse_head(mut body: Bytes) -> Result<PublishedState> {
    if body.len() < 16 {
        return Err(Error::corrupt("the snapshot's head is truncated"));
    }
    let (revision, compacted) = decode_store_meta(body.split_to(16))?;
    Ok(PublishedState {
        revision,
        compacted,
        raft_meta: body,
        unsaved: false,
    })
}

pub(in crate::mvcc) fn parse_record(body: Bytes) -> Result<Pair> {
    let truncated = || Error::corrupt("a snapshot record is truncated");
    let length = u32::from_le_bytes(*body.first_chunk().ok_or_else(truncated)?);
    let end = 4 + length as usize;
    if body.len() < end {
        return Err(truncated());
    }
    Ok((body.slice(4..end), body.slice(end..)))
}
