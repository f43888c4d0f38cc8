//! Encodes the buckets of a backup.

use std::io;
use std::ops::Range;

use bytes::Bytes;
use pontoon_proto::pb::etcdserverpb::Member;
use pontoon_proto::pb::mvccpb::KeyValue;
use pontoon_proto::pb::pontoon::client::Parent;
use pontoon_proto::pb::pontoon::command::{AuthStatus, LeaseRecord};
use pontoon_store::mvcc::{EncodedStamp, EncodedVersion, Revision, Version};
use pontoon_store::storage::keys;
use prost::Message;
use serde_json::json;

use super::bolt::{Layout, Tree, Writer};
use super::{
    AUTH, AUTH_ENABLED, AUTH_REVISION, CONSISTENT_INDEX, FINISHED, KEY, LEASE, Lease, MEMBERS, META, ROLES,
    SCHEDULED, SOURCE, STAMPS, TOMBSTONE, USERS, revision_key, text,
};

/// The etcd version whose format is written.
const CLUSTER_VERSION: &str = "3.5.0";

/// The cluster that a backup was taken from. Only `source` is used by a restore; the rest is for etcd's
/// tools.
#[derive(Debug, Clone, Default)]
pub struct Origin {
    pub source: Option<Parent>,
    pub term: u64,
    /// Index of the last entry in the backup.
    pub index: u64,
    pub members: Vec<Member>,
}

type Pair = (Bytes, Bytes);

/// Encodes the database of a backup, after its [header](Layout::header). Only a few pages are unfinished at a
/// time, and the caller [takes](BackupWriter::take) the others.
#[derive(Default)]
pub struct BackupWriter {
    file: Writer,
    versions: Tree,
    stamps: Tree,
    /// The last main revision that has a stamp.
    stamped: i64,
}

impl BackupWriter {
    /// A writer that computes only the layout.
    pub(super) fn measuring() -> BackupWriter {
        BackupWriter {
            file: Writer::measuring(),
            ..BackupWriter::default()
        }
    }

    /// Returns the pages that were completed since the last call.
    pub fn take(&mut self) -> Bytes {
        self.file.take()
    }

    pub(super) fn reserve(&mut self, bytes: usize) {
        self.file.reserve(bytes);
    }

    /// Adds the next version in revision order.
    pub fn add(&mut self, version: &Version) -> io::Result<()> {
        self.add_encoded(&EncodedVersion {
            revision: version.revision,
            is_tombstone: version.tombstone,
            stamp: version.stamp.as_ref().map(EncodedStamp::as_bytes),
            pair: &version.kv.encode_to_vec(),
        })
    }

    pub(super) fn add_encoded(&mut self, version: &EncodedVersion<'_>) -> io::Result<()> {
        let key = revision_key(version.revision);
        if version.is_tombstone {
            // etcd stores only the key.
            let pair = KeyValue {
                key: KeyValue::decode(version.pair)?.key,
                ..KeyValue::default()
            };
            let key = [&key[..], &[TOMBSTONE]].concat();
            self.file.add(&mut self.versions, &key, &pair.encode_to_vec())?;
        } else {
            self.file.add(&mut self.versions, &key, version.pair)?;
        }
        let main = version.revision.main;
        if let Some(stamp) = version.stamp.filter(|_| main != self.stamped) {
            self.stamped = main;
            self.file.add(&mut self.stamps, &main.to_be_bytes(), stamp)?;
        }
        Ok(())
    }

    /// Adds the other buckets, which ends the database. `records` are unversioned records with the keys of
    /// `storage/keys.rs`, in key order within each key space.
    pub fn finish(&mut self, records: &[Pair], compacted: i64, origin: &Origin) -> io::Result<Layout> {
        let file = &mut self.file;
        file.close(KEY, std::mem::take(&mut self.versions));
        if !self.stamps.is_empty() {
            file.close(STAMPS, std::mem::take(&mut self.stamps));
        }
        let alarms = within(records, keys::alarms()).map(|(_, alarm)| (alarm.clone(), Bytes::new()));
        file.bucket("alarm", sorted(alarms))?;
        file.bucket(AUTH, auth(records)?.into_iter().map(Ok))?;
        file.bucket(ROLES, named(records, keys::roles()))?;
        file.bucket(USERS, named(records, keys::users()))?;
        let version = (text("clusterVersion"), text(CLUSTER_VERSION));
        file.bucket("cluster", std::iter::once(Ok(version)))?;
        file.bucket(LEASE, within(records, keys::leases()).map(lease))?;
        file.bucket(MEMBERS, sorted(origin.members.iter().map(member)))?;
        file.bucket(
            "members_removed",
            sorted(within(records, keys::removed_members()).map(removed)),
        )?;
        file.bucket(META, sorted(meta(compacted, origin).into_iter()))?;
        if let Some(source) = &origin.source {
            let pair = (text(SOURCE), source.encode_to_vec().into());
            file.bucket(SOURCE, std::iter::once(Ok(pair)))?;
        }
        file.finish()
    }
}

