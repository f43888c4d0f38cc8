//! Opens a store: rebuilds its index from the engine's blocks.
//!
//! All versions are read once, in revision order. Their values stay in the engine, their metadata goes
//! into the index, and their positions are recorded. Opening also verifies that the versions are in order and
//! that none is newer than the revision in the store's metadata.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use arc_swap::ArcSwap;
use bytes::Bytes;
use parking_lot::{Mutex, RwLock};

use super::persist::decode_store_meta;
use crate::mvcc::digest::Terms;
use crate::mvcc::index::builder::IndexBuilder;
use crate::mvcc::index::lease_index::LeaseKeyIndex;
use crate::mvcc::read::event_pieces::PieceCache;
use crate::mvcc::stored_versions::StoredVersions;
use crate::mvcc::versions::block::{Block, EntryRef};
use crate::mvcc::versions::cache::ClockCache;
use crate::mvcc::versions::encoded_range_cache;
use crate::mvcc::versions::entry::Placeholder;
use crate::mvcc::{Inner, Options, PublishedState, Store};
use crate::progress::Progress;
use crate::storage::{Engine, Error, Result, Sizes, ValuePointer, keys};

impl Store {
    /// Opens the store in `engine`. Also returns Raft's metadata, if any state was persisted.
    pub fn open(engine: Arc<dyn Engine>, options: Options) -> Result<(Arc<Store>, Option<Bytes>)> {
        // A restore and a defragmentation write the metadata last, so an engine without it has no state.
        let Some(raft_meta) = engine.get(keys::RAFT_META)? else {
            let inner = Inner::new(&options.sizes);
            return Ok((
                Store::from_parts(inner, StoredVersions::new(engine), options),
                None,
            ));
        };
        let mut indexer = Indexer::new(engine.clone(), options);
        let progress = Progress::start("building the index", engine.usage().live_bytes());
        for found in engine.scan_with_pointers(keys::blocks()) {
            let ((_, bytes), pointer) = found?;
            progress.advance(bytes.len());
            indexer.add_block(&Block::parse(bytes)?, pointer)?;
        }
        Ok((indexer.finish(&raft_meta)?, Some(raft_meta)))
    }

    fn from_parts(inner: Inner, stored: StoredVersions, options: Options) -> Arc<Store> {
        let pair_bytes = options.cache_bytes.saturating_add(options.recent_bytes);
        Arc::new(Store {
            footprint: inner.footprint().into(),
            inner: RwLock::new(inner),
            stored: ArcSwap::from_pointee(stored),
            cache: Mutex::new(ClockCache::for_pairs(pair_bytes)),
            encoded_ranges: Mutex::new(encoded_range_cache::cache(options.encoded_range_bytes)),
            event_pieces: PieceCache::new(&options),
            cache_percent: 100.into(),
            misses: 0.into(),
            options,
            pins: Mutex::new(BTreeMap::new()),
            gc_pace: Mutex::default(),
            is_gc_eager: AtomicBool::new(false),
            has_work: Default::default(),
            rewrite_gate: RwLock::default(),
            is_discarded: Mutex::default(),
        })
    }
}

/// Builds a store from its blocks, which must arrive in revision order.
pub(in crate::mvcc) struct Indexer {
    stored: StoredVersions,
    inner: Inner,
    builder: IndexBuilder,
    options: Options,
}

impl Indexer {
    pub(in crate::mvcc) fn new(engine: Arc<dyn Engine>, options: Options) -> Indexer {
        Indexer {
            stored: StoredVersions::new(engine),
            inner: Inner::new(&options.sizes),
            builder: IndexBuilder::new(&builder_sizes(&options)),
            options,
        }
    }

    /// A block that has yet to be written to the engine needs no `pointer`.
    pub(in crate::mvcc) fn add_block(&mut self, block: &Block, pointer: Option<ValuePointer>) -> Result<()> {
        for entry in block.refs() {
            self.add_version(&entry?)?;
        }
        if let Some(pointer) = pointer {
            self.stored.locate(block, pointer);
        }
        Ok(())
    }

    fn add_version(&mut self, entry: &EntryRef<'_>) -> Result<()> {
        let inner = &mut self.inner;
        let revision = entry.meta.revision;
        if revision <= inner.saved {
            return Err(out_of_order());
        }
        inner.saved = revision;
        inner.evicted = revision;
        inner.bytes += (entry.pair.key.len() + entry.pair.value.len()) as u64;
        self.builder.add(entry.pair.key, entry.meta);
        if entry.is_placeholder {
            inner.damage.add_placeholder(&Placeholder::of(entry));
            inner
                .damage
                .report("some versions were damaged before this start");
        }
        Ok(())
    }

    /// Reads the metadata and the unversioned records from the engine, which must be complete.
    pub(in crate::mvcc) fn finish(self, raft_meta: &Bytes) -> Result<Arc<Store>> {
        let (engine, mut inner) = (&self.stored.engine, self.inner);
        let store_meta = engine
            .get(keys::STORE_META)?
            .ok_or_else(|| Error::corrupt("the store's metadata is missing"))?;
        let (revision, compacted) = decode_store_meta(store_meta)?;
        if inner.saved.main > revision {
            return Err(out_of_order());
        }
        inner.revision = revision;
        inner.compacted = compacted;
        inner.published = PublishedState {
            revision,
            compacted,
            raft_meta: raft_meta.clone(),
            unsaved: false,
        };
        inner.index = self.builder.build();
        inner.lease_keys = LeaseKeyIndex::from_index(&inner.index);
        for (key, versions) in inner.index.iter() {
            let exists = versions.at(i64::MAX).is_some();
            inner.live_keys.update(key.len(), false, exists);
        }
        for range in keys::records() {
            for pair in engine.scan(range) {
                let (key, value) = pair?;
                inner.set_record(key, Some(Bytes::copy_from_slice(&value)));
            }
        }
        inner.terms = Terms::of(&inner);
        Ok(Store::from_parts(inner, self.stored, self.options))
    }
}

/// A run of the index builder takes about twice its size. It borrows that from the cache, which is still empty.
fn builder_sizes(options: &Options) -> Sizes {
    let longest = options.sizes.index_run_bytes;
    Sizes {
        index_run_bytes: (options.cache_bytes / 2).clamp(longest / 8, longest),
        ..options.sizes
    }
}

fn out_of_order() -> Error {
    Error::corrupt("versions are not in revision order")
}
