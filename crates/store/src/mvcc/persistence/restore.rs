//! Restores a store from the records of a [snapshot](super::snapshot).
//!
//! Each block is read once: it goes into the index as it is added to the engine. A block that is already in a
//! value file is not written again, because the engine hard-links that file.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;

use super::open::Indexer;
use super::persist::put_meta;
use super::snapshot::{BLOCK, HEAD, RECORD, parse_head, parse_record};
use crate::mvcc::versions::block::Block;
use crate::mvcc::{Options, PublishedState, Store};
use crate::storage::{Batch, Engine, Error, Result, ValuePointer};

/// Bytes of versions per engine batch.
const LOAD_BATCH: usize = 4 << 20;

/// Receives each block, with its position if the engine has adopted it.
type BlockVisitor<'a> = &'a mut dyn FnMut(&Block, Option<ValuePointer>) -> Result<()>;

impl Store {
    /// Rebuilds a store in an empty engine. Also returns Raft's metadata.
    pub fn restore(
        engine: Arc<dyn Engine>,
        options: Options,
        records: impl Iterator<Item = io::Result<Bytes>>,
    ) -> Result<(Arc<Store>, Bytes)> {
        let records = records.map(|record| Ok((record?, None)));
        Store::restore_linked(engine, options, &BTreeMap::new(), records)
    }

    /// Like `restore`, for a snapshot on the local disk. `files` are the value files that the snapshot links,
    /// by number. A record whose value is in one of these files comes with a pointer to the value.
    pub fn restore_linked(
        engine: Arc<dyn Engine>,
        options: Options,
        files: &BTreeMap<u32, PathBuf>,
        records: impl Iterator<Item = io::Result<(Bytes, Option<ValuePointer>)>>,
    ) -> Result<(Arc<Store>, Bytes)> {
        let mut indexer = Indexer::new(engine.clone(), options);
        let raft_meta = load_records(&*engine, files, records, &mut |block, pointer| {
            indexer.add_block(block, pointer)
        })?;
        Ok((indexer.finish(&raft_meta)?, raft_meta))
    }
}

/// Fills an empty engine from a snapshot, and returns Raft's metadata.
pub(in crate::mvcc) fn load_records(
    engine: &dyn Engine,
    files: &BTreeMap<u32, PathBuf>,
    records: impl Iterator<Item = io::Result<(Bytes, Option<ValuePointer>)>>,
    visit: BlockVisitor<'_>,
) -> Result<Bytes> {
    let paths: Vec<PathBuf> = files.values().cloned().collect();
    let adopted = if paths.is_empty() {
        None
    } else {
        engine.adopt_files(&paths)?
    };
    let mut loader = Loader {
        engine,
        visit,
        batch: Batch::default(),
        bytes: 0,
        adopted: files.keys().copied().zip(adopted.unwrap_or_default()).collect(),
        linked: Vec::new(),
        published: None,
    };
    for record in records {
        let (record, place) =
            record.map_err(|error| Error::Engine(format!("cannot read the snapshot: {error}")))?;
        loader.load(&record, place)?;
    }
    engine.adopt_values(loader.linked)?;
    let published = loader
        .published
        .ok_or_else(|| Error::corrupt("the snapshot has no head"))?;
    // Write the metadata last, because an engine without it is treated as empty.
    put_meta(&mut loader.batch, &published);
    engine.commit(loader.batch)?;
    Ok(published.raft_meta)
}

struct Loader<'a, 'v> {
    engine: &'a dyn Engine,
    visit: BlockVisitor<'v>,
    batch: Batch,
    bytes: usize,
    /// Maps the snapshot's value file numbers to the engine's.
    adopted: BTreeMap<u32, u32>,
    /// The blocks that are stored in the adopted files.
    linked: Vec<(Bytes, ValuePointer)>,
    published: Option<PublishedState>,
}

impl Loader<'_, '_> {
    fn load(&mut self, record: &Bytes, place: Option<ValuePointer>) -> Result<()> {
        let kind = *record
            .first()
            .ok_or_else(|| Error::corrupt("a snapshot record is empty"))?;
        let body = record.slice(1..);
        // Counting only their size would let a batch of small records exhaust the memory.
        self.bytes += body.len().max(Batch::CHANGE_OVERHEAD);
        match kind {
            HEAD => self.published = Some(parse_head(body)?),
            RECORD => {
                let (key, value) = parse_record(body)?;
                self.batch.put(key, value);
            }
            BLOCK => {
                let block = Block::parse(body.clone())?;
                let key = block.span()?.start().block_key();
                let adopted = place.and_then(|place| Some(place.in_file(*self.adopted.get(&place.file())?)));
                (self.visit)(&block, adopted)?;
                match adopted {
                    Some(adopted) => self.linked.push((key, adopted)),
                    None => self.batch.put(key, body),
                }
            }
            _ => return Err(Error::corrupt("a snapshot record has an unknown kind")),
        }
        if self.bytes > LOAD_BATCH {
            self.engine.adopt_values(std::mem::take(&mut self.linked))?;
            self.engine.commit(std::mem::take(&mut self.batch))?;
            self.bytes = 0;
        }
        Ok(())
    }
}
