//! Reads the versions that are in the engine.
//!
//! Versions are stored by revision, but are read by key, so neighbors in a response are rarely neighbors on
//! disk. A *direct* read therefore fetches only the version itself, from its
//! [location](super::versions::locations), and verifies it against the fingerprint in the index:
//!
//! ```text
//! value file   [ 2.0  3.0  4.0 ][ 5.0  6.0  7.0 ]      two blocks
//! wanted              ───────     ───       ───        two reads, because 3.0, 4.0 and 5.0 are adjacent
//! ```
//!
//! A direct read decides nothing when it fails. The version may have moved, or the disk may be damaged. The
//! caller then reads the whole block through the engine's tree, which always has the current position, and
//! which records any damage for a [repair](super::repair).

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use parking_lot::RwLock;

use super::versions::block::Block;
use super::versions::checksums::Checksums;
use super::versions::locations::{CONCURRENT_LOOKUPS, Location, Locations};
use super::versions::pair::{self, KeyValueRef, PairHandle};
use super::versions::version::Version;
use super::{Revision, SLICE_BYTES};
use crate::storage::{Engine, Error, Result, ValuePointer, keys};

/// An engine, and the locations of its versions.
pub(super) struct StoredVersions {
    pub engine: Arc<dyn Engine>,
    table: Arc<Table>,
}

#[derive(Default)]
struct Table {
    locations: RwLock<Locations>,
    footprint: AtomicUsize,
}

/// A version that a direct read has verified.
pub(super) struct Verified<'a> {
    /// The bytes of the whole read, which `encoded` and `pair` borrow.
    pub buffer: &'a Bytes,
    pub encoded: &'a [u8],
    pub pair: KeyValueRef<'a>,
    pub checksums: Checksums,
}

/// The bytes of one version's stamp and key-value pair.
struct Extent {
    location: Location,
    end: u32,
    /// The position of the version's handle.
    handle: u32,
}

impl StoredVersions {
    /// Tracks the blocks that are written to `engine` from now on.
    pub fn new(engine: Arc<dyn Engine>) -> StoredVersions {
        let table = Arc::new(Table::default());
        let observer = table.clone();
        engine.observe_blocks(Box::new(move |block, pointer| {
            if let Ok(block) = Block::parse(block.clone()) {
                observer.locate(&block, pointer);
            }
        }));
        StoredVersions { engine, table }
    }

    /// Records the locations of a block that the engine already has.
    pub fn locate(&self, block: &Block, pointer: ValuePointer) {
        self.table.locate(block, pointer);
    }

    /// Removes the locations of collected versions.
    pub fn forget(&self, revisions: &[Revision]) {
        self.table
            .update(|locations| revisions.iter().for_each(|revision| locations.remove(*revision)));
    }

    /// Removes all locations, so that reads go through the engine's tree.
    pub fn forget_all(&self) {
        self.table.update(|locations| *locations = Locations::default());
    }

    /// The memory of the locations. Takes no lock.
    pub fn footprint(&self) -> usize {
        self.table.footprint.load(Ordering::Relaxed)
    }

    /// Reads the versions at the `wanted` positions of `handles`, in file order, and calls `visit` with each
    /// one and its position. It omits those that it cannot find or verify. Gaps of up to `free_gap` bytes
    /// never divide a read.
    pub fn read_direct(
        &self,
        handles: &[PairHandle],
        wanted: &[usize],
        free_gap: u32,
        visit: &mut dyn FnMut(usize, Verified<'_>),
    ) {
        let mut extents = self.extents(handles, wanted);
        extents.sort_unstable_by_key(|extent| (extent.location.file, extent.location.offset));
        let mut rest = &extents[..];
        while let Some(first) = rest.first() {
            let run;
            (run, rest) = rest.split_at(run_len(rest, free_gap));
            let start = first.location.offset;
            let len = (run[run.len() - 1].end - start) as usize;
            let file = self.engine.value_file(first.location.file);
            let Some(buffer) = file.and_then(|file| file.read_at(start.into(), len).ok()) else {
                continue;
            };
            for extent in run {
                let at = extent.handle as usize;
                if let Some(verified) = verify(&buffer, start, extent, &handles[at]) {
                    visit(at, verified);
                }
            }
        }
    }

    fn extents(&self, handles: &[PairHandle], wanted: &[usize]) -> Vec<Extent> {
        let mut extents = Vec::with_capacity(wanted.len());
        for group in wanted.chunks(CONCURRENT_LOOKUPS) {
            let locations = self.table.locations.read();
            let found = locations.get_many(group.iter().map(|at| handles[*at].revision));
            extents.extend(group.iter().zip(found).filter_map(|(&at, location)| {
                let location = location?;
                let len = u32::from(location.stamp_len) + handles[at].len;
                Some(Extent {
                    location,
                    end: location.offset.checked_add(len)?,
                    handle: at as u32,
                })
            }));
        }
        extents
    }
}

impl Table {
    fn locate(&self, block: &Block, pointer: ValuePointer) {
        self.update(|locations| {
            for put in block.puts() {
                let location = || {
                    Some(Location {
                        file: pointer.file(),
                        offset: (pointer.start() + put.offset as u64).try_into().ok()?,
                        stamp_len: put.stamp_len.try_into().ok()?,
                    })
                };
                // Without a location, a read goes through the block, which also reports a placeholder.
                match location().filter(|_| !put.is_placeholder) {
                    Some(location) => locations.insert(put.revision, location),
                    None => locations.remove(put.revision),
                }
            }
        });
    }

