//! Reconstructs the membership of an etcd cluster from one member's files, as etcd does at startup: by
//! loading the newest `.snap` file and applying the configuration changes that follow it in the WAL.
//!
//! etcd 3.8 writes no `.snap` files, so the `members` bucket of the database is the last resort. It is used only
//! from 3.6 on: before 3.5.20 it misses promotions and replacements, and in 3.4 it keeps the old members after a
//! restore.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use bytes::Bytes;
use pontoon_proto::message;
use prost::Message;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::etcd_member_change::{Action, Change, MemberJson};
use super::etcd_wal::{EtcdWal, Position};
use super::{Backup, MEMBERS, META};

/// A member of an etcd cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EtcdMember {
    /// Empty if the member has never run.
    pub name: String,
    pub peer_urls: Vec<String>,
    pub is_learner: bool,
}

/// `snappb.Snapshot`: the content of a `.snap` file.
#[derive(Clone, PartialEq, Message)]
struct SnapFile {
    #[prost(uint32, tag = "1")]
    crc: u32,
    #[prost(bytes = "bytes", tag = "2")]
    snapshot: Bytes,
}

/// `raftpb.Snapshot`.
#[derive(Clone, PartialEq, Message)]
struct Snapshot {
    /// The v2 store, as JSON.
    #[prost(bytes = "bytes", tag = "1")]
    store: Bytes,
    #[prost(message, required, tag = "2")]
    metadata: SnapshotMetadata,
}

#[derive(Clone, PartialEq, Message)]
struct SnapshotMetadata {
    #[prost(message, required, tag = "1")]
    conf_state: ConfState,
}

#[derive(Clone, PartialEq, Message)]
struct ConfState {
    #[prost(uint64, repeated, tag = "1")]
    voters: Vec<u64>,
    #[prost(uint64, repeated, tag = "2")]
    learners: Vec<u64>,
}

/// Returns the members by id, as of the end of the WAL.
pub fn read(snap_dir: &Path, wal: &EtcdWal, database: &Backup) -> io::Result<BTreeMap<u64, EtcdMember>> {
    // Like etcd, fall back to older snapshots, and finally to replaying the whole log.
    let mut problem = "no .snap file matches the WAL".to_string();
    let newest_first = wal.snapshots.iter().rev().copied().chain([Position::default()]);
    for Position { term, index } in newest_first.filter(|at| at.index >= wal.complete_after) {
        let file = snap_dir.join(format!("{term:016x}-{index:016x}.snap"));
        let members = match index {
            0 => Ok(BTreeMap::new()),
            _ => std::fs::read(&file).and_then(|bytes| parse_snapshot(bytes.into())),
        };
        match members {
            Ok(members) => {
                let changes = wal.changes.iter().filter(|(at, _)| **at > index);
                return Ok(replay(members, changes.map(|(_, change)| change)));
            }
            Err(error) => problem = format!("{}: {error}", file.display()),
        }
    }
    let Some(members) = from_database(database)? else {
        return Err(io::Error::other(message::etcd_members_unknown(problem)));
    };
    let changes = wal.changes.range(database.consistent_index()? + 1..);
    Ok(replay(members, changes.map(|(_, change)| change)))
}

/// Returns `None` for a database of etcd 3.5 or earlier, which has no storage version.
fn from_database(database: &Backup) -> io::Result<Option<BTreeMap<u64, EtcdMember>>> {
    let meta: Vec<_> = database.pairs(META)?.collect::<io::Result<_>>()?;
    if !meta.iter().any(|(key, _)| key == "storageVersion") {
        return Ok(None);
    }
    listed_in(database).map(Some)
}

/// The `members` bucket, which is current in Pontoon's backups.
pub fn listed_in(database: &Backup) -> io::Result<BTreeMap<u64, EtcdMember>> {
    let member = |pair: io::Result<(Bytes, Bytes)>| {
        let json: MemberJson = serde_json::from_slice(&pair?.1)?;
        let member = EtcdMember {
            name: json.name,
            peer_urls: json.peer_urls.unwrap_or_default(),
            is_learner: json.is_learner,
        };
        Ok((json.id, member))
    };
    database.pairs(MEMBERS)?.map(member).collect()
}

