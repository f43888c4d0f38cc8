//! Cluster member records: names, addresses, removed ids, and the process that has claimed each member.
//!
//! **Source of truth.** Raft's membership alone determines the members and learners. When a membership entry
//! is applied, [`set_membership`] updates the records. A member that is not in the new membership loses its
//! record, and its id is marked as removed so that it is not reused. All other commands only change existing
//! records, so a delayed or duplicate command cannot restore a removed member. Only a membership entry can,
//! when a removed member is recovered with `force-new-cluster`.
//!
//! ```text
//! membership {1,2}     records 1 "n1", 2 "n2"
//! membership {1,2,3}   3 is added without a name and unclaimed: it has not started yet
//! claim 3 by 77        process 77 runs as member 3; a claim by 78 is rejected
//! set 3 "n3"           member 3 has started
//! membership {1,3}     2 is removed; from now on "set 2" has no effect
//! ```
//!
//! **Addresses.** The peer URLs that a member reports take effect only if they differ from its previous
//! report, that is, if it was restarted with different flags. Otherwise the last MemberUpdate takes
//! precedence, so an update survives a restart with the old flags.

use std::collections::BTreeSet;

use bytes::Bytes;
use pontoon_proto::error::Error;
use pontoon_proto::pb::pontoon::command::{ClaimMember, MemberRecord, SetMember, UpdateMember};
use prost::Message;

use crate::mvcc::{Store, Write};
use crate::storage::{self, keys};

/// The fields of a Raft member that the state machine needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberSpec {
    pub id: u64,
    /// Empty until the member has started.
    pub name: String,
    /// The member's peer URLs at the time it was added.
    pub peer_urls: Vec<String>,
    pub is_learner: bool,
    /// The process that claimed this member; 0 for none.
    pub claimant: u64,
}

/// Updates the member records to match a Raft membership.
pub fn set_membership(write: &mut Write<'_>, members: &[MemberSpec]) {
    let member_ids: BTreeSet<u64> = members.iter().map(|member| member.id).collect();
    for removed in records(write)
        .iter()
        .filter(|record| !member_ids.contains(&record.id))
    {
        write.set_record(keys::member(removed.id), None);
        write.set_record(keys::removed(removed.id), Some(Bytes::new()));
    }
    for member in members {
        match record(write, member.id) {
            None => {
                store(write, &new_record(member));
                write.set_record(keys::removed(member.id), None);
            }
            Some(record) if record.is_learner != member.is_learner => {
                let is_learner = member.is_learner;
                store(write, &MemberRecord { is_learner, ..record });
            }
            Some(_) => {}
        }
    }
}

/// The member records of a new cluster, for its initial snapshot.
pub fn member_records(members: &[MemberSpec]) -> Vec<Bytes> {
    let record = |member: &MemberSpec| {
        crate::mvcc::unversioned_record(&keys::member(member.id), &new_record(member).encode_to_vec())
    };
    members.iter().map(record).collect()
}

fn new_record(member: &MemberSpec) -> MemberRecord {
    MemberRecord {
        id: member.id,
        name: member.name.clone(),
        peer_urls: member.peer_urls.clone(),
        is_learner: member.is_learner,
        claimant: member.claimant,
        ..MemberRecord::default()
    }
}

/// Records the name and addresses that a member reports.
pub fn set(write: &mut Write<'_>, report: &SetMember) {
    let Some(mut record) = record(write, report.id) else {
        return;
    };
    // `told_peer_urls` holds the member's previous report.
    if record.told_peer_urls != report.peer_urls {
        record.peer_urls.clone_from(&report.peer_urls);
        record.told_peer_urls.clone_from(&report.peer_urls);
    }
    record.name.clone_from(&report.name);
    record.client_urls.clone_from(&report.client_urls);
    store(write, &record);
}

/// Sets a member's peer URLs at an operator's request.
pub fn update(write: &mut Write<'_>, update: &UpdateMember) -> Result<(), Error> {
    let mut record = record(write, update.id).ok_or(Error::MemberNotFound)?;
    let taken = |other: &MemberRecord| {
        other.id != update.id && other.peer_urls.iter().any(|url| update.peer_urls.contains(url))
    };
    if records(write).iter().any(taken) {
        return Err(Error::PeerUrlsExist);
    }
    record.peer_urls.clone_from(&update.peer_urls);
    store(write, &record);
    Ok(())
}

/// Claims a member for a process. Fails if another process has already claimed it.
pub fn claim(write: &mut Write<'_>, claim: &ClaimMember) -> Result<(), Error> {
    let mut record = record(write, claim.id).ok_or(Error::MemberNotFound)?;
    if record.claimant != 0 && record.claimant != claim.claimant {
        return Err(Error::MemberExists);
    }
    record.claimant = claim.claimant;
    store(write, &record);
    Ok(())
}

pub fn members(state: &Store) -> Vec<MemberRecord> {
    let records = state.records(keys::members());
    records.into_iter().map(|(_, value)| decode(value)).collect()
}

/// Fails if a newly opened store has a member record that cannot be decoded.
pub fn check_records(store: &Store) -> storage::Result<()> {
    for (_, record) in store.records(keys::members()) {
        MemberRecord::decode(record)
            .map_err(|error| storage::Error::Corrupt(format!("a member: {error}")))?;
    }
    Ok(())
}

