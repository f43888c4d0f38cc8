//! Snapshots: exports the whole store as a stream of records, and restores a store from such a stream.
//!
//! ```text
//! snapshot = head | unversioned records | blocks of versions, in revision order
//! head     = revision i64 | compacted revision i64 | Raft's metadata    (little-endian)
//! ```
//!
//! Blocks have the same format as in the engine. Large blocks are not copied: the engine hard-links the files
//! that contain them, and the snapshot refers to them ([`SnapshotRecord::Linked`]).

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use bytes::{BufMut, Bytes, BytesMut};

use super::persist::{decode_store_meta, encode_store_meta, put_meta};
use super::revision_set::RevisionSet;
use super::versions::block::{Block, BlockBuilder};
use super::versions::entry::Entry;
use super::versions::recent_versions::Slot;
use super::versions::version::Version;
use super::{Options, PublishedState, Revision, Store, View};
use crate::progress::Progress;
use crate::storage::{
    Batch, DamagedBlock, Engine, Error, ExportedValue, LinkTargets, Pair, Result, ValuePointer, keys,
};

/// Bytes of versions per engine batch during a restore.
const LOAD_BATCH: usize = 4 << 20;

impl Store {
    /// Rebuilds a store in an empty engine from the records of a [`SnapshotSource`]. Also returns Raft's
    /// metadata.
    pub fn restore(
        engine: Arc<dyn Engine>,
        options: Options,
        records: impl Iterator<Item = std::io::Result<Bytes>>,
    ) -> Result<(Arc<Store>, Bytes)> {
        let records = records.map(|record| Ok((record?, None)));
        Store::restore_linked(engine, options, &BTreeMap::new(), records)
    }

    /// Like `restore`, for a snapshot on the local disk. `files` are the value files that the snapshot links,
    /// by number. A record whose value is in one of these files comes with a pointer to the value. The engine
    /// links the files instead of copying the values.
    pub fn restore_linked(
        engine: Arc<dyn Engine>,
        options: Options,
        files: &BTreeMap<u32, PathBuf>,
        records: impl Iterator<Item = std::io::Result<(Bytes, Option<ValuePointer>)>>,
    ) -> Result<(Arc<Store>, Bytes)> {
        let raft_meta = Store::load_records(&*engine, files, records)?;
        let (store, _) = Store::open(engine, options)?;
        Ok((store, raft_meta))
    }

    /// Fills an empty engine from a snapshot, and returns Raft's metadata.
    pub(super) fn load_records(
        engine: &dyn Engine,
        files: &BTreeMap<u32, PathBuf>,
        records: impl Iterator<Item = std::io::Result<(Bytes, Option<ValuePointer>)>>,
    ) -> Result<Bytes> {
        let paths: Vec<PathBuf> = files.values().cloned().collect();
        let adopted = if paths.is_empty() {
            None
        } else {
            engine.adopt_files(&paths)?
        };
        let mut loader = SnapshotLoader {
            batch: Batch::default(),
            bytes: 0,
            adopted: files.keys().copied().zip(adopted.unwrap_or_default()).collect(),
            linked: Vec::new(),
            published: None,
        };
        for record in records {
            let (record, place) =
                record.map_err(|error| Error::Engine(format!("cannot read the snapshot: {error}")))?;
            loader.load(engine, record, place)?;
        }
        engine.adopt_values(std::mem::take(&mut loader.linked))?;
        let published = loader
            .published
            .ok_or_else(|| corrupt("the snapshot has no head"))?;
        // Write the metadata last, because an engine without it is treated as empty.
        put_meta(&mut loader.batch, &published);
        engine.commit(loader.batch)?;
        Ok(published.raft_meta)
    }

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
            oldest_readable: OnceLock::new(),
        }
    }
}

