//! Produces the backup of a store in order, without a staging file.
//!
//! A bbolt file begins with its size and the position of its root, which depend on the size of every version
//! in revision order. The index is in key order and has no stamps, so the first of two scans computes the
//! layout. That scan copies nothing, and it finds any damage before the first byte is sent.

use std::io;

use bytes::Bytes;
use pontoon_store::mvcc::{EncodedEntry, FrozenStore, Placeholder, Retained, SnapshotSource, Store, Version};
use pontoon_store::progress::Progress;
use pontoon_store::storage;

use super::{BackupWriter, Layout, Origin};

/// The maximum size of a chunk: a quarter of the message size that every client accepts.
pub const CHUNK_BYTES: usize = 1 << 20;
/// Bytes of blocks that are read for one chunk. Pages are not full, so they take more space.
const SCAN_BYTES: usize = CHUNK_BYTES / 4 * 3;

/// The database of a backup, without its checksum.
pub struct BackupStream {
    source: FrozenStore,
    origin: Origin,
    skips_damaged: bool,
    layout: Layout,
    writer: BackupWriter,
    has_more_pages: bool,
    /// Encoded bytes that have not been returned yet.
    pending: Bytes,
    remaining: u64,
    progress: Progress,
}

impl BackupStream {
    /// Reads the whole source to compute the layout. Without `skipped`, a damaged version is an error. With
    /// it, such a version is reported, and becomes a deletion of its key. If it were only left out, an older
    /// value would take its place.
    pub fn new(
        source: SnapshotSource,
        origin: Origin,
        mut skipped: Option<&mut dyn FnMut(&Placeholder)>,
    ) -> io::Result<BackupStream> {
        let skips_damaged = skipped.is_some();
        let mut writer = BackupWriter::measuring();
        let source = source.freeze(&mut |entry| {
            if let (EncodedEntry::Damaged(placeholder), Some(skipped)) = (&entry, &mut skipped) {
                skipped(placeholder);
            }
            add(&mut writer, entry, skips_damaged)
        })?;
        let layout = writer.finish(&source.records, source.compacted, &origin)?;
        Ok(BackupStream {
            source,
            origin,
            skips_damaged,
            layout,
            writer: BackupWriter::default(),
            has_more_pages: true,
            pending: layout.header(),
            remaining: layout.size(),
            progress: Progress::start("sending a backup", layout.size()),
        })
    }

    /// The length of the database in bytes.
    pub fn size(&self) -> u64 {
        self.layout.size()
    }

    /// What `store` would have freed by now without this backup.
    pub fn retained(&self, store: &Store) -> Option<Retained> {
        self.source.retained(store)
    }

    /// Returns the next part of the database, or `None` at its end.
    pub fn next_chunk(&mut self) -> io::Result<Option<Bytes>> {
        while self.pending.is_empty() {
            if !self.has_more_pages {
                return Ok(None);
            }
            self.encode()?;
        }
        let chunk = self.pending.split_to(self.pending.len().min(CHUNK_BYTES));
        self.remaining -= chunk.len() as u64;
        self.progress.advance(chunk.len());
        Ok(Some(chunk))
    }

    fn encode(&mut self) -> io::Result<()> {
        let (source, writer) = (&mut self.source, &mut self.writer);
        writer.reserve(CHUNK_BYTES.min(self.remaining as usize));
        self.has_more_pages =
            source.visit_next(SCAN_BYTES, &mut |entry| add(writer, entry, self.skips_damaged))?;
        let finish = || writer.finish(&source.records, source.compacted, &self.origin);
        let layout = (!self.has_more_pages).then(finish).transpose()?;
        self.pending = writer.take();
        let is_as_measured = match layout {
            Some(layout) => layout == self.layout,
            None => (self.pending.len() as u64) < self.remaining,
        };
        if !is_as_measured {
            return Err(io::Error::other(
                "a version was damaged or repaired during the backup: save it again",
            ));
        }
        Ok(())
    }
}

fn add(writer: &mut BackupWriter, entry: EncodedEntry<'_>, skips_damaged: bool) -> io::Result<()> {
    match entry {
        EncodedEntry::Intact(version) => writer.add_encoded(&version),
        EncodedEntry::Damaged(lost) if skips_damaged => {
            writer.add(&Version::tombstone(lost.meta.revision, lost.key, None))
        }
        EncodedEntry::Damaged(lost) => {
            let error = storage::Error::DamagedVersion(lost.meta.revision.main);
            Err(io::Error::other(error))
        }
    }
}
