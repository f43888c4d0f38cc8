//! Repairs a store that cannot be opened, because some of its blocks are damaged.
//!
//! The index is built from the blocks, so nothing lists the versions that a damaged block had. Its neighbors
//! bound their revisions, and its checksum is stored separately. That is enough to build the original block again
//! from copies. Without copies, the store can be opened in full only if the damage is limited to values.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;

use super::copies::{self, Span};
use super::salvage::{intact_versions, reconstruct, with_placeholders};
use crate::mvcc::persistence::restore::load_records;
use crate::mvcc::persistence::snapshot::BLOCK;
use crate::mvcc::versions::block::{self, Block};
use crate::mvcc::versions::entry::Entry;
use crate::mvcc::{Revision, StoredRecord, Version};
use crate::storage::{Batch, DamagedBlock, Engine, Error, Result, keys};

/// Damaged blocks are held in memory. More damage than this needs a whole snapshot.
const MAX_DAMAGED_BYTES: usize = 128 << 20;

pub struct UnopenedStore {
    engine: Arc<dyn Engine>,
    gaps: Vec<Gap>,
    /// Replaces the blocks that have left `gaps`.
    repairs: Batch,
    /// The intact versions of the damaged blocks.
    salvaged: BTreeMap<Revision, Version>,
    /// The last revision of the last intact block.
    last: Revision,
    damaged_bytes: usize,
}

/// Consecutive damaged blocks.
struct Gap {
    /// The last revision before the first block.
    after: Revision,
    /// The first revision after the last block.
    before: Revision,
    blocks: VecDeque<DamagedBlock>,
}

impl UnopenedStore {
    fn new(engine: Arc<dyn Engine>) -> UnopenedStore {
        UnopenedStore {
            engine,
            gaps: Vec::new(),
            repairs: Batch::default(),
            salvaged: BTreeMap::new(),
            last: Revision::default(),
            damaged_bytes: 0,
        }
    }

    /// Finds the damaged blocks of an engine. Fails for any other damage.
    pub fn survey(engine: Arc<dyn Engine>) -> Result<UnopenedStore> {
        let mut store = UnopenedStore::new(engine.clone());
        for pair in engine.scan(keys::blocks()) {
            match pair {
                // Without any remains, a block gets no placeholders.
                Err(Error::DamagedBlock(block) | Error::UnreadableBlock(block)) => {
                    store.repairs.delete(block.key.clone());
                    store.add_damaged(*block)?;
                }
                pair => store.add_intact(pair?.1)?,
            }
        }
        Ok(store)
    }

    /// Loads the intact part of a snapshot into an empty engine. `files` are the value files that it links.
    pub fn from_snapshot(
        engine: Arc<dyn Engine>,
        files: &BTreeMap<u32, PathBuf>,
        records: impl Iterator<Item = io::Result<StoredRecord>>,
    ) -> Result<UnopenedStore> {
        let mut store = UnopenedStore::new(engine.clone());
        let mut keep_intact = |record: io::Result<StoredRecord>| match record? {
            StoredRecord::Intact(record, place) => {
                if record.first() == Some(&BLOCK) {
                    store.add_intact(record.slice(1..))?;
                }
                Ok(Some((record, place)))
            }
            StoredRecord::Damaged(BLOCK, block) => store.add_damaged(block).map(|()| None),
            StoredRecord::Damaged(_, other) => Err(Error::Corrupt(other.what)),
        };
        let intact = records.filter_map(|record| keep_intact(record).map_err(io::Error::other).transpose());
        load_records(&*engine, files, intact, &mut |_, _| Ok(()))?;
        Ok(store)
    }

    fn add_intact(&mut self, block: Bytes) -> Result<()> {
        let span = Block::parse(block)?.span()?;
        // Only the first intact block after a gap bounds that gap.
        if let Some(gap) = self.gaps.last_mut().filter(|gap| gap.after == self.last) {
            gap.before = *span.start();
        }
        self.last = *span.end();
        Ok(())
    }

    fn add_damaged(&mut self, block: DamagedBlock) -> Result<()> {
        self.damaged_bytes += block.length;
        if self.damaged_bytes > MAX_DAMAGED_BYTES {
            return Err(Error::Corrupt(block.what));
        }
        self.salvaged
            .extend(intact_versions(&block.remains).map(|version| (version.revision, version)));
        match self.gaps.last_mut().filter(|gap| gap.after == self.last) {
            Some(gap) => gap.blocks.push_back(block),
            None => self.gaps.push(Gap {
                after: self.last,
                before: Revision::end_of(i64::MAX),
                blocks: [block].into(),
            }),
        }
        Ok(())
    }

