//! A replacement for sled, whose threads would make the counts vary.

use std::ops::Range;

use bytes::Bytes;
use pontoon_store::storage::{Batch, Engine, MemoryEngine, Pair, Result, Tree};

#[derive(Default)]
pub struct MemoryTree(MemoryEngine);

impl Tree for MemoryTree {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        self.0.get(key)
    }

    fn floor(&self, from: &[u8], key: &[u8]) -> Result<Option<Pair>> {
        self.0.floor(from, key)
    }

    fn scan(&self, range: Range<Bytes>) -> Box<dyn Iterator<Item = Result<Pair>> + '_> {
        self.0.scan(range)
    }

    fn apply(&self, batch: Batch) -> Result<()> {
        self.0.commit(batch)
    }

    fn flush(&self) -> Result<()> {
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        Ok(())
    }

    fn size_on_disk(&self) -> Result<u64> {
        self.0.size_on_disk()
    }
}
