//! Decides what may use disk space next. This module has no I/O and no clock.
//!
//! Freeing space takes space: a delete writes tombstones, garbage collection copies live values, and only a new
//! snapshot releases the old files and the log. So each [`Use`] has a floor, which leaves room for all steps
//! that must follow it. A use is allowed if the free space stays above its floor, once everything that has been
//! accepted is written.
//!
//! ```text
//!   use                              floor in segments   plus room for
//!   a client's write                 16, the reserve     the next snapshot, and a delete of all keys
//!   the leader's data in the log      8                  the next snapshot, and a delete of all keys
//!   a rewritten block                 3                  the next snapshot, and one moved value file
//!   a moved file, a defragmentation   3                  the next snapshot
//!   any entry in the log              2                  the next snapshot
//!   a received or rebuilt state       2
//!   a snapshot                        1
//! ```
//!
//! Two invariants follow, which `model` checks exhaustively:
//!
//! * A member never fills its own disk, and can always rebuild its state.
//! * After a delete and a compaction, its own steps restore writes, if the live data fits. That needs hard
//!   links, and a volume that nothing else writes to.

#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pontoon_store::state::{DiskNeeds, Retained};
use pontoon_store::storage::{self, DiskBudget, GcEffort};

use crate::raft::proposals::space::{PeerRoom, Room};
use crate::raft::quorum::is_quorum;

/// A new tree takes up to this multiple of its contents while it is being filled.
const NEW_TREE_FACTOR: u64 = 4;
/// An entry adds at most this multiple of its size, unless it copies stored values or deletes a range.
const MAX_ENTRY_FACTOR: u64 = 16;
/// How long a member tries to make room for a snapshot by other means, before it discards its state.
const MIN_REFUSAL_TIME: Duration = Duration::from_secs(15);

/// The level of free disk space.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum DiskSpace {
    #[default]
    Enough,
    /// There is no room for a [`Use::Write`].
    Low,
    /// There is no room for [`Use::Data`], and the other members can commit without this one.
    Critical,
    /// There is no room for any [`Use::Entry`].
    Full,
}

/// A consumer of disk space.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Use {
    /// A client's write that adds data.
    Write,
    /// Entries that add data, on a member that the others can commit without.
    Data,
    /// Any other entries. A put that is already in the leader's log must not block the deletes after it.
    Entry,
    /// A block that garbage collection rewrites without its dead versions.
    Block,
    /// The live values of a file that garbage collection removes, or the copy of a defragmentation.
    Copy,
    /// A snapshot from another member, or a state that is loaded from a snapshot.
    Load,
    /// A snapshot of this member's state.
    Snapshot,
}

/// One measurement, in bytes.
#[derive(Debug, Clone, Copy)]
pub struct Usage {
    /// The free space on the volume of the state, and on that of the log. `u64::MAX` if it is unknown.
    pub free: u64,
    pub log_free: u64,
    /// What accepted entries and running steps have yet to write, besides the state's unsaved versions.
    pub promised: u64,
    pub needs: DiskNeeds,
    /// What a rebuild writes again: the log after the snapshot, and the versions that the snapshot has inline.
    /// Garbage collection may have freed them since.
    pub replay: u64,
    pub has_hard_links: bool,
    /// The other members cannot commit without this one.
    pub is_needed: bool,
}

impl Default for Usage {
    fn default() -> Self {
        Usage {
            free: u64::MAX,
            log_free: u64::MAX,
            promised: 0,
            needs: DiskNeeds::default(),
            replay: 0,
            has_hard_links: true,
            is_needed: false,
        }
    }
}

impl Usage {
    /// The space for a snapshot that has this many bytes of unsaved versions.
    pub fn snapshot_bytes(&self, unsaved: u64) -> u64 {
        self.needs.snapshot + self.copied_values() + unsaved
    }

    /// The space for a received snapshot of this size, and for the state that is loaded from it.
    pub fn received_bytes(&self, size: u64) -> u64 {
        let state = if self.has_hard_links { size / 8 } else { size };
        size.saturating_add(state)
    }

    /// The space for the state of a stored snapshot, whose file has `file_bytes` of its `size`.
    pub fn loaded_bytes(&self, size: u64, file_bytes: u64) -> u64 {
        let values = if self.has_hard_links { 0 } else { size };
        // The loaded state gets a snapshot of its own.
        values + (NEW_TREE_FACTOR + 1) * file_bytes
    }

    fn copied_values(&self) -> u64 {
        if self.has_hard_links {
            0
        } else {
            self.needs.value_files
        }
    }

    /// The level must not change with every write in flight.
    fn settled(&self) -> Usage {
        Usage { promised: 0, ..*self }
    }
}