const HEAD: u8 = b'h';
const RECORD: u8 = b'r';
pub(super) const BLOCK: u8 = b'b';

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
    records: Vec<Pair>,
    /// Versions up to this one are in the engine, later ones in `unsaved`.
    saved: Revision,
    unsaved: Vec<Slot>,
    /// The engine at the time the snapshot was started. A defragmentation may replace the store's engine
    /// later.
    engine: Arc<dyn Engine>,
    view: View,
    /// One scan of the index is much faster than a lookup for each version.
    oldest_readable: OnceLock<RevisionSet>,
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

    /// The unversioned records of a key space.
    pub fn unversioned_records(&self, space: Range<Bytes>) -> impl Iterator<Item = &Pair> {
        self.records.iter().filter(move |(key, _)| space.contains(key))
    }

    /// Returns the versions that can be read or watched, in revision order. The result is the same on every
    /// member, regardless of how far each has collected garbage. `operation` names the scan in progress reports.
    pub fn entries(&self, operation: &'static str) -> impl Iterator<Item = Result<Entry>> + '_ {
        let progress = Progress::start(operation, self.engine.usage().live_bytes());
        let saved = self.engine.scan(self.blocks()).flat_map(move |pair| {
            progress.advance(pair.as_ref().map_or(0, |(_, block)| block.len()));
            match pair.and_then(|(_, block)| Block::parse(block)) {
                Ok(block) => block.entries().collect(),
                Err(error) => match error
                    .block_key()
                    .and_then(|key| self.view.store.unreadable_entries(key))
                {
                    Some(entries) => entries.into_iter().map(Ok).collect(),
                    None => vec![Err(error)],
                },
            }
        });
        let all = saved.chain(self.unsaved().map(Entry::Intact).map(Ok));
        all.filter(|version| {
            version
                .as_ref()
                .map_or(true, |version| self.is_live(version.revision()))
        })
    }

    /// Whether a version can be read, or watched from the compacted revision on.
    fn is_live(&self, revision: Revision) -> bool {
        let oldest_readable = || self.oldest_readable.get_or_init(|| self.view.oldest_readable());
        revision.main >= self.view.compacted || oldest_readable().contains(revision)
    }

    /// Returns all records inline, without references to value files.
    pub fn records(&self) -> impl Iterator<Item = Result<Bytes>> + '_ {
        let pause = self.view.store.pause_rewrites();
        let saved = self.engine.scan(self.blocks()).map(move |pair| {
            let _until_the_scan_ends = &pause;
            Ok(record(BLOCK, &[&pair?.1]))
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
                    ExportedValue::Inline(block) => SnapshotRecord::Inline(record(BLOCK, &[&block])),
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
        pack_blocks(self.unsaved().map(Ok))
    }

    fn unsaved(&self) -> impl Iterator<Item = Version> + '_ {
        self.unsaved
            .iter()
            .flat_map(|slot| slot.versions(Revision::default()))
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
    fn blocks(&self) -> Range<Bytes> {
        keys::blocks_until(self.saved.main, self.saved.sub)
    }
}

/// Builds snapshot records from data that is not in a store yet, such as a backup. The head has no Raft
/// metadata; [`with_raft_meta`] adds it.
pub fn snapshot_records(
    revision: i64,
    compacted: i64,
    unversioned: Vec<Pair>,
    versions: impl Iterator<Item = std::io::Result<Version>>,
) -> impl Iterator<Item = std::io::Result<Bytes>> {
    let head = head(revision, compacted, &Bytes::new());
    let unversioned = unversioned
        .into_iter()
        .map(|(key, value)| unversioned_record(&key, &value));
    let records = std::iter::once(head).chain(unversioned).map(Ok);
    records.chain(pack_blocks(versions))
}

/// Encodes an unversioned record for a snapshot.
pub fn unversioned_record(key: &Bytes, value: &[u8]) -> Bytes {
    record(RECORD, &[&length(key), key, value])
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
    let mut builder = BlockBuilder::without_checksums();
    for entry in Block::parse(encoded.slice(1..))?.entries() {
        builder.add(&entry?.into_version()?);
    }
    Ok(record(BLOCK, &[&builder.take()]))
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
        Some(Ok(record(BLOCK, &[&builder.take()])))
    })
}

fn head(revision: i64, compacted: i64, raft_meta: &Bytes) -> Bytes {
    record(HEAD, &[&encode_store_meta(revision, compacted), raft_meta])
}

fn length(key: &Bytes) -> [u8; 4] {
    (key.len() as u32).to_le_bytes()
}

fn record(kind: u8, parts: &[&[u8]]) -> Bytes {
    let mut out = BytesMut::with_capacity(1 + parts.iter().map(|part| part.len()).sum::<usize>());
    out.put_u8(kind);
    for part in parts {
        out.put_slice(part);
    }
    out.freeze()
}

struct SnapshotLoader {
    batch: Batch,
    bytes: usize,
    /// Maps the snapshot's value file numbers to the engine's.
    adopted: BTreeMap<u32, u32>,
    /// The blocks that are stored in the adopted files.
    linked: Vec<(Bytes, ValuePointer)>,
    published: Option<PublishedState>,
}

impl SnapshotLoader {
    fn load(&mut self, engine: &dyn Engine, record: Bytes, place: Option<ValuePointer>) -> Result<()> {
        let kind = *record
            .first()
            .ok_or_else(|| corrupt("a snapshot record is empty"))?;
        let body = record.slice(1..);
        self.bytes += body.len().max(Batch::CHANGE_OVERHEAD);
        match kind {
            HEAD => self.published = Some(parse_head(body)?),
            RECORD => {
                let (key, value) = parse_record(body)?;
                self.batch.put(key, value);
            }
            BLOCK => {
                let key = Block::parse(body.clone())?.span()?.start().block_key();
                let adopted = place.and_then(|place| Some(place.in_file(*self.adopted.get(&place.file())?)));
                match adopted {
                    Some(adopted) => self.linked.push((key, adopted)),
                    None => self.batch.put(key, body),
                }
            }
            _ => return Err(corrupt("a snapshot record has an unknown kind")),
        }
        if self.bytes > LOAD_BATCH {
            engine.adopt_values(std::mem::take(&mut self.linked))?;
            engine.commit(std::mem::take(&mut self.batch))?;
            self.bytes = 0;
        }
        Ok(())
    }
}

fn parse_head(mut body: Bytes) -> Result<PublishedState> {
    if body.len() < 16 {
        return Err(corrupt("the snapshot's head is truncated"));
    }
    let (revision, compacted) = decode_store_meta(body.split_to(16))?;
    Ok(PublishedState {
        revision,
        compacted,
        raft_meta: body,
        unsaved: false,
    })
}

fn parse_record(body: Bytes) -> Result<Pair> {
    let truncated = || corrupt("a snapshot record is truncated");
    let length = body
        .get(..4)
        .and_then(|bytes| bytes.try_into().ok())
        .map(u32::from_le_bytes)
        .ok_or_else(truncated)?;
    let end = 4 + length as usize;
    if body.len() < end {
        return Err(truncated());
    }
    Ok((body.slice(4..end), body.slice(end..)))
}

fn corrupt(what: &str) -> Error {
    Error::Corrupt(what.to_string())
}
