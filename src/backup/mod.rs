//! Backups: the whole store in one file, in etcd's format.
//!
//! A backup is what etcd calls a snapshot: a bbolt database ([`bolt`]) with etcd's buckets ([`save`](mod@save) writes them,
//! [`load`] reads them), followed by its SHA-256. So etcd's tools read our backups, and we read etcd's: data can be
//! moved in both directions. (Raft snapshots are something else: `raft/snapshot/`.)
//!
//! ```text
//! file = database, a multiple of 512 bytes | SHA-256 of it, 32 bytes
//!
//! bucket           key                                       value
//! key              main u64, '_', sub u64 (, 't': deleted)   KeyValue; of a tombstone the key only
//! lease            id u64                                    id, TTL, remaining TTL
//! meta             scheduledCompactRev, finishedCompactRev   main u64, '_', sub u64
//!                  consistent_index, term, confState         position in the Raft log, and the voters
//! alarm            AlarmMember                               nothing
//! members          id, hexadecimal                           name and URLs, as JSON
//! cluster          clusterVersion                            3.5.0
//! auth             authEnabled, authRevision                 a byte, u64
//! authUsers        user name                                 authpb.User
//! authRoles        role name                                 authpb.Role
//! members_removed  id, hexadecimal                           "removed"
//! ```
//!
//! Numbers are big-endian. A restore takes keys, revisions, leases, users, roles and the compacted revision. It ignores
//! members, log position and alarms, as they belong to the old cluster.

pub mod bolt;
pub mod etcd_members;
pub mod etcd_wal;
mod hash;
mod load;
mod save;
#[cfg(test)]
mod tests;

use std::io;

use bytes::{BufMut, Bytes, BytesMut};

pub use load::{Backup, OpenError, RESTORED_LOG_INDEX, Status};
pub use save::{Origin, save};

use crate::mvcc::Revision;

const KEY: &str = "key";
const LEASE: &str = "lease";
const MEMBERS: &str = "members";
const META: &str = "meta";
const CONSISTENT_INDEX: &str = "consistent_index";
const AUTH: &str = "auth";
const AUTH_ENABLED: &str = "authEnabled";
const AUTH_REVISION: &str = "authRevision";
const ROLES: &str = "authRoles";
const USERS: &str = "authUsers";
const SCHEDULED: &str = "scheduledCompactRev";
const FINISHED: &str = "finishedCompactRev";
/// Suffix of a tombstone's key.
const TOMBSTONE: u8 = b't';
/// Length of the checksum after the database.
pub const CHECKSUM: usize = 32;
/// The database's length is a multiple of this: the remainder shows whether a checksum follows.
pub const SECTOR: u64 = 512;

/// A lease as etcd stores it.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Lease {
    #[prost(int64, tag = "1")]
    pub id: i64,
    /// Seconds, as granted.
    #[prost(int64, tag = "2")]
    pub ttl: i64,
    /// Seconds left at the last checkpoint; 0 if there was none.
    #[prost(int64, tag = "3")]
    pub remaining_ttl: i64,
}

fn revision_key(revision: Revision) -> BytesMut {
    let mut key = BytesMut::with_capacity(18);
    key.put_i64(revision.main);
    key.put_u8(b'_');
    key.put_u64(u64::from(revision.sub));
    key
}

/// The revision, and whether it is a tombstone.
fn parse_revision_key(key: &[u8]) -> Option<(Revision, bool)> {
    let (main, rest) = key.split_at_checked(8)?;
    let (sub, rest) = rest.strip_prefix(b"_")?.split_at_checked(8)?;
    let main = i64::from_be_bytes(main.try_into().ok()?);
    let sub = u32::try_from(u64::from_be_bytes(sub.try_into().ok()?)).ok()?;
    let tombstone = match rest {
        [] => false,
        [TOMBSTONE] => true,
        _ => return None,
    };
    (main > 0).then_some((Revision { main, sub }, tombstone))
}

fn text(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

fn corrupt(what: impl std::fmt::Display) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("the backup is damaged: {what}"),
    )
}