/// The space for the copy of an engine.
pub fn defragmentation_bytes(engine: storage::Usage) -> u64 {
    engine.live_values + NEW_TREE_FACTOR * engine.tree
}

/// What the current snapshot retains.
#[derive(Debug, Clone, Copy)]
pub struct CurrentSnapshot {
    /// Entries have been applied since.
    pub is_outdated: bool,
    /// The value files that only the snapshot links.
    pub stale_bytes: u64,
    /// Its own file, which has the versions that were unsaved at its time.
    pub file_bytes: u64,
}

/// A snapshot from the leader that does not fit alongside this member's state.
#[derive(Debug, Clone, Copy)]
pub struct RefusedSnapshot {
    pub size: u64,
    /// The time since the first such refusal.
    pub refused_for: Duration,
    /// The space that this member's state, snapshot and log take.
    pub own_bytes: u64,
    /// This member never had the snapshot's last entry, so a quorum has committed it without this member.
    pub is_ahead_of_log: bool,
    /// A quorum of the other members has just responded, and has space.
    pub others_have_space: bool,
}

/// One step of garbage collection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GcStep {
    /// Removes dead versions, and rewrites their blocks within the room for this use.
    Versions(Use),
    /// Removes a value file, after moving its live values within the room for [`Use::Copy`].
    Files(GcEffort),
}

/// The steps that always run.
pub fn routine_gc(is_low: bool) -> [GcStep; 2] {
    let effort = if is_low { GcEffort::Eager } else { GcEffort::Normal };
    [GcStep::Versions(Use::Block), GcStep::Files(effort)]
}

/// The steps to try in order, while the disk is low and the routine steps have nothing to do. They copy much to
/// free little, so they wait until a snapshot has released the files that are already removed.
pub fn costly_gc(is_rewriting: bool, stale_bytes: u64) -> &'static [GcStep] {
    if stale_bytes > 0 {
        &[]
    } else if is_rewriting {
        &[GcStep::Files(GcEffort::Exhaustive), GcStep::Versions(Use::Copy)]
    } else {
        &[GcStep::Files(GcEffort::Thorough)]
    }
}

#[derive(Debug, Clone, Copy, Default)]
pub struct Policy {
    pub budget: DiskBudget,
    /// `--disk-reserve-bytes`. With 0, writes and entries are not limited.
    pub reserve: u64,
}

impl Policy {
    /// The free space that must remain after a use.
    pub fn floor(&self, usage: &Usage, purpose: Use) -> u64 {
        let segment = self.budget.segment_bytes;
        let snapshot = usage.needs.snapshot;
        let recovery = usage.snapshot_bytes(0) + usage.needs.tombstones;
        match purpose {
            Use::Write => self.reserve.saturating_add(recovery),
            Use::Data => self.reserve / 2 + recovery,
            Use::Block => 3 * segment + snapshot + self.budget.value_file_bytes,
            Use::Copy => 3 * segment + snapshot,
            Use::Entry => (2 * segment).min(self.reserve / 2) + snapshot,
            Use::Load => 2 * segment,
            // The log's next segment.
            Use::Snapshot => segment,
        }
    }

    /// The bytes that a use may take, or `None` if the free space is below its floor.
    pub fn room(&self, usage: &Usage, purpose: Use) -> Option<u64> {
        let spare = usage.free.checked_sub(usage.promised + usage.needs.unsaved)?;
        let of_state = spare.checked_sub(self.floor(usage, purpose));
        if !matches!(purpose, Use::Write | Use::Data | Use::Entry) {
            return of_state;
        }
        if self.reserve == 0 {
            return Some(u64::MAX);
        }
        // A separate volume for the log needs no room for the state.
        let log_floor = self.floor(&Usage::default(), purpose);
        let of_log = usage
            .log_free
            .checked_sub(log_floor.saturating_add(usage.promised));
        // `None` is the minimum, so the use is refused if either volume is below its floor.
        of_state.min(of_log)
    }

    pub fn fits(&self, usage: &Usage, purpose: Use, bytes: u64) -> bool {
        self.room(usage, purpose).is_some_and(|room| bytes <= room)
    }

    pub fn level(&self, usage: &Usage) -> DiskSpace {
        let usage = &usage.settled();
        if !self.fits(usage, Use::Entry, 0) {
            DiskSpace::Full
        } else if !usage.is_needed && !self.fits(usage, Use::Data, 0) {
            DiskSpace::Critical
        } else if !self.fits(usage, Use::Write, 1) {
            DiskSpace::Low
        } else {
            DiskSpace::Enough
        }
    }

    /// The room for clients' writes, before those in flight.
    pub fn write_room(&self, usage: &Usage) -> Room {
        Room {
            left: self.room(&usage.settled(), Use::Write).unwrap_or(0),
            slack: self.reserve / 3,
        }
    }

