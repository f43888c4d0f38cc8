//! Charges each write against the leader's quota, disk and memory, and against the disks of a quorum, whichever
//! member received it.
//!
//! Measuring sizes costs system calls, so it is done periodically. A write's estimated growth is *pending* from
//! its admission until the first measurement that starts after it has finished.
//!
//! An estimate may delay or refuse its own write, but never raises NOSPACE, which stops all others. Instead,
//! the last write may pass a limit by a little, and the measurement then shows that the limit is reached.

use parking_lot::Mutex;
use pontoon_proto::pb::pontoon::peer::Shortage;
use tokio::sync::Notify;

use crate::fraction::Fraction;

/// The disk space for each stored byte: the applied state, the log, and the unused end of a log segment.
const DISK_COPIES: u64 = 3;
/// A write below this share of the slack may use the slack while others are pending. Retries have no order, so it
/// would otherwise lose to a flood.
const SMALL_WRITE: Fraction = Fraction(1, 64);

/// What a write may add, in bytes. It is zero for one that only deletes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Growth {
    pub stored: u64,
    pub memory: u64,
}

/// The distance to one limit, in bytes.
#[derive(Debug, Clone, Copy)]
pub struct Room {
    pub left: u64,
    /// How far the last write may pass the limit.
    pub slack: u64,
}

/// The disk space that a voter has reported.
#[derive(Debug, Clone, Copy, Default)]
pub struct PeerRoom {
    pub room: Room,
    /// The size of the leader's entries that the report does not include.
    pub unreported: u64,
}

/// One measurement.
#[derive(Debug, Clone, Copy, Default)]
pub struct Space {
    pub quota: Room,
    pub disk: Room,
    pub memory: Room,
    /// An entry that no quorum has room for would block the deletes after it.
    pub quorum_disk: PeerRoom,
    /// The entries in the log that are not applied. They include writes whose clients have given up.
    pub unapplied: u64,
}

/// No limit.
impl Default for Room {
    fn default() -> Room {
        Room {
            left: u64::MAX,
            slack: 0,
        }
    }
}

impl Room {
    pub fn is_exhausted(self) -> bool {
        self.left == 0
    }

    fn shortage(self, pending: u64, write: u64) -> Option<Shortage> {
        let most = self.left.saturating_add(self.slack);
        if self.is_exhausted() {
            Some(Shortage::Full)
        } else if write > most {
            Some(Shortage::TooLarge)
        } else {
            let is_small = write < SMALL_WRITE.of(self.slack);
            let exceeds_slack = pending + write > most;
            let is_limit_pending = pending >= self.left;
            (exceeds_slack || (is_limit_pending && !is_small)).then_some(Shortage::Busy)
        }
    }
}

impl PeerRoom {
    pub const EXHAUSTED: PeerRoom = PeerRoom {
        room: Room { left: 0, slack: 0 },
        unreported: 0,
    };

    /// Orders voters by their remaining room.
    pub fn rank(&self) -> impl Ord + use<> {
        let left = self.room.left.saturating_sub(DISK_COPIES * self.unreported);
        (left, !self.room.is_exhausted())
    }
}

impl Space {
    /// Whether this member has reached a limit of its own.
    pub fn is_exhausted(&self) -> bool {
        [self.quota, self.disk, self.memory]
            .into_iter()
            .any(Room::is_exhausted)
    }

    /// The policy: returns why a write cannot be admitted now, if it cannot.
    fn shortage(&self, pending: Growth, write: Growth) -> Option<Shortage> {
        let memory = self.memory.shortage(pending.memory, write.memory);
        // Deletes are the way to free space, so a full quota or disk must not refuse them.
        if write.stored == 0 {
            return memory;
        }
        let stored = pending.stored + self.unapplied;
        let quota = self.quota.shortage(stored, write.stored);
        let disk = self
            .disk
            .shortage(DISK_COPIES * stored, DISK_COPIES * write.stored);
        let PeerRoom { room, unreported } = self.quorum_disk;
        let quorum_disk = room.shortage(
            DISK_COPIES * (pending.stored + unreported),
            DISK_COPIES * write.stored,
        );
        quota.max(disk).max(quorum_disk).max(memory)
    }
}

#[derive(Default)]
pub struct SpaceLedger {
    state: Mutex<State>,
    /// Keeps an older measurement from replacing a newer one.
    measuring: Mutex<()>,
    shortage_signal: Notify,
}

