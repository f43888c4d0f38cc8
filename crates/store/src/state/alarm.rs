//! Alarms: conditions that need an operator's attention, and that cause some requests to be rejected until
//! they are cleared.
//!
//! An alarm consists of a type and a member id, and is stored as an unversioned record. Alarms are raised and
//! cleared through the log, so all members have the same alarms at the same entry and reject the same
//! commands:
//!
//! | alarm | rejected while the alarm is active for any member |
//! |---|---|
//! | NOSPACE | everything that adds data: puts, transactions with a put in any branch, new leases |
//! | CORRUPT | all key reads and writes, and lease grants and revocations |
//!
//! Alarms are raised by `server/resources/quota/` (quota exceeded, disk full), which also clears its own, and
//! by `server/maintenance/corruption/` (checksum mismatch). Only an operator clears CORRUPT.

use bytes::Bytes;
use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::alarm_request::AlarmAction;
use pontoon_proto::pb::etcdserverpb::{AlarmMember, AlarmRequest, AlarmResponse, AlarmType};
use pontoon_proto::pb::pontoon::command::command::Op;
use prost::Message;

use super::check::quota_cost;
use super::outcome::header;
use crate::mvcc::{Store, Versions, Write};
use crate::storage::keys;

/// Raises, lists or clears alarms. Returns the affected alarms, as etcd does.
pub fn apply(write: &mut Write<'_>, request: &AlarmRequest) -> AlarmResponse {
    let member = AlarmMember {
        member_id: request.member_id,
        alarm: request.alarm,
    };
    // NONE has no key, and neither do alarm types from a newer version.
    let key = kind(request.alarm()).map(|kind| keys::alarm(kind, request.member_id));
    let alarms = match (request.action(), key) {
        (AlarmAction::Get, _) => list(write, request.alarm()),
        (AlarmAction::Activate, Some(key)) => {
            write.set_record(key, Some(Bytes::from(member.encode_to_vec())));
            vec![member]
        }
        (AlarmAction::Deactivate, Some(key)) if write.record(&key).is_some() => {
            write.set_record(key, None);
            vec![member]
        }
        _ => Vec::new(),
    };
    AlarmResponse {
        header: header(write.revision()),
        alarms,
    }
}

/// Rejects a command that an active alarm forbids.
pub fn admit(write: &Write<'_>, op: Option<&Op>) -> Result<(), Error> {
    check_alarms(op, |prefix| write.has_record(prefix))
}

/// Like `admit`, for a command that has not been proposed yet.
pub fn admit_proposal(store: &Store, op: &Op) -> Result<(), Error> {
    check_alarms(Some(op), |prefix| store.has_record(prefix))
}

fn check_alarms(op: Option<&Op>, has_record: impl Fn(&[u8]) -> bool) -> Result<(), Error> {
    if !has_record(keys::ALARMS_PREFIX) {
        return Ok(());
    }
    let active = |alarm: AlarmType| has_record(&keys::alarms_prefix_of(alarm as u8));
    match op {
        Some(op) if accesses_keys(op) && active(AlarmType::Corrupt) => Err(Error::Corrupt),
        Some(op) if quota_cost(op) > 0 && active(AlarmType::Nospace) => Err(Error::NoSpace),
        _ => Ok(()),
    }
}

/// Whether the CORRUPT alarm blocks a command. It does not block membership changes, alarm requests, lease
/// expiry or other commands.
pub fn accesses_keys(op: &Op) -> bool {
    matches!(
        op,
        Op::Put(_)
            | Op::DeleteRange(_)
            | Op::Txn(_)
            | Op::Compact(_)
            | Op::LeaseGrant(_)
            | Op::LeaseRevoke(_)
    )
}

pub fn is_active(store: &Store, alarm: AlarmType) -> bool {
    kind(alarm).is_some_and(|kind| store.has_record(&keys::alarms_prefix_of(kind)))
}

/// Returns all alarms, sorted by type and then by member.
pub fn alarms(store: &Store) -> Vec<AlarmMember> {
    let records = store.records(keys::alarms());
    records.iter().filter_map(|(_, value)| decode(value)).collect()
}

/// Returns the alarms of one type, or all alarms for NONE.
fn list(write: &Write<'_>, alarm: AlarmType) -> Vec<AlarmMember> {
    let range = kind(alarm).map_or(keys::alarms(), keys::alarms_of);
    write
        .records(range)
        .filter_map(|(_, value)| decode(value))
        .collect()
}

/// Decodes an alarm record. An undecodable record was written by a newer version and is skipped.
fn decode(value: &Bytes) -> Option<AlarmMember> {
    AlarmMember::decode(value.clone()).ok()
}

fn kind(alarm: AlarmType) -> Option<u8> {
    match alarm {
        AlarmType::None => None,
        AlarmType::Nospace | AlarmType::Corrupt => Some(alarm as u8),
    }
}
