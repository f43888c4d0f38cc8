//! Finds out whether a restored state has authentication enabled, without loading it.

use std::io;
use std::path::Path;
use std::sync::Arc;

use pontoon_proto::pb::pontoon::command::AuthStatus;
use pontoon_store::mvcc::unversioned_record;
use pontoon_store::storage::fs::RealFs;
use pontoon_store::storage::keys;
use prost::Message;

use crate::raft::snapshot::FrameReader;

/// Reads only the start of the snapshot file at `path`.
pub fn is_enabled_in_snapshot(path: &Path) -> io::Result<bool> {
    let prefix = unversioned_record(&keys::auth_status(), &[]);
    let mut records = FrameReader::open(Arc::new(RealFs), path)?;
    // The unversioned records directly follow the head, and their first byte is their kind.
    records.next_placed_record()?;
    while let Some((record, _)) = records.next_placed_record()?
        && record.first() == prefix.first()
    {
        if let Some(status) = record.strip_prefix(&prefix[..]) {
            return Ok(AuthStatus::decode(status)?.enabled);
        }
    }
    Ok(false)
}