fn within(records: &[Pair], space: Range<Bytes>) -> impl Iterator<Item = &Pair> {
    records.iter().filter(move |(key, _)| space.contains(key))
}

fn sorted(pairs: impl Iterator<Item = Pair>) -> impl Iterator<Item = io::Result<Pair>> {
    let mut pairs: Vec<Pair> = pairs.collect();
    pairs.sort();
    pairs.into_iter().map(Ok)
}

/// Returns the records of a key space whose keys are a prefix and a name, with the prefix removed.
fn named(records: &[Pair], space: Range<Bytes>) -> impl Iterator<Item = io::Result<Pair>> + '_ {
    within(records, space).map(|(key, value)| Ok((key.slice(1..), value.clone())))
}

fn auth(records: &[Pair]) -> io::Result<Vec<Pair>> {
    let key = keys::auth_status();
    let Some((_, status)) = within(records, key.clone()..keys::after(&key)).next() else {
        return Ok(Vec::new());
    };
    let status = AuthStatus::decode(status.clone()).map_err(io::Error::other)?;
    let revision = Bytes::copy_from_slice(&status.revision.to_be_bytes());
    let enabled = Bytes::from(vec![u8::from(status.enabled)]);
    Ok(vec![
        (text(AUTH_ENABLED), enabled),
        (text(AUTH_REVISION), revision),
    ])
}

fn lease((key, value): &Pair) -> io::Result<Pair> {
    let id = keys::parse_lease(key).ok_or_else(|| io::Error::other("a lease has an invalid key"))?;
    let record = LeaseRecord::decode(value.clone()).map_err(io::Error::other)?;
    let lease = Lease {
        id,
        ttl: record.ttl,
        remaining_ttl: record.remaining,
    };
    Ok((key.slice(1..), lease.encode_to_vec().into()))
}

fn member(member: &Member) -> Pair {
    let mut fields = json!({
        "id": member.id,
        "peerURLs": member.peer_ur_ls,
        "name": member.name,
        "clientURLs": member.client_ur_ls,
    });
    if member.is_learner {
        fields["isLearner"] = json!(true);
    }
    (format!("{:x}", member.id).into(), fields.to_string().into())
}

fn removed((key, _): &Pair) -> Pair {
    // The id follows the prefix.
    let id = key[1..].iter().fold(0, |id, byte| id << 8 | u64::from(*byte));
    (format!("{id:x}").into(), text("removed"))
}

fn meta(compacted: i64, origin: &Origin) -> Vec<Pair> {
    let number = |number: u64| Bytes::copy_from_slice(&number.to_be_bytes());
    let (learners, voters): (Vec<&Member>, Vec<&Member>) =
        origin.members.iter().partition(|member| member.is_learner);
    let ids = |members: Vec<&Member>| members.iter().map(|member| member.id).collect::<Vec<u64>>();
    let mut conf_state = json!({"voters": ids(voters), "auto_leave": false});
    if !learners.is_empty() {
        conf_state["learners"] = json!(ids(learners));
    }
    let mut pairs = vec![
        (text("confState"), conf_state.to_string().into()),
        (text(CONSISTENT_INDEX), number(origin.index)),
        (text("term"), number(origin.term)),
    ];
    if compacted > 0 {
        let compacted = Revision {
            main: compacted,
            sub: 0,
        };
        let compacted = Bytes::copy_from_slice(&revision_key(compacted));
        // Compacted versions are omitted, so mark the compaction as finished.
        pairs.extend([(text(SCHEDULED), compacted.clone()), (text(FINISHED), compacted)]);
    }
    pairs
}
