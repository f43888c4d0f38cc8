//! Set-up that the tests of this module share.

use std::sync::Arc;

use bytes::Bytes;

use super::{KeyRange, Options, PairHandle, Store, Versions, View, Write};
use crate::storage::MemoryEngine;

impl Options {
    /// Keeps no saved version in memory, so that every read goes to the engine.
    pub(super) fn uncached() -> Options {
        Options {
            recent_bytes: 0,
            cache_bytes: 0,
            encoded_range_bytes: 0,
            ..Options::small()
        }
    }
}

impl Store {
    pub(super) fn in_memory(options: Options) -> Arc<Store> {
        Store::open(Arc::new(MemoryEngine::default()), options).unwrap().0
    }

    /// Runs one command, and publishes it.
    pub(super) fn apply(self: &Arc<Self>, change: impl FnOnce(&mut Write<'_>)) {
        let mut write = self.write();
        change(&mut write);
        write.finish();
        self.publish(Bytes::from_static(b"mark"));
    }
}

impl View {
    /// The handles of the keys from `key` to `end` that exist at a main revision.
    pub(super) fn handles(&self, key: Bytes, end: Bytes, main: i64) -> Vec<PairHandle> {
        let mut handles = Vec::new();
        let range = KeyRange::new(&key, &end);
        self.find(&range, main, &mut |key, meta| {
            handles.push(meta.handle(key.len()))
        });
        handles
    }
}
