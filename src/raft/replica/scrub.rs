//! Finds damage in the applied state and the snapshot before a client or a peer needs the damaged bytes.
//!
//! Every read verifies checksums, and the engine and the snapshot each record the first damage that any
//! reader finds. The scrubber therefore only has to read the data, slowly and continuously. The
//! [repair](super::repair) is the same as after any other read. The log has [its own
//! scrubber](super::log_scrub).

use std::io;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::sleep;

use super::Replica;
use crate::storage::fs::unless_damaged;
use crate::tasks::threads;

/// Delay between slices.
const SLICE_INTERVAL: Duration = Duration::from_secs(1);
/// Slices that are skipped after a pass, so that a small state is not read all the time.
const SLICES_BETWEEN_PASSES: u32 = 10;
const DAMAGE_POLL_INTERVAL: Duration = Duration::from_millis(250);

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

impl Replica {
    /// The damage that a read or a comparison has found, if it needs a restart.
    pub fn damage(&self) -> Option<Damage> {
        let found = [
            (
                self.divergence().map(|found| found.what.clone()),
                DamageKind::Divergence,
            ),
            (self.reader().store().damage(), DamageKind::State),
            (self.inner.wal.damage(), DamageKind::Log),
        ];
        found
            .into_iter()
            .find_map(|(what, kind)| Some(Damage { what: what?, kind }))
    }

    /// Like [`Replica::damage`], but includes damage that a running member repairs.
    pub fn any_damage(&self) -> Option<Damage> {
        let in_state = || {
            self.reader().store().has_unrepaired_damage().then(|| Damage {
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
        let store = self.reader().store();
        self.any_damage().is_none() && !store.is_repairing() && store.placeholder_count() == 0
    }

    pub(super) fn snapshot_damage(&self) -> Option<String> {
        self.snapshots().current()?.snapshot.damage()
    }

    /// Waits until a read finds damage.
    pub async fn wait_damage(&self) -> Damage {
        loop {
            if let Some(damage) = self.damage() {
                return damage;
            }
            sleep(DAMAGE_POLL_INTERVAL).await;
        }
    }

    /// Reads the state, the snapshot and the log at this combined rate. Runs until it is aborted.
    pub async fn scrub(self, bytes_per_second: u64) {
        let share = bytes_per_second.div_ceil(3);
        tokio::join!(self.scrub_state_and_snapshot(share), self.scrub_log(share));
    }

    /// Reads `budget` bytes of each per second.
    async fn scrub_state_and_snapshot(&self, budget: u64) {
        let mut scrubber = Scrubber::default();
        loop {
            sleep(SLICE_INTERVAL).await;
            let replica = self.clone();
            let slice = threads::spawn_blocking(move || {
                let bytes = scrubber.read_state(&replica, budget) + scrubber.read_snapshot(&replica, budget);
                replica.metrics().scrubbed_bytes.add(bytes);
                scrubber
            });
            // An error means that the runtime is shutting down.
            let Ok(returned) = slice.await else { return };
            scrubber = returned;
        }
    }
}

type Records = Box<dyn Iterator<Item = io::Result<Bytes>> + Send>;

/// The progress of the two passes. A failed read ends its pass, and the engine or snapshot records any damage
/// that it found.
#[derive(Default)]
struct Scrubber {
    next_key: Bytes,
    state_pause: u32,
    /// The name of the snapshot that is being read, and its remaining records.
    snapshot: Option<(String, Records)>,
    snapshot_pause: u32,
}

impl Scrubber {
    fn read_state(&mut self, replica: &Replica, budget: u64) -> u64 {
        if is_pausing(&mut self.state_pause) {
            return 0;
        }
        let from = std::mem::take(&mut self.next_key);
        let (bytes, next) = replica.reader().store().scrub(from, budget).unwrap_or_default();
        match next {
            Some(next) => self.next_key = next,
            None => self.state_pause = SLICES_BETWEEN_PASSES,
        }
        bytes
    }

    fn read_snapshot(&mut self, replica: &Replica, budget: u64) -> u64 {
        let Some(current) = replica.snapshots().current().map(|current| current.snapshot) else {
            return 0;
        };
        // The open files of a snapshot that was replaced would keep their disk space.
        self.snapshot.take_if(|(name, _)| *name != current.name());
        if is_pausing(&mut self.snapshot_pause) {
            return 0;
        }
        let mut bytes = 0;
        let mut read = || -> io::Result<()> {
            let (name, mut records) = match self.snapshot.take() {
                Some(opened) => opened,
                None => (current.name(), Box::new(current.records()?) as Records),
            };
            while let Some(record) = records.next() {
                bytes += record?.len() as u64;
                if bytes >= budget {
                    self.snapshot = Some((name, records));
                    break;
                }
            }
            Ok(())
        };
        if let Err(error) = unless_damaged(read()) {
            tracing::warn!(%error, "failed to verify the snapshot; retrying");
        }
        if self.snapshot.is_none() {
            self.snapshot_pause = SLICES_BETWEEN_PASSES;
        }
        bytes
    }
}

/// Counts down a pause.
fn is_pausing(slices: &mut u32) -> bool {
    let is_pausing = *slices > 0;
    *slices = slices.saturating_sub(1);
    is_pausing
}
