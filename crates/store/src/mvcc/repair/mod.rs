//! Repairs damaged blocks, one version at a time.
//!
//! Versions are immutable and the same on every member, although each member packs them into different blocks.
//! So a cluster loses nothing as long as each version has one good copy.
//!
//! An open store has the key and the fingerprint of every version in its index. It rewrites a damaged block at
//! once, with a [`Placeholder`] for each version that it cannot salvage, and fills in copies as they arrive:
//!
//! ```text
//! [4.0  5.░░░  6.0]   ──►   [4.0  (5.0)  6.0]   ──►   [4.0  5.0  6.0]
//!                  rewrite                   a copy
//! ```
//!
//! A block with placeholders is an ordinary block for garbage collection, defragmentation, snapshots and
//! startup. Only a read of the version itself fails, and compaction removes it like any other version.
//!
//! | file | content |
//! |---|---|
//! | `salvage` | the versions that are left in a damaged block |
//! | `rewrite` | the repair of an open store |
//! | `unreadable` | blocks that the disk does not return, which is not damage |
//! | `unopened` | the repair of a store that has no index, because the damage keeps it from opening |
//! | `unidentified` | the damaged versions of such a store whose keys are lost too |
//! | `copies` | reads versions for the repair of another member |
//!
//! This module has no network and no clock. `raft/recovery/repair/` fetches the copies.

mod copies;
mod rewrite;
mod salvage;
#[cfg(test)]
mod tests;
mod unidentified;
mod unopened;
mod unreadable;

use std::collections::BTreeMap;

use bytes::Bytes;

pub use self::copies::{Span, decode_copies, encode_copies};
pub use self::unidentified::unidentified_in_snapshot;
pub use self::unopened::{UnopenedStore, damaged_in_snapshot};
use self::unreadable::UnreadableBlocks;
use super::versions::entry::Placeholder;
use super::{KeyRange, Revision, Store, Version};
use crate::injected_bugs::{InjectedBug, is_injected};
use crate::storage::{Error, Result, keys};

/// The damage in an open store.
#[derive(Default)]
pub(super) struct KnownDamage {
    /// All placeholders in the engine, without their remains.
    placeholders: BTreeMap<Revision, Placeholder>,
    /// Verified copies that the persist thread has not written yet. Each has a placeholder.
    copies: BTreeMap<Revision, Version>,
    /// The first damage since the last repair began.
    unreported: Option<String>,
    is_repairing: bool,
    /// Whether the unfinished repair includes a block that was read and found wrong. A repair also replaces
    /// blocks that are only unreadable.
    has_found_corruption: bool,
    unreadable: UnreadableBlocks,
    /// Why only a restart can repair the store.
    needs_restart: Option<String>,
}

impl KnownDamage {
    fn has_unfinished_repair(&self) -> bool {
        self.is_repairing || self.unreported.is_some() || !self.copies.is_empty()
    }

    pub(super) fn has_placeholders(&self) -> bool {
        !self.placeholders.is_empty()
    }

    pub(super) fn report(&mut self, what: &str) {
        self.unreported.get_or_insert_with(|| what.to_string());
    }

    /// The report keeps a repair that ends concurrently from clearing the flag.
    fn report_corruption(&mut self, what: &str) {
        self.has_found_corruption = true;
        self.report(what);
    }

    pub(super) fn add_placeholder(&mut self, placeholder: &Placeholder) {
        let placeholder = Placeholder {
            remains: Bytes::new(),
            ..placeholder.clone()
        };
        self.placeholders.insert(placeholder.meta.revision, placeholder);
    }

    /// Whether a version has a placeholder, or is in a block that the disk does not return.
    pub(super) fn affects(&self, revision: Revision) -> bool {
        self.placeholders.contains_key(&revision) || self.unreadable.versions.contains_key(&revision)
    }

    pub(super) fn placeholder(&self, revision: Revision) -> Option<&Placeholder> {
        self.placeholders.get(&revision)
    }

    pub(super) fn remove_placeholder(&mut self, revision: Revision) {
        self.placeholders.remove(&revision);
        self.copies.remove(&revision);
    }
}

