//! The record of the cluster that this one was restored or recovered from. It is part of the initial state,
//! and no command changes it.

use bytes::Bytes;
use pontoon_proto::pb::pontoon::client::Parent;
use prost::Message;

use super::{Reader, State};
use crate::mvcc::unversioned_record;
use crate::storage::keys;

const DAY_MS: i64 = 86_400_000;
/// How long the restore of old data is reported.
const WARNING_MS: i64 = 7 * DAY_MS;

impl State {
    /// Replaces the record, in a state that is about to become the initial state of a new cluster.
    pub fn set_parent(&mut self, parent: &Parent) {
        let mut write = self.store.write();
        write.set_record(keys::parent(), Some(parent.encode_to_vec().into()));
        write.finish();
    }
}

impl Reader {
    pub fn parent(&self) -> Option<Parent> {
        Parent::decode(self.current.load().record(&keys::parent())?).ok()
    }

    /// Describes a recent restore of data that was over a day old, unless the operator requested that time.
    pub fn restore_warning(&self, now_ms: i64) -> Option<String> {
        let details = self
            .parent()?
            .details
            .filter(|it| !it.is_requested && it.data_ms > 0)?;
        let time = jiff::Timestamp::from_millisecond(details.data_ms).ok()?;
        let age_ms = details.restored_ms - details.data_ms;
        (age_ms > DAY_MS && now_ms - details.restored_ms < WARNING_MS).then(|| {
            let days = age_ms as f64 / DAY_MS as f64;
            format!("the cluster was restored with data from {time:.0}, which was {days:.1} days old")
        })
    }
}

/// Edits a snapshot's record of the parent. Other records are unchanged.
pub fn with_parent(record: Bytes, edit: impl FnOnce(&mut Parent)) -> Bytes {
    let value = record.strip_prefix(&unversioned_record(&keys::parent(), &[])[..]);
    let Some(Ok(mut parent)) = value.map(Parent::decode) else {
        return record;
    };
    edit(&mut parent);
    unversioned_record(&keys::parent(), &parent.encode_to_vec())
}
