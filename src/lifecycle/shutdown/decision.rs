//! Decides whether a member that has stopped exits or restarts, and whether its next start may use the applied
//! state. This module has no I/O and no clock. The first rule that applies wins:
//!
//! 1. **A signal always ends the process.** The next start finds any damage again.
//! 2. **A received snapshot is loaded** before any repair, because it replaces the state.
//! 3. **Damage is repaired** by a restart, unless the member has diverged and must not repair itself.

use crate::raft::recovery::repair::{Damage, DamageKind};

/// The situation after the replica has closed or failed.
#[derive(Debug, Clone)]
pub struct Facts {
    /// Whether a signal has requested the shutdown, or has arrived since.
    pub is_signaled: bool,
    /// Whether the member must release its memory or its disk space to load a snapshot.
    pub needs_reload: bool,
    /// The damage that caused the shutdown, or any that is known after a failure.
    pub damage: Option<Damage>,
    /// The error of a diverged member that must not repair itself.
    pub refusal: Option<String>,
}

#[derive(Debug, PartialEq, Eq)]
pub struct Decision {
    /// Whether the next start must rebuild the applied state.
    pub invalidates_state: bool,
    pub next: Next,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Next {
    /// Exit with the result of the shutdown.
    Exit,
    /// Restart to load the snapshot.
    Reload,
    /// Restart to repair this damage.
    Repair(String),
    /// Exit with this error.
    Refuse(String),
}

pub fn decide(facts: Facts) -> Decision {
    let is_state_damaged = facts
        .damage
        .as_ref()
        .is_some_and(|damage| damage.kind == DamageKind::State);
    let next = match (facts.damage, facts.refusal) {
        _ if facts.is_signaled => Next::Exit,
        _ if facts.needs_reload => Next::Reload,
        (None, _) => Next::Exit,
        (Some(_), Some(refusal)) => Next::Refuse(refusal),
        (Some(damage), None) => Next::Repair(damage.what),
    };
    Decision {
        invalidates_state: is_state_damaged && next != Next::Reload,
        next,
    }
}

/// A fatal error may have left the applied state incomplete. It is kept only if the log is damaged, because it
/// may then be the only intact copy of an entry.
pub fn is_state_trusted_after_failure(damage: Option<DamageKind>) -> bool {
    damage == Some(DamageKind::Log)
}

#[cfg(test)]
mod tests {
    use super::DamageKind::{Divergence, Log, Snapshot, State};
    use super::*;

    const DAMAGE: [Option<DamageKind>; 5] = [None, Some(State), Some(Snapshot), Some(Log), Some(Divergence)];

    #[test]
    fn every_combination_of_facts_has_the_expected_decision() {
        // A column for each kind of damage: Exit, reLoad, Repair or reFuse, with `!` if the state is invalidated.
        let table = [
            // Signaled, needs a reload, refuses a repair.
            ([false, false, false], "E R! R R R"),
            ([false, false, true], "E F! F F F"),
            ([false, true, false], "L L L L L"),
            ([false, true, true], "L L L L L"),
            ([true, false, false], "E E! E E E"),
            ([true, false, true], "E E! E E E"),
            ([true, true, false], "E E! E E E"),
            ([true, true, true], "E E! E E E"),
        ];
        for ([is_signaled, needs_reload, refuses], row) in table {
            for (kind, cell) in DAMAGE.into_iter().zip(row.split(' ')) {
                let what = "damage".to_string();
                let facts = Facts {
                    is_signaled,
                    needs_reload,
                    damage: kind.map(|kind| Damage { what, kind }),
                    refusal: refuses.then(|| "refusal".to_string()),
                };
                let expected = Decision {
                    invalidates_state: cell.ends_with('!'),
                    next: match &cell[..1] {
                        "E" => Next::Exit,
                        "L" => Next::Reload,
                        "R" => Next::Repair("damage".to_string()),
                        _ => Next::Refuse("refusal".to_string()),
                    },
                };
                assert_eq!(decide(facts.clone()), expected, "{facts:?}");
            }
        }
    }

    #[test]
    fn state_survives_a_failure_only_if_the_log_is_damaged() {
        assert_eq!(
            DAMAGE.map(is_state_trusted_after_failure),
            [false, false, false, true, false]
        );
    }
}
