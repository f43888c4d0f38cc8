//! Scrubbing: reads the engine's data to detect corruption.

use bytes::Bytes;

use super::Store;
use crate::storage::{Result, keys};

impl Store {
    /// Reads about `budget` bytes from the engine, starting at the key `from`, in order to verify their
    /// checksums. Returns the number of bytes read and the key to resume at, or `None` at the end.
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

    /// The first corruption that any read of the engine has detected.
    pub fn damage(&self) -> Option<String> {
        self.engine().damage()
    }
}
