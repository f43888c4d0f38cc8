//! An in-memory engine, used in tests and as the reference model for the sled engine.

use std::collections::BTreeMap;
use std::ops::{Bound, Range};

use bytes::Bytes;
use parking_lot::RwLock;

use crate::storage::{
    Batch, BlockObserver, Engine, Error, ExportVisitor, ExportedValue, GcScope, LinkTargets, Pair,
    PlacedPair, Result, Usage, ValuePointer,
};

/// The number of the file that `export_linked` writes.
const EXPORT_FILE: u32 = 1;

#[derive(Debug, Default)]
pub struct MemoryEngine {
    pairs: RwLock<BTreeMap<Bytes, Bytes>>,
}

impl Clone for MemoryEngine {
    fn clone(&self) -> Self {
        let pairs = self.pairs.read();
        MemoryEngine {
            pairs: RwLock::new(pairs.clone()),
        }
    }
}

impl Engine for MemoryEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        Ok(self.pairs.read().get(key).cloned())
    }

    fn floor(&self, from: &[u8], key: &[u8]) -> Result<Option<Pair>> {
        // `BTreeMap::range` panics on inverted bounds.
        if from > key {
            return Ok(None);
        }
        let pairs = self.pairs.read();
        let range = (Bound::Included(from), Bound::Included(key));
        Ok(pairs
            .range::<[u8], _>(range)
            .next_back()
            .map(|(key, value)| (key.clone(), value.clone())))
    }

    fn scan_with_pointers(&self, range: Range<Bytes>) -> Box<dyn Iterator<Item = Result<PlacedPair>> + '_> {
        let pairs = self.pairs.read();
        let pairs: Vec<Pair> = pairs
            .range(range)
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect();
        Box::new(pairs.into_iter().map(|pair| Ok((pair, None))))
    }

    fn observe_blocks(&self, _: BlockObserver) {}

    fn value_file(&self, _: u32) -> Option<std::sync::Arc<dyn crate::storage::fs::File>> {
        None
    }

    fn commit(&self, batch: Batch) -> Result<()> {
        let mut pairs = self.pairs.write();
        for (key, value) in batch.changes {
            match value {
                Some(value) => drop(pairs.insert(key, value)),
                None => drop(pairs.remove(&key)),
            }
        }
        Ok(())
    }

    /// This engine has no files to link, so it writes the values to a new file.
    fn export_linked(
        &self,
        range: Range<Bytes>,
        targets: &LinkTargets<'_>,
        visit: ExportVisitor<'_>,
    ) -> Result<()> {
        let pairs = self.scan(range).collect::<Result<Vec<Pair>>>()?;
        if pairs.is_empty() {
            return Ok(());
        }
        let file = targets.fs.create(&(targets.of)(EXPORT_FILE))?;
        let mut at = 0;
        for (key, value) in pairs {
            file.write_at(at, &value)?;
            let pointer = ValuePointer::new(EXPORT_FILE, at as u32, &value)?;
            at += value.len() as u64;
            visit(key, ExportedValue::Linked(pointer))?;
        }
        file.sync_data()?;
        Ok(())
    }

    fn adopt_files(&self, _: &[std::path::PathBuf]) -> Result<Option<Vec<u32>>> {
        Ok(None)
    }

    fn adopt_values(&self, pairs: Vec<(Bytes, ValuePointer)>) -> Result<()> {
        if pairs.is_empty() {
            Ok(())
        } else {
            Err(Error::Engine("the in-memory engine has no files".to_string()))
        }
    }

    fn garbage_bytes(&self, _: GcScope) -> u64 {
        0
    }

    fn collect_garbage(&self, _: GcScope) -> Result<bool> {
        Ok(false)
    }

    fn flush(&self) -> Result<()> {
        Ok(())
    }

    fn size_on_disk(&self) -> Result<u64> {
        let pairs = self.pairs.read();
        Ok(pairs
            .iter()
            .map(|(key, value)| (key.len() + value.len()) as u64)
            .sum())
    }

    fn usage(&self) -> Usage {
        Usage {
            tree: self.size_on_disk().unwrap_or(0),
            ..Usage::default()
        }
    }

    fn linkable_bytes(&self) -> u64 {
        self.size_on_disk().unwrap_or(0)
    }

    fn damage(&self) -> Option<String> {
        None
    }

    fn damaged_blocks(&self, _limit: usize) -> Vec<Bytes> {
        Vec::new()
    }

    fn has_corrupt_blocks(&self) -> bool {
        false
    }

    fn discard(&self) {}
}