    /// Whether entries of this size fit, so that they need not be decoded to estimate their cost.
    pub fn is_ample(&self, usage: &Usage, entry_bytes: u64) -> bool {
        let bytes = MAX_ENTRY_FACTOR * entry_bytes;
        self.fits(usage, Use::Write, bytes) && self.accepts_entries(usage, bytes, true)
    }

    /// Whether the log accepts entries that take this much space. The last entries that add data may pass
    /// their floor, or the member would lag without ever reporting a full disk.
    pub fn accepts_entries(&self, usage: &Usage, bytes: u64, adds_data: bool) -> bool {
        if !adds_data {
            return self.fits(usage, Use::Entry, bytes);
        }
        (usage.is_needed || self.fits(usage, Use::Data, 0))
            && self.fits(usage, Use::Entry, bytes + usage.replay)
    }

    /// Whether the disk needs the space that a new snapshot would free. `current` is called only if that may
    /// be so, because it examines every linked file.
    pub fn is_snapshot_urgent(
        &self,
        usage: &Usage,
        is_low: bool,
        current: impl FnOnce() -> CurrentSnapshot,
    ) -> bool {
        let segment = self.budget.segment_bytes;
        // The replay must not take the room of new entries.
        let half_of_room = self.room(&usage.settled(), Use::Entry).unwrap_or(0) / 2;
        let is_replay_large = usage.replay > self.write_room(usage).left.min(half_of_room).max(segment);
        if !is_low && !is_replay_large {
            return false;
        }
        let current = current();
        let next_file = usage.needs.snapshot + usage.needs.unsaved;
        (is_replay_large && current.is_outdated)
            || current.stale_bytes > 0
            || current.file_bytes > 2 * next_file + segment
    }

    /// Whether the member must discard its state in order to catch up. Otherwise the state would keep the space
    /// for good: the deletes that free it are only in the snapshot. It is not the last copy of anything, because
    /// a running quorum has every entry in it.
    pub fn must_discard_state(&self, usage: &Usage, snapshot: RefusedSnapshot) -> bool {
        let emptied = Usage {
            free: usage.free.saturating_add(snapshot.own_bytes),
            has_hard_links: usage.has_hard_links,
            ..Usage::default()
        };
        snapshot.is_ahead_of_log
            && snapshot.others_have_space
            && snapshot.refused_for >= MIN_REFUSAL_TIME
            // The restart writes a few small files first.
            && usage.free >= self.floor(usage, Use::Snapshot)
            && self.fits(&emptied, Use::Load, usage.received_bytes(snapshot.size))
    }

    /// Whether a defragmentation fits, and would free a part of sled's files, which have `tree_files` bytes.
    pub fn would_defragmentation_help(&self, usage: &Usage, engine: storage::Usage, tree_files: u64) -> bool {
        tree_files > NEW_TREE_FACTOR * engine.tree + 2 * self.budget.segment_bytes
            && self.fits(usage, Use::Copy, defragmentation_bytes(engine))
    }
}

/// The room of the last member that the quorum with the most room needs. Returns `None` if these members form
/// no quorum.
pub fn quorum_room(voters: &[BTreeSet<u64>], rooms: &BTreeMap<u64, PeerRoom>) -> Option<PeerRoom> {
    let mut by_room = Vec::from_iter(rooms);
    by_room.sort_by_key(|(_, room)| std::cmp::Reverse(room.rank()));
    let mut quorum = BTreeSet::new();
    by_room.into_iter().find_map(|(id, room)| {
        quorum.insert(*id);
        is_quorum(voters, &quorum).then_some(*room)
    })
}

/// A client that retains data which the member would have freed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SlowReader {
    /// A large response, which retains versions.
    Response,
    Backup(Retained),
}

/// What this member is short of.
#[derive(Debug, Clone, Copy, Default)]
pub struct Shortage {
    pub of_disk: bool,
    /// Of disk space, quota or memory.
    pub of_anything: bool,
}

/// Whether a reader must release the data that it has retained for this long.
pub fn must_release(reader: SlowReader, held_for: Duration, shortage: Shortage) -> bool {
    let limit = match reader {
        // Versions keep accumulating. NOSPACE waits only a few seconds for their collection.
        SlowReader::Response | SlowReader::Backup(Retained::Versions) if shortage.of_anything => {
            Duration::from_secs(1)
        }
        SlowReader::Backup(Retained::Files) if shortage.of_disk => Duration::from_secs(10),
        SlowReader::Response => Duration::from_hours(1),
        SlowReader::Backup(_) => Duration::from_hours(12),
    };
    held_for >= limit
}
