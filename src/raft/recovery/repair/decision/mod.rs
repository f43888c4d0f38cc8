//! Decides from which source a member that cannot start is repaired. It has no I/O and no clock.
//!
//! Examining a source is expensive, and may change the files. So each function receives the results so far,
//! and returns either the next source to try or the outcome. [`decide_local`] goes through the member's own
//! copies. If none suffices, [`decide_remote`] goes through those of its peers, in rounds. The rules are:
//!
//! 1. **The cheapest source comes first,** in the order of the [parent module](super).
//! 2. **A diverged member uses none of its own copies,** because they are intact but wrong.
//! 3. **A repair that makes progress does not time out.**
//! 4. **Values are given up last,** when no peer has provided anything for the whole timeout.
//!
//! [`Need`] defines when a snapshot suffices, and [`online`] has the decisions of a running member.

pub(super) mod online;
#[cfg(test)]
mod tests;

use super::{RepairSource, Repaired};
use crate::raft::LogId;

/// The entries that a snapshot must cover.
#[derive(Debug, Clone, Copy)]
pub(super) struct Need {
    /// An entry that is known to be committed.
    pub committed: Option<u64>,
    /// All entries that this member may have acknowledged and lost are before this index, if it is known.
    pub lost_before: Option<u64>,
}

impl Need {
    /// The number of entries, if it is known.
    pub fn entries(self) -> Option<u64> {
        Some(self.lost_before?.max(self.committed.map_or(0, |index| index + 1)))
    }

    pub fn is_met_by(self, snapshot: Option<LogId>) -> bool {
        let covered = snapshot.map_or(0, |last| last.index + 1);
        self.entries().is_some_and(|needed| covered >= needed)
    }

    /// Records the last index of a confirmed leader. No entry after it depends on this member.
    pub fn limit_to(&mut self, last_index: u64) {
        self.lost_before = Some(self.lost_before.unwrap_or(u64::MAX).min(last_index + 1));
    }
}

/// The findings about this member's own copies. `None` means that a copy has not been tried yet.
#[derive(Debug, Clone, Copy)]
pub(super) struct LocalCopies {
    pub is_diverged: bool,
    /// Whether the applied state may be used at all.
    pub trusts_state: bool,
    pub snapshot_suffices: bool,
    pub state_suffices: Option<bool>,
    pub log_suffices: Option<bool>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum LocalStep {
    /// Take a snapshot of the applied state.
    TryState,
    /// Check whether the log has all entries from the first one.
    TryLog,
    /// Continue with [`decide_remote`].
    TryPeers,
    Use(RepairSource),
}

pub(super) fn decide_local(copies: LocalCopies) -> LocalStep {
    if copies.is_diverged {
        return LocalStep::TryPeers;
    }
    if copies.snapshot_suffices {
        return LocalStep::Use(RepairSource::OwnSnapshot);
    }
    match (copies.state_suffices, copies.log_suffices) {
        // Even if it is too old, this preserves the state, which the next start may have to discard.
        (None, _) if copies.trusts_state => LocalStep::TryState,
        (Some(true), _) => LocalStep::Use(RepairSource::OwnState),
        (_, None) => LocalStep::TryLog,
        (_, Some(true)) => LocalStep::Use(RepairSource::OwnLog),
        (_, Some(false)) => LocalStep::TryPeers,
    }
}

/// The findings of one round of requests. `None` means that a source has not been tried in this round.
#[derive(Debug, Default)]
pub(super) struct Round {
    pub copies: Option<Copies>,
    /// The name of the member whose snapshot was installed, or why no member has provided one.
    pub snapshot: Option<Result<String, String>>,
    pub placeholders_suffice: Option<bool>,
}

/// The result of requesting single versions and entries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Copies {
    /// No copy has repaired anything.
    Nothing,
    /// Some of the damage remains.
    Partial,
    Complete(RepairSource),
}

/// Whether another round could have a different result.
#[derive(Debug, Clone, Copy)]
pub(super) struct Outlook {
    pub has_peers: bool,
    /// Whether the timeout has passed since the last progress.
    pub is_overdue: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum RemoteStep {
    /// Request the damaged versions and entries.
    TryCopies,
    /// Fetch and install a peer's snapshot.
    TrySnapshot,
    /// Replace the damaged values with placeholders.
    TryPlaceholders,
    /// Restart the timeout, and begin the next round at once.
    Continue,
    /// Begin the next round after a pause.
    Wait,
    Finish(Repaired),
    /// Give up, and report why no member has provided a snapshot.
    Fail(String),
}

pub(super) fn decide_remote(round: &Round, outlook: Outlook) -> RemoteStep {
    match &round.copies {
        None => return RemoteStep::TryCopies,
        Some(Copies::Complete(source)) => return RemoteStep::Finish(Repaired::From(source.clone())),
        Some(Copies::Partial) => return RemoteStep::Continue,
        Some(Copies::Nothing) => {}
    }
    match (&round.snapshot, round.placeholders_suffice) {
        (None, _) => RemoteStep::TrySnapshot,
        (Some(Ok(name)), _) => RemoteStep::Finish(Repaired::From(RepairSource::Peer(name.clone()))),
        (Some(Err(_)), None) if outlook.has_peers && !outlook.is_overdue => RemoteStep::Wait,
        (Some(Err(_)), None) => RemoteStep::TryPlaceholders,
        (Some(Err(_)), Some(true)) => RemoteStep::Finish(Repaired::WithPlaceholders),
        (Some(Err(problems)), Some(false)) => RemoteStep::Fail(problems.clone()),
    }
}