pub fn is_removed(state: &Store, id: u64) -> bool {
    state.record(&keys::removed(id)).is_some()
}

fn record(write: &Write<'_>, id: u64) -> Option<MemberRecord> {
    write.record(&keys::member(id)).cloned().map(decode)
}

fn records(write: &Write<'_>) -> Vec<MemberRecord> {
    let records = write.records(keys::members());
    records.map(|(_, value)| decode(value.clone())).collect()
}

fn store(write: &mut Write<'_>, record: &MemberRecord) {
    write.set_record(keys::member(record.id), Some(Bytes::from(record.encode_to_vec())));
}

fn decode(value: Bytes) -> MemberRecord {
    MemberRecord::decode(value).expect("member records are validated when the state is opened")
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::state::{Options, Reader, State};
    use crate::storage::MemoryEngine;

    fn member(id: u64, name: &str) -> MemberSpec {
        MemberSpec {
            id,
            name: name.to_string(),
            peer_urls: vec![format!("http://p{id}")],
            is_learner: false,
            claimant: if name.is_empty() { 0 } else { id },
        }
    }

    fn report(id: u64, url: &str) -> SetMember {
        SetMember {
            id,
            name: format!("n{id}"),
            peer_urls: vec![url.to_string()],
            client_urls: vec![format!("http://c{id}")],
        }
    }

    /// A state and its reader, with a helper that formats the member list.
    struct Cluster {
        state: State,
        reader: Reader,
    }

    impl Cluster {
        fn new() -> Cluster {
            let (state, _) = State::open(Arc::new(MemoryEngine::default()), Options::small()).unwrap();
            Cluster {
                reader: state.reader(),
                state,
            }
        }

        fn run<T>(&mut self, change: impl FnOnce(&mut Write<'_>) -> T) -> T {
            let mut write = self.state.store.write();
            let result = change(&mut write);
            write.finish();
            self.state.publish(Bytes::new());
            result
        }

        fn members(&self) -> Vec<String> {
            let line = |m: MemberRecord| {
                let learner = if m.is_learner { " learner" } else { "" };
                format!("{} {:?} at {}{learner}", m.id, m.name, m.peer_urls.join(","))
            };
            self.reader.members().into_iter().map(line).collect()
        }
    }

    #[test]
    fn records_follow_the_membership() {
        let mut cluster = Cluster::new();
        cluster.run(|w| set_membership(w, &[member(1, "n1"), member(2, "n2")]));
        let mut learner = member(3, "");
        learner.is_learner = true;
        cluster.run(|w| set_membership(w, &[member(1, "n1"), member(2, "n2"), learner]));
        assert_eq!(
            cluster.members(),
            [
                "1 \"n1\" at http://p1",
                "2 \"n2\" at http://p2",
                "3 \"\" at http://p3 learner"
            ]
        );
        cluster.run(|w| set(w, &report(3, "http://p3")));
        cluster.run(|w| set_membership(w, &[member(1, "n1"), member(3, "")]));
        assert_eq!(
            cluster.members(),
            ["1 \"n1\" at http://p1", "3 \"n3\" at http://p3"]
        );
        assert!(cluster.reader.is_removed(2) && !cluster.reader.is_removed(3));
        cluster.run(|w| set(w, &report(2, "http://late")));
        assert_eq!(
            cluster.members().len(),
            2,
            "an update from a removed member is ignored"
        );
        assert_eq!(
            cluster.run(|w| claim(w, &ClaimMember { id: 2, claimant: 9 })),
            Err(Error::MemberNotFound)
        );
        // Recover member 2 as the only member.
        cluster.run(|w| set_membership(w, &[member(2, "n2")]));
        assert_eq!(cluster.members(), ["2 \"n2\" at http://p2"]);
        assert!(cluster.reader.is_removed(1) && !cluster.reader.is_removed(2));
    }

    #[test]
    fn only_one_process_can_claim_a_member() {
        let mut cluster = Cluster::new();
        cluster.run(|w| set_membership(w, &[member(1, "n1"), member(3, "")]));
        let mut by = |claimant| cluster.run(|w| claim(w, &ClaimMember { id: 3, claimant }));
        assert_eq!(by(77), Ok(()));
        assert_eq!(by(77), Ok(()), "the same process may repeat its claim");
        assert_eq!(by(78), Err(Error::MemberExists));
    }

    #[test]
    fn last_address_change_wins() {
        let mut cluster = Cluster::new();
        cluster.run(|w| set_membership(w, &[member(1, "n1"), member(2, "n2")]));
        cluster.run(|w| set(w, &report(1, "http://flag")));
        let update_to = |id, url: &str| UpdateMember {
            id,
            peer_urls: vec![url.to_string()],
        };
        assert_eq!(
            cluster.run(|w| update(w, &update_to(1, "http://operator"))),
            Ok(())
        );
        cluster.run(|w| set(w, &report(1, "http://flag")));
        assert_eq!(cluster.members()[0], "1 \"n1\" at http://operator");
        cluster.run(|w| set(w, &report(1, "http://moved")));
        assert_eq!(cluster.members()[0], "1 \"n1\" at http://moved");
        assert_eq!(
            cluster.run(|w| update(w, &update_to(2, "http://moved"))),
            Err(Error::PeerUrlsExist)
        );
        assert_eq!(
            cluster.run(|w| update(w, &update_to(9, "http://x"))),
            Err(Error::MemberNotFound)
        );
    }
}
