//! Writes backups.

use std::io::{self, Seek, Write};
use std::ops::Range;

use bytes::Bytes;
use pontoon_proto::pb::etcdserverpb::Member;
use pontoon_proto::pb::pontoon::client::Parent;
use pontoon_proto::pb::pontoon::command::{AuthStatus, LeaseRecord};
use pontoon_store::mvcc::{EncodedStamp, Entry, Placeholder, Revision, SnapshotSource, Version, VersionMeta};
use pontoon_store::storage::{self, keys};
use prost::Message;
use serde_json::json;

use super::bolt::Writer;
use super::{
    AUTH, AUTH_ENABLED, AUTH_REVISION, CONSISTENT_INDEX, FINISHED, KEY, LEASE, Lease, MEMBERS, META, ROLES,
    SCHEDULED, SOURCE, STAMPS, TOMBSTONE, USERS, revision_key, text,
};

/// The etcd version whose format is written.
const CLUSTER_VERSION: &str = "3.5.0";
/// The names of the two scans in progress reports.
const FIRST_PASS: &str = "writing a backup (pass 1 of 2)";
const SECOND_PASS: &str = "writing a backup (pass 2 of 2)";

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

/// Writes the database of a backup, without its checksum, and returns its length in bytes. `out` should be
/// buffered, because each page is only 4 KiB. Only a few pages are in memory at a time.
pub fn save(out: impl Write + Seek, source: &SnapshotSource, origin: &Origin) -> io::Result<u64> {
    let versions = |pass| source.entries(pass).map(|entry| entry?.into_version());
    save_versions(out, source, origin, versions(FIRST_PASS), versions(SECOND_PASS))
}

/// Like [`save`], but passes each damaged version to `skipped`, and records it as a deletion of its key. If
/// it were only left out, an older value would take its place.
pub fn save_skipping_damaged(
    out: impl Write + Seek,
    source: &SnapshotSource,
    origin: &Origin,
    mut skipped: impl FnMut(&Placeholder),
) -> io::Result<u64> {
    let or_deletion = |entry: storage::Result<Entry>| match entry? {
        Entry::Intact(version) => Ok(version),
        Entry::Damaged(Placeholder { key, meta, .. }) => Ok(Version {
            revision: meta.revision,
            tombstone: true,
            kv: VersionMeta::tombstone(meta.revision).without_value(&key),
            stamp: None,
        }),
    };
    let reported = source.entries(FIRST_PASS).inspect(|entry| {
        if let Ok(Entry::Damaged(placeholder)) = entry {
            skipped(placeholder);
        }
    });
    save_versions(
        out,
        source,
        origin,
        reported.map(or_deletion),
        source.entries(SECOND_PASS).map(or_deletion),
    )
}

fn save_versions(
    out: impl Write + Seek,
    source: &SnapshotSource,
    origin: &Origin,
    versions: impl Iterator<Item = storage::Result<Version>>,
    second_pass: impl Iterator<Item = storage::Result<Version>>,
) -> io::Result<u64> {
    let spaces = keys::records().into_iter();
    let records: Vec<Pair> = spaces
        .flat_map(|space| source.unversioned_records(space))
        .cloned()
        .collect();
    let mut writer = BackupWriter::new(out, &records)?;
    writer.versions(versions.map(|version| version.map_err(io::Error::other)))?;
    writer.finish(&records, source.compacted(), origin, stamps(second_pass))
}

/// Writes the buckets of a backup. They must be written in name order, so the caller supplies the contents in
/// three steps. Unversioned records have the keys of `storage/keys.rs`.
pub struct BackupWriter<W>(Writer<W>);

