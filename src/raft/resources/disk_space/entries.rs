//! Reserves disk space for entries. Running out of space in the log or in the engine stops the member, so it
//! refuses entries before that happens.

use std::sync::Arc;

use bytes::Bytes;
use openraft::EntryPayload;
use pontoon_proto::pb::pontoon::command::Command;
use pontoon_proto::pb::pontoon::command::command::Op;
use pontoon_proto::pb::pontoon::peer::Shortage;
use pontoon_store::state;
use prost::Message;

use super::{Disk, DiskSpace, Reservation, Usage, Use};
use crate::raft::Entry;

impl Disk {
    /// Reserves space for the leader's encoded entries. Without it, this member lags until it has space.
    pub(in crate::raft) fn reserve_entries(self: &Arc<Self>, entries: &[Bytes]) -> Option<Reservation> {
        self.reserve_if_ample(entries).or_else(|| {
            let commands = Vec::from_iter(entries.iter().filter_map(decode_entry));
            let ops = commands.iter().filter_map(|command| command.op.as_ref());
            let adds_data = ops.clone().any(|op| self.adds_data(op));
            let bytes = self.log_bytes(entries) + ops.map(|op| self.stored_bytes(op)).sum::<u64>();
            self.reserve(|usage| {
                self.policy()
                    .accepts_entries(usage, bytes, adds_data)
                    .then_some(bytes)
            })
        })
    }

    /// Reserves space for an encoded command on the leader. Only changes of keys and leases, and growing users
    /// and roles are refused, so that a leader with a full disk can still raise an alarm or change the members.
    pub(in crate::raft) fn reserve_command(
        self: &Arc<Self>,
        command: &Bytes,
    ) -> Result<Option<Reservation>, Shortage> {
        let encoded = std::slice::from_ref(command);
        if let Some(reservation) = self.reserve_if_ample(encoded) {
            return Ok(Some(reservation));
        }
        let Some(op) = Command::decode(command.clone()).ok().and_then(|it| it.op) else {
            return Ok(None);
        };
        let stored = self.stored_bytes(&op);
        let bytes = self.log_bytes(encoded) + stored;
        let adds_data = self.adds_data(&op);
        let fits = |usage: &Usage| self.policy().accepts_entries(usage, bytes, adds_data);
        let reservation = match op {
            Op::Put(_) | Op::Txn(_) | Op::DeleteRange(_) | Op::LeaseGrant(_) | Op::LeaseRevoke(_) => {
                self.reserve(|usage| fits(usage).then_some(bytes))
            }
            // No alarm stops these, so they must leave the room that freeing space takes.
            Op::Auth(_) if stored > 0 => self.reserve(|usage| {
                (fits(usage) && self.policy().fits(usage, Use::Data, bytes)).then_some(bytes)
            }),
            _ => return Ok(None),
        };
        match reservation {
            // The level ignores writes in flight, so the command may fit once those are measured.
            None if self.level() == DiskSpace::Enough => Err(Shortage::Busy),
            None => Err(Shortage::Full),
            reservation => Ok(reservation),
        }
    }

    fn reserve_if_ample(self: &Arc<Self>, entries: &[Bytes]) -> Option<Reservation> {
        let size = entries.iter().map(|entry| entry.len() as u64).sum();
        let bytes = self.log_bytes(entries) + size;
        self.reserve(|usage| (entries.is_empty() || self.policy().is_ample(usage, size)).then_some(bytes))
    }

    fn log_bytes(&self, entries: &[Bytes]) -> u64 {
        let budget = self.policy().budget;
        let sizes = entries.iter().map(|entry| entry.len() as u64);
        sizes.map(|size| budget.log_bytes_of(size)).sum()
    }

    fn adds_data(&self, op: &Op) -> bool {
        state::quota_cost(op) > 0 || (matches!(op, Op::Auth(_)) && self.stored_bytes(op) > 0)
    }

    /// What a command adds to the state. A small one may delete many keys.
    fn stored_bytes(&self, op: &Op) -> u64 {
        let contents = self.contents.as_ref();
        let estimate = contents
            .map(|it| it.reader.estimate_from_index(op))
            .unwrap_or_default();
        if matches!(op, Op::Auth(_)) {
            // sled keeps about as many copies of a user or role as the memory does.
            return estimate.footprint;
        }
        // The estimate includes keys that are deleted already.
        let tombstones = estimate.tombstone_bytes.min(self.usage().needs.tombstones);
        estimate.stored_bytes - estimate.tombstone_bytes + tombstones
    }
}

fn decode_entry(entry: &Bytes) -> Option<Command> {
    match Entry::decode(entry.clone()).ok()?.payload {
        EntryPayload::Normal(command) => Command::decode(command.0).ok(),
        _ => None,
    }
}
