//! Collects the damage that reads and comparisons have found on a running member.

use std::io;
use std::time::Duration;

use pontoon_store::storage;

use super::OnlineRepair;
use crate::tasks::tick;

pub(super) const DAMAGE_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A problem that a restart can repair.
#[derive(Debug, Clone)]
pub struct Damage {
    /// The file, and what is wrong with it.
    pub what: String,
    pub kind: DamageKind,
}

/// The data that is damaged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DamageKind {
    /// The applied state, and possibly the snapshot.
    State,
    Snapshot,
    Log,
    /// All files are intact, but the state differs from that of the majority.
    Divergence,
}

/// Whether work on the state failed at a version that a running member repairs.
pub fn is_damaged_version(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    cause.is_some_and(storage::Error::is_repairable)
}

impl OnlineRepair {
    /// The damage that a read or a comparison has found, if it needs a restart.
    pub fn damage(&self) -> Option<Damage> {
        let found = [
            (
                self.agreement.divergence().map(|found| found.what.clone()),
                DamageKind::Divergence,
            ),
            (self.reader.store().damage(), DamageKind::State),
            (self.wal.damage(), DamageKind::Log),
        ];
        found
            .into_iter()
            .find_map(|(what, kind)| Some(Damage { what: what?, kind }))
    }

    /// Like [`OnlineRepair::damage`], but includes damage that a running member repairs.
    pub fn any_damage(&self) -> Option<Damage> {
        let in_state = || {
            self.reader.store().has_unrepaired_damage().then(|| Damage {
                what: "some versions are damaged".to_string(),
                kind: DamageKind::State,
            })
        };
        let in_snapshot = || {
            let kind = DamageKind::Snapshot;
            self.snapshot_damage().map(|what| Damage { what, kind })
        };
        self.damage().or_else(in_state).or_else(in_snapshot)
    }

    /// Whether no damage is known, and no version is lost.
    #[cfg(test)]
    pub fn is_intact(&self) -> bool {
        let store = self.reader.store();
        self.any_damage().is_none() && !store.is_repairing() && store.placeholder_count() == 0
    }

    pub(super) fn snapshot_damage(&self) -> Option<String> {
        self.snapshots.current()?.snapshot.damage()
    }

    /// Waits until a read finds damage.
    pub async fn wait_damage(&self) -> Damage {
        loop {
            if let Some(damage) = self.damage() {
                return damage;
            }
            tick::wait(DAMAGE_POLL_INTERVAL).await;
        }
    }
}
