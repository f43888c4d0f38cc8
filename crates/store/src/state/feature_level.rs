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
//! * A member with `--max-feature-level` reports no higher level, which keeps a downgrade possible.
//!
//! | level | adds |
//! |---|---|
//! | 1 | the first version, which has no feature levels and skips unknown commands |
//! | 2 | `SetFeatureLevel` |
//! | 3 | public keys of users |
//! | 4 | stamps on versions ([`HISTORY_LEVEL`]); `RequireFeatureLevel`; read replicas |
//! | 5 | an auth revision for each user ([`USER_REVISION_LEVEL`]); dates for recovery ([`RECOVERY_LEVEL`]) |
//! | 6 | a limit on the effect of a command ([`EFFECT_LEVEL`]) |
//! | 7 | labels in stamps ([`LABEL_LEVEL`]) |
//! | 8 | members authenticate each other ([`PEER_AUTH_LEVEL`]); stored tokens ([`TOKEN_LEVEL`]); [`ADDRESS_LEVEL`] |

use bytes::Bytes;
use pontoon_proto::pb::pontoon::command::SetFeatureLevel;
use pontoon_proto::pb::pontoon::command::command::Op;

use crate::mvcc::{SnapshotSource, Store, Write};
use crate::storage::{self, keys};

/// The level of this build.
pub const FEATURE_LEVEL: u32 = 8;
/// The level of the previous release, which every member supports. Lower levels matter only for applying the
/// entries that precede it in a log.
pub const PREVIOUS_LEVEL: u32 = 7;
/// The level of a cluster that has never set one.
pub const FIRST_LEVEL: u32 = 1;

/// The first level at which versions record their time, author and cause.
pub const HISTORY_LEVEL: u32 = 4;
/// The first level at which a command stays valid while other users and roles change.
pub const USER_REVISION_LEVEL: u32 = 5;
/// The first level that records when users and roles changed, and where the leader's clock went backwards.
pub const RECOVERY_LEVEL: u32 = 5;
/// The first level at which apply refuses a command that exceeds the `max_effect` in its header.
pub const EFFECT_LEVEL: u32 = 6;
/// The first level at which a stamp has the label of its command.
pub const LABEL_LEVEL: u32 = 7;
/// The first level at which members authenticate each other once clients need credentials.
pub const PEER_AUTH_LEVEL: u32 = 8;
/// The first level at which simple tokens are part of the state.
pub const TOKEN_LEVEL: u32 = 8;
/// The first level at which a stamp has the address of a client with a certificate.
pub const ADDRESS_LEVEL: u32 = 8;

/// The command that raises the cluster's level.
pub fn raise_command(level: u32) -> Op {
    Op::RequireFeatureLevel(SetFeatureLevel { level })
}

/// Raises the cluster's level. A level above that of this build stops the member, because a level may change
/// how existing commands are applied.
pub fn set(write: &mut Write<'_>, level: u32) -> storage::Result<()> {
    if level > FEATURE_LEVEL {
        return Err(storage::Error::Newer(format!(
            "the cluster has feature level {level}, but this version of pontoon supports up to \
             {FEATURE_LEVEL}: upgrade this member to match the others"
        )));
    }
    if level > of_write(write) {
        let (key, value) = record(level);
        write.set_record(key, Some(value));
    }
    Ok(())
}

/// The cluster's level, while a command is applied.
pub fn of_write(write: &Write<'_>) -> u32 {
    write.record(&keys::feature_level()).map_or(FIRST_LEVEL, decode)
}

/// The record that stores a level.
pub fn record(level: u32) -> (Bytes, Bytes) {
    (
        keys::feature_level(),
        Bytes::copy_from_slice(&level.to_be_bytes()),
    )
}

/// The level of the state in a snapshot.
pub fn of_snapshot(source: &SnapshotSource) -> u32 {
    let key = keys::feature_level();
    let found = source.unversioned_records(key.clone()..keys::after(&key)).next();
    found.map_or(FIRST_LEVEL, |(_, value)| decode(value))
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
