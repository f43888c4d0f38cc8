//! The cluster's feature level, which determines the command types that all members support.
//!
//! During a rolling upgrade, builds of two versions apply the same log. A build that skipped an unknown
//! command would diverge from the others. So each build has a level, which is raised with every new command
//! type, and the cluster's level is the lowest level among its members. The cluster's level is part of the
//! replicated state, is set by the leader (`server/maintenance/feature_level.rs`), and never decreases:
//!
//! * A command of level N is proposed only once the cluster has level N.
//! * A member that encounters an unknown command stops.
//! * A build below the cluster's level refuses to start, which prevents downgrades.
//!
//! | level | adds |
//! |---|---|
//! | 1 | the first version, which has no feature levels and skips unknown commands |
//! | 2 | `SetFeatureLevel` |
//! | 3 | public keys of users ([`USER_KEYS_LEVEL`]) |

use bytes::Bytes;

use crate::mvcc::{Store, Write};
use crate::storage::keys;

/// The level of this build.
pub const FEATURE_LEVEL: u32 = 3;
/// The level of a cluster that has never set one.
pub const FIRST_LEVEL: u32 = 1;

/// The first level that supports public keys for users.
pub const USER_KEYS_LEVEL: u32 = 3;

/// Raises the cluster's level.
pub fn set(write: &mut Write<'_>, level: u32) {
    let current = write.record(&keys::feature_level()).map_or(FIRST_LEVEL, decode);
    if level > current {
        let value = Bytes::copy_from_slice(&level.to_be_bytes());
        write.set_record(keys::feature_level(), Some(value));
    }
}

/// The cluster's level.
pub fn current(store: &Store) -> u32 {
    store
        .record(&keys::feature_level())
        .as_ref()
        .map_or(FIRST_LEVEL, decode)
}

fn decode(value: &Bytes) -> u32 {
    let bytes = value.first_chunk();
    // Only `set` writes this record, so it is always well-formed.
    bytes.map_or(FIRST_LEVEL, |bytes| u32::from_be_bytes(*bytes))
}
