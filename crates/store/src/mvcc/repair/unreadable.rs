//! Blocks that the disk does not return. Their bytes may be intact, so their placeholders exist only in memory,
//! and a block is replaced only once every one of its versions has a copy.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::mvcc::versions::entry::{Entry, Placeholder};
use crate::mvcc::{Revision, Store, Version};

#[derive(Default)]
pub(super) struct UnreadableBlocks {
    /// The error of a block that the last step could not read.
    pub error: Option<String>,
    /// Whether the next step lists the versions of the blocks, and replaces the blocks that are complete.
    pub is_replacement_due: bool,
    /// As many as fit into one step.
    pub versions: BTreeMap<Revision, UnreadableVersion>,
}

pub(super) struct UnreadableVersion {
    pub block: Bytes,
    pub placeholder: Placeholder,
    pub copy: Option<Version>,
}

impl UnreadableBlocks {
    /// The versions after a revision that have no copy yet.
    pub fn wanted(&self, after: Revision) -> impl Iterator<Item = &Placeholder> {
        let later = self.versions.range(after.next()..).map(|(_, version)| version);
        later.filter(|it| it.copy.is_none()).map(|it| &it.placeholder)
    }
}

impl Store {
    /// The error of a block that the disk still does not return.
    pub fn unreadable(&self) -> Option<String> {
        self.read().damage.unreadable.error.clone()
    }

    /// Requests one attempt to replace the unreadable blocks. Each attempt scans the index.
    pub fn replace_unreadable(&self) {
        self.lock().damage.unreadable.is_replacement_due = true;
    }

    /// What is known of the entries of an unreadable block, if an attempt has listed them.
    pub(in crate::mvcc) fn unreadable_entries(&self, block: &Bytes) -> Option<Vec<Entry>> {
        let inner = self.read();
        let later = inner
            .damage
            .unreadable
            .versions
            .range(Revision::of_block_key(block)?..);
        let own = later
            .map(|(_, version)| version)
            .take_while(|it| it.block == block);
        let entries = own.map(|it| {
            it.copy
                .clone()
                .map_or(Entry::Damaged(it.placeholder.clone()), Entry::Intact)
        });
        Some(Vec::from_iter(entries)).filter(|entries| !entries.is_empty())
    }
}
