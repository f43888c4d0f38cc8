//! Tracks whether this member and its peers have disk space for more log entries.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};

use bytes::Bytes;
use openraft::EntryPayload;
use openraft::async_runtime::WatchReceiver;
use pontoon_proto::pb::pontoon::command::Command;
use pontoon_proto::pb::pontoon::peer::ConfirmVoteRequest;
use pontoon_store::state;
use pontoon_store::storage::DiskBudget;
use pontoon_store::storage::wal::Wal;
use prost::Message;
use tokio::sync::watch;

use crate::raft::log::log_store::LogStore;
use crate::raft::network::{ChannelKind, Peers, with_timeout};
use crate::raft::quorum::is_quorum;
use crate::raft::{Entry, Node, Raft, Timing};
use crate::tasks::erased;

/// The level of free disk space.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(u8)]
pub enum DiskSpace {
    /// More than the reserve.
    #[default]
    Enough,
    /// Less than the reserve.
    Low,
    /// Less than half of the reserve, and the other members can commit without this one: it accepts no
    /// entries that add data.
    Critical,
    /// So little that the member accepts no entries at all.
    Full,
}

/// Only this many of the newest entries count as unapplied, because they are added up under the log's lock.
const MAX_COUNTED_ENTRIES: u64 = 16_384;

/// The free space for new data: the last measurement, minus what has been accepted since. A member
/// that is catching up can fill a small disk between two measurements.
pub(super) struct FreeSpace {
    bytes: AtomicU64,
    /// The cost of the accepted entries that are not in the log yet.
    appending: Arc<AtomicU64>,
}

/// The disk space of accepted entries. It is kept until they are in the log.
pub struct Reservation {
    appending: Arc<AtomicU64>,
    cost: u64,
}

impl Default for FreeSpace {
    fn default() -> Self {
        FreeSpace {
            bytes: AtomicU64::new(u64::MAX),
            appending: Arc::default(),
        }
    }
}

impl FreeSpace {
    /// Subtracts the space that entries need. Returns `None`, and subtracts nothing, if they do not fit.
    fn try_reserve(&self, cost: u64) -> Option<Reservation> {
        let charge = |room: u64| room.checked_sub(cost);
        let charged = self
            .bytes
            .try_update(Ordering::Relaxed, Ordering::Relaxed, charge);
        charged.is_ok().then(|| self.reserve(cost))
    }

    fn reserve(&self, cost: u64) -> Reservation {
        self.appending.fetch_add(cost, Ordering::Relaxed);
        Reservation {
            appending: self.appending.clone(),
            cost,
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.appending.fetch_sub(self.cost, Ordering::Relaxed);
    }
}

/// The free disk space of this member, which limits the entries that its log accepts.
pub struct Headroom {
    pub(super) raft: Raft,
    pub(super) wal: Wal,
    pub(super) log: LogStore,
    pub(super) applied: watch::Receiver<u64>,
    pub(super) peers: Arc<Peers>,
    pub(super) timing: Timing,
    pub(super) budget: DiskBudget,
    /// A [`DiskSpace`].
    pub(super) level: AtomicU8,
    pub(super) free: FreeSpace,
}

impl Headroom {
    /// The sizes of files and reserves.
    pub fn disk_budget(&self) -> DiskBudget {
        self.budget
    }

    /// Reserves space for these encoded entries, if the log accepts them. Running out of space in the log
    /// stops the member, so it rejects entries before that happens and lags until space is available.
    pub(in crate::raft) fn reserve_room_for(&self, entries: &[Bytes]) -> Option<Reservation> {
        let without_data = || (!entries.iter().any(adds_data)).then(|| self.free.reserve(0));
        let sizes = entries.iter().map(|entry| entry.len() as u64);
        let cost = sizes.map(|size| self.budget.log_bytes_of(size) + size).sum();
        match self.disk_space() {
            DiskSpace::Enough | DiskSpace::Low => self.free.try_reserve(cost).or_else(without_data),
            DiskSpace::Critical => without_data(),
            DiskSpace::Full => entries.is_empty().then(|| self.free.reserve(0)),
        }
    }

    /// The disk space that the leader's entries need once they have been accepted, until they are in the log.
    pub fn appending_bytes(&self) -> u64 {
        self.free.appending.load(Ordering::Relaxed)
    }

    /// The size of the entries in the log that are not applied yet.
    pub fn unapplied_bytes(&self) -> u64 {
        // An entry has no size in the log until it is written.
        let unwritten = self.log.backlog().bytes();
        let wal = &self.wal;
        let applied = *self.applied.borrow();
        let entries = wal.state().last.unwrap_or(0).saturating_sub(applied);
        let (_, written) = wal.newest(entries.min(MAX_COUNTED_ENTRIES), u64::MAX);
        unwritten + written
    }

    /// The most recently measured level.
    pub fn disk_space(&self) -> DiskSpace {
        match self.level.load(Ordering::Relaxed) {
            0 => DiskSpace::Enough,
            1 => DiskSpace::Low,
            2 => DiskSpace::Critical,
            _ => DiskSpace::Full,
        }
    }

    /// Records a measurement, with the free bytes for new data. Returns the previous level.
    pub fn set_disk_space(&self, space: DiskSpace, headroom: u64) -> DiskSpace {
        self.free.bytes.store(headroom, Ordering::Relaxed);
        let before = self.disk_space();
        self.level.store(space as u8, Ordering::Relaxed);
        before
    }

    /// Whether the others can commit entries without this member: a quorum of them responds and has room.
    pub async fn others_have_disk_space(&self) -> bool {
        let me = self.peers.identity().member_id();
        let metrics = self.raft.server_metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership();
        // Only voters are queried, so that a stalled learner does not delay the result.
        let is_other_voter = |id: u64| id != me && membership.voter_ids().any(|voter| voter == id);
        let others = membership.nodes().filter(|(id, _)| is_other_voter(**id));
        let requests = others.map(|(id, node)| async { (*id, self.has_disk_space(*id, node).await) });
        let responses = erased::join_all(requests).await;
        let with_room: BTreeSet<u64> = responses
            .into_iter()
            .filter(|(_, has)| *has)
            .map(|(id, _)| id)
            .collect();
        is_quorum(membership.get_joint_config(), &with_room)
    }

    async fn has_disk_space(&self, id: u64, node: &Node) -> bool {
        let request = ConfirmVoteRequest {
            target: Some(self.peers.target(id)),
            ..Default::default()
        };
        let Ok(mut client) = self.peers.client(id, node, ChannelKind::Control) else {
            return false;
        };
        let reply = with_timeout(self.timing.patience(), client.confirm_vote(request)).await;
        reply.is_ok_and(|reply| !reply.disk_is_low)
    }
}

fn adds_data(entry: &Bytes) -> bool {
    let Ok(EntryPayload::Normal(command)) = Entry::decode(entry.clone()).map(|entry| entry.payload) else {
        return false;
    };
    let op = Command::decode(command.0).ok().and_then(|command| command.op);
    op.is_some_and(|op| state::quota_cost(&op) > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn burst_between_measurements_is_limited_to_the_headroom() {
        let headroom = FreeSpace::default();
        headroom.bytes.store(1000, Ordering::Relaxed);
        let reserve = |cost| headroom.try_reserve(cost);
        let in_flight = reserve(400).unwrap();
        assert!(reserve(400).is_some() && reserve(400).is_none());
        assert!(reserve(200).is_some() && reserve(0).is_some());
        assert_eq!(headroom.appending.load(Ordering::Relaxed), 400);
        drop(in_flight);
        assert_eq!(headroom.appending.load(Ordering::Relaxed), 0);
    }
}
