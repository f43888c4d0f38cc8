//! A store's contents that can be read again at any pace, as a backup needs for a slow client.
//!
//! A [`View`] would stop garbage collection for that long, and the store would grow with every write. But
//! value files never change. So the first scan records where each block is, and keeps those files open. The
//! store then collects garbage as usual, and only the disk space of the files stays in use until they have
//! been read.
//!
//! Releases up to 0.5.0 keep small blocks in the engine's tree. If there are too many to copy, the view stays
//! until they have been read.

use std::cell::{Cell, OnceCell};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::snapshot::unsaved_blocks;
use crate::mvcc::revision_set::RevisionSet;
use crate::mvcc::versions::block::{self, Block, EncodedEntry};
use crate::mvcc::versions::recent_versions::Slot;
use crate::mvcc::{Revision, SnapshotSource, Store, View};
use crate::progress::Progress;
use crate::storage::fs::File;
use crate::storage::{Engine, Pair, ReadAhead, Result, ValuePointer, keys};

/// Receives the versions that can be read or watched, in revision order. They are the same on every member,
/// regardless of how far each has collected garbage.
type Visitor<'a> = &'a mut dyn FnMut(EncodedEntry<'_>) -> io::Result<()>;

/// The resources that only a [`FrozenStore`] keeps in use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Retained {
    /// The disk space of removed value files. This is at most the size that the store had.
    Files,
    /// All versions that have been compacted since, which also count against the quota and the memory.
    Versions,
}

pub struct FrozenStore {
    /// The unversioned records, in key order.
    pub records: Vec<Pair>,
    /// The compacted revision, or −1 before any compaction.
    pub compacted: i64,
    /// The saved blocks that have not been read again.
    blocks: VecDeque<Place>,
    files: BTreeMap<u32, OpenFile>,
    readahead: ReadAhead,
    readahead_bytes: usize,
    tree: Option<PinnedTree>,
    unsaved: Vec<Slot>,
    next_unsaved: Revision,
    /// The versions before `compacted` that are readable. `None` if the blocks have no others.
    oldest_readable: Option<RevisionSet>,
}

enum Place {
    File(ValuePointer),
    Memory(Box<Bytes>),
    /// The keys of consecutive blocks.
    Tree(Box<Range<Bytes>>),
}

struct OpenFile {
    file: Arc<dyn File>,
    length: u64,
    unread_blocks: usize,
}

struct PinnedTree {
    engine: Arc<dyn Engine>,
    view: View,
    unread_ranges: usize,
}

impl SnapshotSource {
    /// Visits all versions, and returns the means to visit them again. A storage error is the source of the
    /// returned one.
    pub fn freeze(self, visit: Visitor<'_>) -> io::Result<FrozenStore> {
        let (view, engine) = (&self.view, &self.engine);
        let sizes = view.store.sizes();
        let mut frozen = FrozenStore {
            records: Vec::new(),
            compacted: view.compacted,
            blocks: VecDeque::new(),
            files: BTreeMap::new(),
            readahead: ReadAhead::default(),
            readahead_bytes: sizes.readahead_bytes,
            tree: None,
            unsaved: Vec::new(),
            next_unsaved: Revision::default(),
            oldest_readable: None,
        };
        // One scan of the index is much faster than a lookup for each version.
        let oldest_readable = OnceCell::new();
        let has_dead = Cell::new(false);
        let is_live = |revision: Revision| {
            let oldest_readable = || oldest_readable.get_or_init(|| view.oldest_readable());
            let is_live = revision.main >= view.compacted || oldest_readable().contains(revision);
            has_dead.set(has_dead.get() || !is_live);
            is_live
        };
        let progress = Progress::start("measuring a backup", engine.usage().live_bytes());
        let mut copy_room = sizes.backup_copy_bytes;
        for found in engine.scan_with_pointers(self.blocks()) {
            let (block, place) = match found {
                Ok(((key, block), pointer)) => {
                    let place = frozen.place(&**engine, (&key, &block), pointer, &mut copy_room);
                    (block, place)
                }
                // An unreadable block is rebuilt from the copies and placeholders that its repair has listed.
                Err(error) => {
                    let known = error
                        .block_key()
                        .and_then(|key| view.store.unreadable_entries(key));
                    let block = block::encode(&known.ok_or(error).map_err(io::Error::other)?);
                    (block.clone(), Some(Place::Memory(block.into())))
                }
            };
            frozen.blocks.extend(place);
            progress.advance(block.len());
            visit_block(Ok(block), is_live, visit)?;
        }
        for block in unsaved_blocks(&self.unsaved, Revision::default()) {
            visit_block(block, is_live, visit)?;
        }
        frozen.blocks.shrink_to_fit();
        let in_tree = |place: &&Place| matches!(place, Place::Tree(_));
        let unread_ranges = frozen.blocks.iter().filter(in_tree).count();
        Ok(FrozenStore {
            // Without dead versions, the second pass needs no filter, and the set can be freed.
            oldest_readable: oldest_readable.into_inner().filter(|_| has_dead.get()),
            records: self.records,
            unsaved: self.unsaved,
            tree: (unread_ranges > 0).then_some(PinnedTree {
                engine: self.engine,
                view: self.view,
                unread_ranges,
            }),
            ..frozen
        })
    }
}