#[derive(Default)]
struct State {
    space: Space,
    pending: Growth,
    /// The part of `pending` that belongs to finished writes.
    finished: Growth,
}

/// The growth of one write. Dropping it marks the write as finished.
pub struct Charge<'a> {
    ledger: &'a SpaceLedger,
    growth: Growth,
}

impl SpaceLedger {
    /// Admits a write, without waiting. One that adds nothing is always admitted.
    pub fn charge(&self, growth: Growth) -> Result<Option<Charge<'_>>, Shortage> {
        if growth == Growth::default() {
            return Ok(None);
        }
        let mut state = self.state.lock();
        if let Some(shortage) = state.space.shortage(state.pending, growth) {
            self.shortage_signal.notify_one();
            return Err(shortage);
        }
        state.pending.stored += growth.stored;
        state.pending.memory += growth.memory;
        Ok(Some(Charge { ledger: self, growth }))
    }

    /// The latest measurement.
    pub fn space(&self) -> Space {
        self.state.lock().space
    }

    /// Runs a measurement, which replaces the charges of the writes that had finished before it.
    pub fn settle(&self, measure: impl FnOnce() -> Space) -> Space {
        let _measuring = self.measuring.lock();
        // Taken before the measurement, which may miss a write that finishes while it runs.
        let finished = std::mem::take(&mut self.state.lock().finished);
        let space = measure();
        let mut state = self.state.lock();
        state.space = space;
        assert!(
            finished.stored <= state.pending.stored && finished.memory <= state.pending.memory,
            "a finished write must still be pending"
        );
        state.pending.stored -= finished.stored;
        state.pending.memory -= finished.memory;
        space
    }

    /// Resolves when a write was not admitted, so that a new measurement may help.
    pub async fn wait_short(&self) {
        self.shortage_signal.notified().await;
    }
}

impl Drop for Charge<'_> {
    fn drop(&mut self) {
        let finished = &mut self.ledger.state.lock().finished;
        finished.stored += self.growth.stored;
        finished.memory += self.growth.memory;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn quota(left: u64) -> Space {
        Space {
            quota: Room { left, slack: 2 },
            ..Space::default()
        }
    }

    fn bytes(stored: u64) -> Growth {
        Growth {
            stored,
            memory: stored,
        }
    }

    #[test]
    fn admitted_writes_stay_within_the_slack_of_every_limit() {
        for (left, size) in (0..30).flat_map(|left| (1..30).map(move |size| (left, size))) {
            let room = Room { left, slack: 2 };
            let disk = Space {
                disk: room,
                ..Space::default()
            };
            let memory = Space {
                memory: room,
                ..Space::default()
            };
            let quorum = Space {
                quorum_disk: PeerRoom { room, unreported: 0 },
                ..Space::default()
            };
            for (space, copies) in [
                (quota(left), 1),
                (disk, DISK_COPIES),
                (quorum, DISK_COPIES),
                (memory, 1),
            ] {
                let refusal = |count| Some((count, space.shortage(bytes(count * size), bytes(size))?));
                let (admitted, shortage) = (0..).find_map(refusal).unwrap();
                assert!(admitted * size * copies <= left + 2);
                assert!((admitted + 1) * size * copies > left);
                assert_eq!(shortage == Shortage::Full, left == 0);
                assert_eq!(shortage == Shortage::Busy, admitted > 0);
            }
        }
    }

    #[test]
    fn charge_lasts_until_a_measurement_that_starts_after_the_write() {
        let ledger = SpaceLedger::default();
        let write = ledger.charge(bytes(7)).unwrap();
        ledger.settle(|| {
            drop(write);
            quota(10)
        });
        assert_eq!(ledger.charge(bytes(7)).err(), Some(Shortage::Busy));
        ledger.settle(|| quota(10));
        assert!(ledger.charge(bytes(7)).is_ok());
    }

    #[test]
    fn small_write_passes_while_large_ones_wait() {
        let room = Room {
            left: 100,
            slack: 1000,
        };
        assert_eq!(room.shortage(300, 300), Some(Shortage::Busy));
        assert_eq!(room.shortage(300, 10), None);
        assert_eq!(room.shortage(1100, 10), Some(Shortage::Busy));
    }

    #[test]
    fn deletes_are_admitted_without_space() {
        let ledger = SpaceLedger::default();
        ledger.settle(|| quota(0));
        assert!(ledger.charge(Growth::default()).is_ok());
    }
}
