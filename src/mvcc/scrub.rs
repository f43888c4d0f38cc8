//! Reads the engine for no other purpose than to find damage.

use bytes::Bytes;

use super::Store;
use crate::storage::{Result, keys};

impl Store {
    /// Reads about `budget` bytes of the engine, starting at the key `from`, which verifies their checksums. Returns the
    /// bytes read, and the next key unless that was the end.
    pub fn scrub(&self, from: Bytes, budget: u64) -> Result<(u64, Option<Bytes>)> {
        let engine = self.engine();
        let mut bytes = 0;
        for pair in engine.scan(from..keys::END) {
            let (key, value) = pair?;
            if bytes >= budget {
                return Ok((bytes, Some(key)));
            }
            bytes += (key.len() + value.len()) as u64;
        }
        Ok((bytes, None))
    }

    /// The first damage that any read of the engine has met.
    pub fn damage(&self) -> Option<String> {
        self.engine().damage()
    }
}