impl FrozenStore {
    /// Returns where the next block can be read again, or `None` if it has been added to the last place.
    fn place(
        &mut self,
        engine: &dyn Engine,
        (key, block): (&Bytes, &Bytes),
        pointer: Option<ValuePointer>,
        copy_room: &mut usize,
    ) -> Option<Place> {
        if let Some(pointer) = pointer.filter(|pointer| self.keep_open(engine, pointer)) {
            return Some(Place::File(pointer));
        }
        if let Some(left) = copy_room.checked_sub(block.len()) {
            *copy_room = left;
            return Some(Place::Memory(Bytes::copy_from_slice(block).into()));
        }
        if let Some(Place::Tree(range)) = self.blocks.back_mut() {
            range.end = keys::after(key);
            return None;
        }
        Some(Place::Tree((key.clone()..keys::after(key)).into()))
    }

    /// Returns false if garbage collection has just removed the file.
    fn keep_open(&mut self, engine: &dyn Engine, pointer: &ValuePointer) -> bool {
        let open = match self.files.entry(pointer.file()) {
            Entry::Occupied(open) => open.into_mut(),
            Entry::Vacant(vacant) => match engine.value_file(pointer.file()) {
                None => return false,
                Some(file) => vacant.insert(OpenFile {
                    file,
                    length: 0,
                    unread_blocks: 0,
                }),
            },
        };
        open.length = open.length.max(pointer.end());
        open.unread_blocks += 1;
        true
    }

    /// What `store` would have freed by now without this.
    pub fn retained(&self, store: &Store) -> Option<Retained> {
        let engine = store.engine();
        let is_outdated = |tree: &PinnedTree| {
            store.read().published.compacted > tree.view.compacted || !Arc::ptr_eq(&tree.engine, &engine)
        };
        let is_removed = |(number, open): (&u32, &OpenFile)| {
            let current = engine.value_file(*number);
            current.is_none_or(|current| !Arc::ptr_eq(&current, &open.file))
        };
        if self.tree.as_ref().is_some_and(is_outdated) {
            Some(Retained::Versions)
        } else {
            self.files.iter().any(is_removed).then_some(Retained::Files)
        }
    }

    /// Visits the versions in the next `max_bytes` of blocks. Returns false once it has reached the end.
    pub fn visit_next(&mut self, max_bytes: usize, visit: Visitor<'_>) -> io::Result<bool> {
        let mut bytes = 0;
        while let Some(block) = self.next_saved_block()? {
            bytes += block.len();
            visit_block(Ok(block), |revision| self.is_live(revision), visit)?;
            if bytes >= max_bytes {
                return Ok(true);
            }
        }
        for block in unsaved_blocks(&self.unsaved, self.next_unsaved) {
            bytes += block.as_ref().map_or(0, Bytes::len);
            let last = visit_block(block, |revision| self.is_live(revision), visit)?;
            if bytes >= max_bytes {
                self.next_unsaved = last.next();
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn is_live(&self, revision: Revision) -> bool {
        let oldest_readable = self.oldest_readable.as_ref();
        revision.main >= self.compacted || oldest_readable.is_none_or(|set| set.contains(revision))
    }

    fn next_saved_block(&mut self) -> io::Result<Option<Bytes>> {
        while let Some(place) = self.blocks.pop_front() {
            let block = match place {
                Place::File(pointer) => Some(self.read_file(&pointer)?),
                Place::Memory(block) => Some(*block),
                Place::Tree(range) => self.read_tree(range).map_err(io::Error::other)?,
            };
            if block.is_some() {
                return Ok(block);
            }
        }
        Ok(None)
    }

    fn read_file(&mut self, pointer: &ValuePointer) -> io::Result<Bytes> {
        let open = self
            .files
            .get_mut(&pointer.file())
            .expect("the file has an unread block");
        let block = self.readahead.get(pointer);
        let block = block.unwrap_or_else(|| {
            self.readahead
                .read(pointer, &*open.file, open.length, self.readahead_bytes)
        });
        open.unread_blocks -= 1;
        // Closing the file frees its disk space if garbage collection has removed it.
        if open.unread_blocks == 0 {
            self.files.remove(&pointer.file());
        }
        block
    }

    /// Returns the first block of a range, and puts the rest back.
    fn read_tree(&mut self, mut range: Box<Range<Bytes>>) -> Result<Option<Bytes>> {
        let tree = self.tree.as_mut().expect("the tree has an unread range");
        let first = tree.engine.scan((*range).clone()).next().transpose()?;
        range.start = first
            .as_ref()
            .map_or_else(|| range.end.clone(), |(key, _)| keys::after(key));
        if range.start < range.end {
            self.blocks.push_front(Place::Tree(range));
        } else {
            tree.unread_ranges -= 1;
            self.tree.take_if(|tree| tree.unread_ranges == 0);
        }
        Ok(first.map(|(_, block)| block))
    }
}

/// Returns the block's last revision.
fn visit_block(
    block: Result<Bytes>,
    is_live: impl Fn(Revision) -> bool,
    visit: Visitor<'_>,
) -> io::Result<Revision> {
    let block = block.and_then(Block::parse).map_err(io::Error::other)?;
    for entry in block.encoded(is_live) {
        visit(entry.map_err(io::Error::other)?)?;
    }
    Ok(*block.span().map_err(io::Error::other)?.end())
}