impl<W: Write + Seek> BackupWriter<W> {
    /// Writes the alarms, users and roles among `records`.
    pub fn new(out: W, records: &[Pair]) -> io::Result<Self> {
        let mut writer = Writer::new(out)?;
        let alarms = within(records, keys::alarms()).map(|(_, alarm)| (alarm.clone(), Bytes::new()));
        writer.bucket("alarm", sorted(alarms))?;
        writer.bucket(AUTH, auth(records)?.into_iter().map(Ok))?;
        writer.bucket(ROLES, named(records, keys::roles()))?;
        writer.bucket(USERS, named(records, keys::users()))?;
        let version = (text("clusterVersion"), text(CLUSTER_VERSION));
        writer.bucket("cluster", std::iter::once(Ok(version)))?;
        Ok(BackupWriter(writer))
    }

    /// Writes all versions, which must be in revision order.
    pub fn versions(&mut self, versions: impl Iterator<Item = io::Result<Version>>) -> io::Result<()> {
        self.0.bucket(KEY, versions.map(|version| version.map(pair)))
    }

    /// Writes the leases and removed members among `records`, the metadata, and the stamps of ascending main
    /// revisions. Returns the length of the database in bytes.
    pub fn finish(
        self,
        records: &[Pair],
        compacted: i64,
        origin: &Origin,
        stamps: impl Iterator<Item = io::Result<(i64, EncodedStamp)>>,
    ) -> io::Result<u64> {
        let mut writer = self.0;
        writer.bucket(LEASE, within(records, keys::leases()).map(lease))?;
        writer.bucket(MEMBERS, sorted(origin.members.iter().map(member)))?;
        writer.bucket(
            "members_removed",
            sorted(within(records, keys::removed_members()).map(removed)),
        )?;
        writer.bucket(META, sorted(meta(compacted, origin).into_iter()))?;
        if let Some(source) = &origin.source {
            let pair = (text(SOURCE), source.encode_to_vec().into());
            writer.bucket(SOURCE, std::iter::once(Ok(pair)))?;
        }
        let mut stamps = stamps.map(|stamp| stamp.map(stamp_pair)).peekable();
        if stamps.peek().is_some() {
            writer.bucket(STAMPS, stamps)?;
        }
        writer.finish()
    }
}

fn within(records: &[Pair], space: Range<Bytes>) -> impl Iterator<Item = &Pair> {
    records.iter().filter(move |(key, _)| space.contains(key))
}

fn stamp_pair((main, stamp): (i64, EncodedStamp)) -> Pair {
    (
        Bytes::copy_from_slice(&main.to_be_bytes()),
        Bytes::copy_from_slice(stamp.as_bytes()),
    )
}

/// Returns one stamp for each main revision that has one. This reads the versions a second time, so that
/// memory use does not grow with their number.
fn stamps(
    versions: impl Iterator<Item = storage::Result<Version>>,
) -> impl Iterator<Item = io::Result<(i64, EncodedStamp)>> {
    let mut last = 0;
    versions.filter_map(move |version| {
        let version = match version {
            Ok(version) => version,
            Err(error) => return Some(Err(io::Error::other(error))),
        };
        let main = version.revision.main;
        let stamp = version
            .stamp
            .filter(|_| std::mem::replace(&mut last, main) != main)?;
        Some(Ok((main, stamp)))
    })
}

fn sorted(pairs: impl Iterator<Item = Pair>) -> impl Iterator<Item = io::Result<Pair>> {
    let mut pairs: Vec<Pair> = pairs.collect();
    pairs.sort();
    pairs.into_iter().map(Ok)
}

fn pair(version: Version) -> Pair {
    let mut key = revision_key(version.revision);
    if version.tombstone {
        key.extend_from_slice(&[TOMBSTONE]);
    }
    let kv = if version.tombstone {
        pontoon_proto::pb::mvccpb::KeyValue {
            key: version.kv.key,
            ..Default::default()
        }
    } else {
        version.kv
    };
    (key.freeze(), kv.encode_to_vec().into())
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
        let compacted = revision_key(compacted).freeze();
        // Compacted versions are omitted, so mark the compaction as finished.
        pairs.extend([(text(SCHEDULED), compacted.clone()), (text(FINISHED), compacted)]);
    }
    pairs
}