    fn update(&self, change: impl FnOnce(&mut Locations)) {
        let mut locations = self.locations.write();
        change(&mut locations);
        self.footprint.store(locations.footprint(), Ordering::Relaxed);
    }
}

/// The number of leading extents that one read fetches. Apart from the free gaps, it reads at most half as
/// much again as it needs.
fn run_len(extents: &[Extent], free_gap: u32) -> usize {
    let first = extents[0].location;
    let mut needed = u64::from(extents[0].end - first.offset);
    let mut skipped = 0;
    let joined = extents.windows(2).take_while(|pair| {
        let next = &pair[1];
        // The next extent overlaps this one, or is at a lower offset in another file.
        let Some(gap) = next.location.offset.checked_sub(pair[0].end) else {
            return false;
        };
        needed += u64::from(next.end - next.location.offset);
        if gap > free_gap {
            skipped += u64::from(gap);
        }
        let is_same_file = next.location.file == first.file;
        is_same_file && 2 * skipped <= needed && (next.end - first.offset) as usize <= SLICE_BYTES
    });
    1 + joined.count()
}

/// Checks a version in a buffer that was read at the offset `start`.
fn verify<'a>(buffer: &'a Bytes, start: u32, extent: &Extent, handle: &PairHandle) -> Option<Verified<'a>> {
    let bytes = &buffer[(extent.location.offset - start) as usize..(extent.end - start) as usize];
    let (stamp, encoded) = bytes.split_at(extent.location.stamp_len.into());
    let pair = KeyValueRef {
        stamp,
        ..pair::decode_ref(encoded)?
    };
    let checksums = Checksums::of(handle.revision, &pair);
    // The fingerprint covers the revision, but not this copy of it.
    let is_intact = checksums.fingerprint == handle.fingerprint && pair.mod_revision == handle.revision.main;
    is_intact.then_some(Verified {
        buffer,
        encoded,
        pair,
        checksums,
    })
}

/// The key and the bytes of the last block that begins at or before a revision.
pub(super) fn block_at(engine: &dyn Engine, revision: Revision) -> Result<Option<(Bytes, Bytes)>> {
    engine.floor(&keys::blocks().start, &revision.block_key())
}

/// Reads versions from whole blocks, and keeps the most recent block.
pub(super) struct BlockReader<'a> {
    engine: &'a dyn Engine,
    last: Option<Block>,
}

impl<'a> BlockReader<'a> {
    pub fn new(engine: &'a dyn Engine) -> BlockReader<'a> {
        BlockReader { engine, last: None }
    }

    /// Returns the version at `revision`, which must exist. It shares the memory of its block.
    pub fn find(&mut self, revision: Revision) -> Result<Version> {
        if let Some(block) = &self.last
            && let Some(version) = block.find(revision)?
        {
            return Ok(version);
        }
        let missing = || {
            let Revision { main, sub } = revision;
            Error::Corrupt(format!("no version at revision {main}.{sub}"))
        };
        let found = block_at(self.engine, revision)?;
        let block = Block::parse(found.ok_or_else(missing)?.1)?;
        let version = block.find(revision)?.ok_or_else(missing)?;
        self.last = Some(block);
        Ok(version)
    }
}

#[cfg(test)]
mod tests;
