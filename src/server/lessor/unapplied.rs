//! The grants and revocations that are committed, but not applied on the leader yet.
//!
//! The lease clock follows apply, which can lag behind the log by seconds. A follower may have applied a
//! grant or a revocation already, and acknowledged it. A renewal must reflect those entries of its own lease,
//! but does not depend on any others. So the leader looks ahead in the log, and delays only the renewals of
//! the leases that it finds there.
//!
//! Each entry is read at most once, and only if a renewal arrives before the entry is applied.

use std::collections::HashMap;
use std::io;

use bytes::Bytes;
use pontoon_proto::pb::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest};
use pontoon_proto::pb::pontoon::command::LeaseExpire;
use prost::Message;

use crate::raft::entry::Payload;
use crate::raft::log::log_store::LogStore;

/// The fields of a `Command` that grant or revoke a lease. Decoding skips the others, which can be large.
#[derive(Message)]
struct LeaseCommand {
    #[prost(message, optional, tag = "30")]
    grant: Option<LeaseGrantRequest>,
    #[prost(message, optional, tag = "31")]
    revoke: Option<LeaseRevokeRequest>,
    #[prost(message, optional, tag = "32")]
    expire: Option<LeaseExpire>,
}

/// The indexes of a lease's last grant and last revocation, or 0. Apply may still refuse either.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LastEntries {
    pub grant: u64,
    pub revocation: u64,
}

/// Committed entries never change, so this stays valid across terms.
#[derive(Default)]
pub struct Unapplied {
    /// The entries up to this index were either read or applied.
    scanned: u64,
    leases: HashMap<i64, LastEntries>,
}

impl Unapplied {
    /// Reads the entries after `applied` and up to `committed`. Fails if they were purged meanwhile.
    pub async fn scan(&mut self, log: &LogStore, applied: u64, committed: u64) -> io::Result<()> {
        self.forget(applied);
        while self.scanned < committed {
            let entries = log.read(self.scanned + 1, committed + 1).await?;
            if entries.first().map(|entry| entry.log_id.index) != Some(self.scanned + 1) {
                return Err(io::Error::other("the log was purged"));
            }
            for entry in entries {
                if let Payload::Normal(command) = entry.payload {
                    self.record(entry.log_id.index, command.0)?;
                }
                self.scanned = entry.log_id.index;
            }
        }
        Ok(())
    }

    /// The entries of a lease that the scans have found.
    pub fn of(&self, id: i64) -> LastEntries {
        self.leases.get(&id).copied().unwrap_or_default()
    }

    fn forget(&mut self, applied: u64) {
        self.scanned = self.scanned.max(applied);
        self.leases
            .retain(|_, last| last.grant.max(last.revocation) > applied);
        self.leases.shrink_to(2 * self.leases.len());
    }

    fn record(&mut self, index: u64, command: Bytes) -> io::Result<()> {
        let command = LeaseCommand::decode(command)?;
        if let Some(grant) = command.grant {
            self.leases.entry(grant.id).or_default().grant = index;
        }
        let revoked = command.revoke.map(|revoke| revoke.id);
        if let Some(id) = revoked.or(command.expire.map(|expire| expire.id)) {
            self.leases.entry(id).or_default().revocation = index;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use pontoon_proto::pb::etcdserverpb::PutRequest;
    use pontoon_proto::pb::pontoon::command::command::Op;

    use super::*;
    use crate::server::proposals::encode_system_command;

    #[test]
    fn grants_and_revocations_are_kept_until_they_are_applied() {
        let ops = [
            Op::LeaseGrant(LeaseGrantRequest { id: 7, ttl: 5 }),
            Op::LeaseExpire(LeaseExpire {
                id: 8,
                term: 1,
                granted_at: 1,
            }),
            Op::LeaseRevoke(LeaseRevokeRequest { id: 7 }),
            Op::Put(PutRequest {
                lease: 9,
                ..PutRequest::default()
            }),
        ];
        let mut unapplied = Unapplied::default();
        for (index, op) in (1..).zip(ops) {
            unapplied.record(index, encode_system_command(op)).unwrap();
        }
        let mut found_after = |applied| {
            unapplied.forget(applied);
            [7, 8, 9].map(|id| (unapplied.of(id).grant, unapplied.of(id).revocation))
        };
        assert_eq!(found_after(0), [(1, 3), (0, 2), (0, 0)]);
        assert_eq!(found_after(2), [(1, 3), (0, 0), (0, 0)]);
        assert_eq!(found_after(3), [(0, 0); 3]);
    }
}
