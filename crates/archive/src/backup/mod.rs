//! Backups: the whole store in one file, in etcd's format.
//!
//! A backup is what etcd calls a snapshot: a bbolt database ([`bolt`]) with etcd's buckets, followed by its
//! SHA-256. [`save`] encodes the buckets, [`stream`] fills them from a store, and [`load`] reads them. etcd's
//! tools can read Pontoon's backups and Pontoon can read etcd's, so data can be migrated in both directions.
//! (Raft snapshots are unrelated: see `raft/snapshot/`.)
//!
//! `docs/internals/formats.md` describes the file layout, the buckets, and which of them a restore uses.

mod bolt;
mod etcd_member_change;
pub mod etcd_members;
pub mod etcd_wal;
mod hash;
mod input;
mod load;
mod packed;
mod save;
mod stream;
#[cfg(test)]
mod tests;

use std::io;

pub use bolt::Layout;
use bytes::Bytes;
pub use input::{STDIN, open_input};
pub use load::{Backup, OpenError, RESTORED_LOG_INDEX, Totals};
use pontoon_store::mvcc::Revision;
pub use save::{BackupWriter, Origin};
pub use stream::{BackupStream, CHUNK_BYTES};

/// Added to the name of a backup while it is written. The next attempt replaces such a file, so no user or other
/// program may have a reason to choose this name.
pub const PARTIAL_EXTENSION: &str = "pontoon-part";

const KEY: &str = "key";
const LEASE: &str = "lease";
const MEMBERS: &str = "members";
const META: &str = "meta";
const CONSISTENT_INDEX: &str = "consistent_index";
/// Pontoon's own bucket, which etcd ignores. Stamps must not be in the `key` bucket, which etcd hashes and
/// serves.
const STAMPS: &str = "pontoon_stamps";
/// Pontoon's own bucket with one key of the same name, whose value is the `Parent` of a restored cluster.
const SOURCE: &str = "pontoon_source";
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
/// The database's length is a multiple of this, so the remainder of the file size shows whether a checksum
/// follows.
pub const SECTOR: u64 = 512;

/// A lease as etcd stores it.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Lease {
    #[prost(int64, tag = "1")]
    pub id: i64,
    /// The granted TTL in seconds.
    #[prost(int64, tag = "2")]
    pub ttl: i64,
    /// The remaining seconds at the last checkpoint, or 0 if there was none.
    #[prost(int64, tag = "3")]
    pub remaining_ttl: i64,
}

fn revision_key(revision: Revision) -> [u8; 17] {
    let mut key = [b'_'; 17];
    key[..8].copy_from_slice(&revision.main.to_be_bytes());
    key[9..].copy_from_slice(&u64::from(revision.sub).to_be_bytes());
    key
}

/// Parses a key of the `key` bucket. Returns the revision and whether the version is a tombstone.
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