impl Store {
    /// Reads about `budget` bytes from the engine, starting at the key `from`, so that the engine records any
    /// damage. Returns the number of bytes read and the key to resume at, or `None` at the end.
    pub fn scrub(&self, from: Bytes, budget: u64) -> Result<(u64, Option<Bytes>)> {
        let engine = self.engine();
        let mut bytes = 0;
        for pair in engine.scan(from..keys::END) {
            // The engine has recorded a damaged block for repair, so the scan continues after it.
            let (key, length) = match pair {
                Ok((key, value)) => (key, value.len()),
                Err(Error::DamagedBlock(block) | Error::UnreadableBlock(block)) => (block.key, block.length),
                Err(error) => return Err(error),
            };
            if bytes >= budget {
                return Ok((bytes, Some(key)));
            }
            bytes += (key.len() + length) as u64;
        }
        Ok((bytes, None))
    }

    /// The first damage that only a restart can repair.
    pub fn damage(&self) -> Option<String> {
        self.engine()
            .damage()
            .or_else(|| self.read().damage.needs_restart.clone())
    }

    /// Abandons the repair of single versions.
    pub fn require_restart(&self, what: String) {
        self.lock().damage.needs_restart.get_or_insert(what);
    }

    /// Whether there is damage for which the search for copies has not finished.
    pub fn is_repairing(&self) -> bool {
        // Check this first: a block is reported before it is rewritten.
        self.has_unwritten_repairs() || self.read().damage.has_unfinished_repair()
    }

    /// Like [`Store::is_repairing`], but ignores blocks that are only unreadable.
    pub fn has_unrepaired_damage(&self) -> bool {
        self.engine().has_corrupt_blocks() || {
            let damage = &self.read().damage;
            let is_corrupt = damage.has_found_corruption || is_injected(InjectedBug::ReplacedIsCorrupt);
            damage.has_unfinished_repair() && (is_corrupt || damage.has_placeholders())
        }
    }

    /// Whether the persist thread has blocks to rewrite.
    pub fn has_unwritten_repairs(&self) -> bool {
        !self.engine().damaged_blocks(1).is_empty() || !self.read().damage.copies.is_empty()
    }

    /// Begins a search for copies. Returns the first damage that was found since the last call.
    pub fn begin_repair(&self) -> Option<String> {
        let damage = &mut self.lock().damage;
        damage.is_repairing = true;
        damage.unreported.take()
    }

    /// Ends the search. The remaining placeholders count as lost until a copy turns up.
    pub fn end_repair(&self) {
        let damage = &mut self.lock().damage;
        damage.is_repairing = false;
        damage.has_found_corruption &= damage.has_unfinished_repair();
    }

    pub fn placeholder_count(&self) -> usize {
        let damage = &self.read().damage;
        damage.placeholders.len() + damage.unreadable.wanted(Revision::default()).count()
    }

    /// The first `limit` placeholders after a revision.
    pub fn placeholders(&self, after: Revision, limit: usize) -> Vec<Placeholder> {
        let inner = self.read();
        let stored = inner.damage.placeholders.range(after.next()..).map(|(_, it)| it);
        let unreadable = inner.damage.unreadable.wanted(after);
        let mut all = Vec::from_iter(stored.take(limit).chain(unreadable.take(limit)).cloned());
        all.sort_by_key(|placeholder| placeholder.meta.revision);
        all.truncate(limit);
        all
    }

    /// Whether a placeholder has replaced the current value of a key in `range`.
    pub fn has_damaged_value(&self, range: &KeyRange) -> bool {
        let inner = self.read();
        inner
            .damage
            .placeholders
            .values()
            .any(|Placeholder { key, meta, .. }| {
                range.contains(key)
                    && inner.index.get(key).and_then(|versions| versions.at(i64::MAX)) == Some(*meta)
            })
    }

    /// Queues the copies that match a placeholder for the persist thread, and returns their number.
    pub fn offer_copies(&self, copies: Vec<Version>) -> usize {
        let mut accepted = 0;
        for copy in copies {
            let damage = &mut self.lock().damage;
            if let Some(version) = damage.unreadable.versions.get_mut(&copy.revision)
                && version.placeholder.is_for(&copy)
            {
                version.copy = Some(copy);
                accepted += 1;
            } else if damage
                .placeholders
                .get(&copy.revision)
                .is_some_and(|placeholder| placeholder.is_for(&copy))
            {
                if !damage.is_repairing {
                    // The repair replaces the snapshot, which has the placeholder too.
                    damage.report("versions for which no copy was reachable");
                }
                damage.copies.insert(copy.revision, copy);
                accepted += 1;
            }
        }
        accepted
    }
}