    /// The revisions for which copies are needed. Empty once all blocks are repaired.
    pub fn wanted(&self) -> Vec<Span> {
        self.gaps
            .iter()
            .map(|gap| gap.after.next()..=gap.before)
            .collect()
    }

    /// Repairs as many blocks as possible within one of the wanted spans. Returns whether there was any.
    pub fn offer_copies(&mut self, span: &Span, copies: &[Version]) -> Result<bool> {
        let Some(gap) = self.gaps.iter_mut().find(|gap| gap.before == *span.end()) else {
            return Ok(false);
        };
        let own = self.salvaged.range(span.clone()).map(|(_, version)| version);
        let mut candidates: BTreeMap<Revision, &Version> = copies
            .iter()
            .chain(own)
            .map(|version| (version.revision, version))
            .collect();
        let count = gap.blocks.len();
        // A block's start is known only once its predecessor is rebuilt, so a failure ends the attempt.
        while let Some(damaged) = gap.blocks.front() {
            candidates = candidates.split_off(&gap.after.next());
            let Some(original) = reconstruct(damaged, &Vec::from_iter(candidates.values().copied())) else {
                break;
            };
            gap.after = put_block(&mut self.repairs, original)?;
            gap.blocks.pop_front();
        }
        let has_repaired = gap.blocks.len() < count;
        self.gaps.retain(|gap| !gap.blocks.is_empty());
        Ok(has_repaired)
    }

    /// Like [`Store::copies`](crate::mvcc::Store::copies).
    pub fn copies(&self, spans: &[Span]) -> Result<Vec<Version>> {
        let salvaged = |span: &Span| {
            self.salvaged
                .range(span.clone())
                .map(|(_, version)| version.clone())
        };
        copies::read(&*self.engine, spans, salvaged)
    }

    /// The versions that [`UnopenedStore::finish`] would replace with placeholders, or `None` if it would fail.
    pub fn damaged_versions(&self) -> Option<BTreeSet<Revision>> {
        let mut damaged = BTreeSet::new();
        for block in self.gaps.iter().flat_map(|gap| &gap.blocks) {
            damaged.extend(placeholders_in(&with_placeholders(&block.remains)?));
        }
        Some(damaged)
    }

    /// Writes the repaired blocks, with placeholders for the values that no copy has restored. Nothing is
    /// changed if that is not enough to open the store.
    pub fn finish(self) -> Result<Arc<dyn Engine>> {
        self.finish_with(|block| Err(Error::Corrupt(block.what)))
    }

    /// Like `finish`, but omits the damaged versions whose keys are [unknown](super::unidentified_in_snapshot).
    pub fn finish_skipping(self) -> Result<Arc<dyn Engine>> {
        self.finish_with(|block| Ok(intact_versions(&block.remains).map(Entry::Intact).collect()))
    }

    /// `salvage` returns the entries of a block whose damage reaches beyond its values.
    fn finish_with(mut self, salvage: fn(DamagedBlock) -> Result<Vec<Entry>>) -> Result<Arc<dyn Engine>> {
        for block in self.gaps.into_iter().flat_map(|gap| gap.blocks) {
            let entries = with_placeholders(&block.remains).map_or_else(|| salvage(block), Ok)?;
            if !entries.is_empty() {
                put_block(&mut self.repairs, block::encode(&entries))?;
            }
        }
        self.engine.commit(self.repairs)?;
        Ok(self.engine)
    }
}

/// The versions that a store would lack if it were rebuilt from a snapshot without any copies. Returns `None`
/// if the damage rules out a rebuild.
pub fn damaged_in_snapshot(
    records: impl Iterator<Item = io::Result<StoredRecord>>,
) -> io::Result<Option<BTreeSet<Revision>>> {
    let mut damaged = BTreeSet::new();
    for record in records {
        let entries = match record? {
            StoredRecord::Intact(record, _) if record.first() == Some(&BLOCK) => {
                let block = Block::parse(record.slice(1..));
                block.and_then(|block| block.entries().collect()).ok()
            }
            StoredRecord::Intact(..) => continue,
            StoredRecord::Damaged(BLOCK, block) => with_placeholders(&block.remains),
            StoredRecord::Damaged(..) => None,
        };
        let Some(entries) = entries else { return Ok(None) };
        damaged.extend(placeholders_in(&entries));
    }
    Ok(Some(damaged))
}

fn placeholders_in(entries: &[Entry]) -> impl Iterator<Item = Revision> {
    entries
        .iter()
        .filter(|entry| entry.is_damaged())
        .map(Entry::revision)
}

/// Returns the block's last revision.
fn put_block(batch: &mut Batch, block: Bytes) -> Result<Revision> {
    let span = Block::parse(block.clone())?.span()?;
    batch.put(span.start().block_key(), block);
    Ok(*span.end())
}