fn parse_snapshot(bytes: Bytes) -> io::Result<BTreeMap<u64, EtcdMember>> {
    let file = SnapFile::decode(bytes)?;
    if file.crc != crc32c::crc32c(&file.snapshot) {
        return Err(io::Error::other("wrong checksum"));
    }
    let snapshot = Snapshot::decode(file.snapshot)?;
    let store: Value = serde_json::from_slice(&snapshot.store)?;
    let ConfState { voters, learners } = snapshot.metadata.conf_state;
    let mut members = BTreeMap::new();
    for id in voters.iter().chain(&learners) {
        let part = |name: &str| {
            let path = format!("/Root/Children/0/Children/members/Children/{id:x}/Children/{name}/Value");
            let json = store.pointer(&path).and_then(Value::as_str);
            serde_json::from_str::<MemberJson>(json.unwrap_or("{}"))
        };
        let peer_urls = part("raftAttributes")?.peer_urls;
        let member = EtcdMember {
            name: part("attributes")?.name,
            peer_urls: peer_urls
                .ok_or_else(|| io::Error::other(format!("member {id:x} has no peer URLs")))?,
            is_learner: learners.contains(id),
        };
        members.insert(*id, member);
    }
    Ok(members)
}

/// Applies the changes that etcd accepted. etcd validates a change only after logging it, so the WAL also
/// contains rejected changes.
fn replay<'a>(
    mut members: BTreeMap<u64, EtcdMember>,
    changes: impl Iterator<Item = &'a Change>,
) -> BTreeMap<u64, EtcdMember> {
    // Whether etcd accepted a second learner depends on its `--max-learners` setting at the time. Include
    // such a learner only once a later entry shows that it was a member.
    let mut unconfirmed: BTreeMap<u64, EtcdMember> = BTreeMap::new();
    for Change { id, action } in changes {
        if matches!(action, Action::Promote | Action::Publish(_)) {
            members.extend(unconfirmed.remove_entry(id));
        }
        let others = members.iter().filter(|(other, _)| *other != id);
        let taken: BTreeSet<String> = others.flat_map(|(_, other)| other.peer_urls.clone()).collect();
        let are_free = |urls: &[String]| urls.iter().all(|url| !taken.contains(url));
        let has_learner = members.values().any(|member| member.is_learner);
        match (action, members.get_mut(id)) {
            (
                Action::Add {
                    peer_urls,
                    is_learner,
                },
                None,
            ) if are_free(peer_urls) => {
                let member = EtcdMember {
                    name: String::new(),
                    peer_urls: peer_urls.clone(),
                    is_learner: *is_learner,
                };
                if *is_learner && has_learner {
                    unconfirmed.insert(*id, member);
                } else {
                    members.insert(*id, member);
                }
            }
            (Action::Promote, Some(member)) => member.is_learner = false,
            (Action::Update(urls), Some(member)) if are_free(urls) => member.peer_urls.clone_from(urls),
            (Action::Publish(name), Some(member)) => member.name.clone_from(name),
            (Action::Remove, _) => {
                members.remove(id);
                unconfirmed.remove(id);
            }
            _ => {}
        }
    }
    members
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::etcd_member_change::ConfChange;

    fn add(url: &str, is_learner: bool) -> Action {
        let peer_urls = vec![url.to_string()];
        Action::Add {
            peer_urls,
            is_learner,
        }
    }

    /// Replays `actions` and formats the members as `id=url`, prefixing learners with `+`.
    fn replayed(actions: &[(u64, Action)]) -> String {
        let changes = actions.iter().cloned().map(|(id, action)| Change { id, action });
        let members = replay(BTreeMap::new(), changes.collect::<Vec<_>>().iter());
        let show = |(id, member): (&u64, &EtcdMember)| {
            let mark = if member.is_learner { "+" } else { "" };
            format!("{mark}{id}={}", member.peer_urls[0])
        };
        members.iter().map(show).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn rejected_changes_have_no_effect() {
        let actions = [
            (1, add("a", false)),
            (2, add("b", true)),
            (3, add("a", false)),
            (1, add("c", false)),
            (2, Action::Update(vec!["a".to_string()])),
            (4, Action::Promote),
            (5, add("d", true)),
        ];
        assert_eq!(replayed(&actions), "1=a +2=b");
    }

    #[test]
    fn second_learner_is_included_once_it_has_started() {
        let actions = [
            (1, add("a", false)),
            (2, add("b", true)),
            (3, add("c", true)),
            (3, Action::Publish("n3".to_string())),
            (3, Action::Update(vec!["d".to_string()])),
            (2, Action::Promote),
            (1, Action::Remove),
        ];
        assert_eq!(replayed(&actions), "2=b +3=d");
    }

    #[test]
    fn damaged_entries_and_snapshots_do_not_panic() {
        let change = ConfChange {
            kind: 0,
            id: 1,
            context: r#"{"id":1,"peerURLs":["http://a"],"name":"n1"}"#.into(),
        };
        pontoon_test::fuzz::fuzz(&[change.encode_to_vec()], |bytes| {
            let bytes = Bytes::copy_from_slice(bytes);
            let _ = Change::from_conf_change(bytes.clone());
            let _ = Change::from_request(bytes.clone());
            let _ = parse_snapshot(bytes);
        });
    }
}
