//! Decides how a running member finishes a repair, once its peers have provided all copies that they have.
//!
//! 1. **A member restarts only if that restores a version,** because it serves nothing meanwhile.
//! 2. **Otherwise it replaces its snapshot,** which links the damaged file, as soon as the disk has space.

/// The findings about the versions that no peer has provided. `None` means that a check has not run yet.
#[derive(Debug, Clone, Copy)]
pub struct Remainder {
    pub has_lost_versions: bool,
    pub has_snapshot: bool,
    /// Whether the log has all entries from the first one.
    pub has_whole_log: bool,
    pub is_snapshot_damaged: Option<bool>,
    /// Whether the snapshot, or the log after it, has any of the versions.
    pub snapshot_restores_any: Option<bool>,
}

#[derive(Debug, PartialEq, Eq)]
pub enum RebuildStep {
    VerifySnapshot,
    SearchSnapshot,
    /// Restart, and rebuild the state from this member's own files.
    Restart,
    KeepServing,
}

pub fn decide_rebuild(found: Remainder) -> RebuildStep {
    if !found.has_lost_versions {
        return RebuildStep::KeepServing;
    }
    if !found.has_snapshot {
        return RebuildStep::Restart;
    }
    match (found.is_snapshot_damaged, found.snapshot_restores_any) {
        // A start replays the whole log only instead of a damaged snapshot.
        (None, _) if found.has_whole_log => RebuildStep::VerifySnapshot,
        (Some(true), _) | (_, Some(true)) => RebuildStep::Restart,
        (_, None) => RebuildStep::SearchSnapshot,
        (_, Some(false)) => RebuildStep::KeepServing,
    }
}

/// The conditions for replacing a snapshot.
#[derive(Debug, Clone, Copy)]
pub struct Replacement {
    /// Whether the current snapshot was taken after the repair.
    pub is_replaced: bool,
    pub has_new_damage: bool,
    /// Whether any entry was applied after the old snapshot.
    pub has_new_entries: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub enum SnapshotStep {
    /// Let Raft take a snapshot, which links the value files.
    Take,
    /// Write a full copy in place of the old snapshot. openraft takes no second snapshot of the same entry.
    Rewrite,
    Finish,
}

pub fn decide_snapshot(found: Replacement) -> SnapshotStep {
    // The repair of the new damage replaces the snapshot too.
    if found.is_replaced || found.has_new_damage {
        SnapshotStep::Finish
    } else if found.has_new_entries {
        SnapshotStep::Take
    } else {
        SnapshotStep::Rewrite
    }
}
