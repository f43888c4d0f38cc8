//! Compares the entries and revisions that each member applies with those of the other members.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use pontoon_proto::pb::mvccpb::event::EventType;
use pontoon_proto::pb::mvccpb::{Event, KeyValue};
use pontoon_store::mvcc::EncodedStamp;
use pontoon_store::state::{Revision, View};

use crate::raft::LogId;
use crate::raft::replica::Replica;

/// How far a member has been checked.
#[derive(Debug, Clone, Copy, Default)]
struct Progress {
    index: u64,
    revision: i64,
}

#[derive(Default)]
pub struct Ledger {
    /// The entry at each index, as the first member applied it.
    log: BTreeMap<u64, LogId>,
    /// The events of each revision, from 2 on, and when they were first seen.
    revisions: Vec<(Duration, Vec<Event>)>,
    /// The stamp of each revision, as the first member recorded it.
    stamps: BTreeMap<i64, Option<EncodedStamp>>,
    seen: BTreeMap<usize, Progress>,
    /// When members exited by themselves.
    pub shutdowns: Vec<Duration>,
}

impl Ledger {
    /// Whether a member that was shutting down may have proposed a write that was first seen at this time.
    pub fn is_near_shutdown(&self, at: Duration) -> bool {
        self.shutdowns
            .iter()
            .any(|exit| exit.abs_diff(at) < Duration::from_secs(5))
    }

    /// Checks what a member has applied since the last call. An error is a violation of Raft's guarantees.
    pub fn check(&mut self, now: Duration, member: usize, replica: &Replica) -> Result<(), String> {
        let mut seen = self.seen.get(&member).copied().unwrap_or_default();
        let applied = *replica.applied().borrow();
        let last_entry = replica.log().last_log_id().map_err(|error| error.to_string())?;
        // A received snapshot replaces the state before the log is purged. In between, the log ends before the
        // state, and may hold uncommitted entries that the member has never applied.
        if last_entry.is_some_and(|last| last.index >= applied) {
            for index in seen.index + 1..=applied {
                self.check_entry(member, index, replica)?;
            }
            seen.index = seen.index.max(applied);
        }
        seen.revision = self.check_revisions(now, member, seen.revision, replica)?;
        self.seen.insert(member, seen);
        Ok(())
    }

    /// Checks that the newest leader has every entry that any member has applied. A term may have two
    /// leaders: openraft orders them by id.
    pub fn check_leader<'a>(&self, replicas: impl Iterator<Item = &'a Replica>) -> Result<(), String> {
        let rank = |replica: &&Replica| (replica.term(), replica.identity().member_id());
        let leaders = replicas.filter(|replica| replica.is_leader());
        let Some((leader, (index, applied))) = leaders.max_by_key(rank).zip(self.log.last_key_value()) else {
            return Ok(());
        };
        if rank(&leader) < (applied.leader_id.term, applied.leader_id.node_id) {
            // The leader that proposed the entry is newer, and is already gone.
            return Ok(());
        }
        match leader.log().log_id_at(*index) {
            Ok(Some(found)) if found != *applied => {
                Err(format!("the leader has {found}, but {applied} was applied"))
            }
            Ok(None) if leader.status().last_index < *index => Err(format!(
                "the leader's log ends before {applied}, which was applied"
            )),
            _ => Ok(()),
        }
    }

    fn check_entry(&mut self, member: usize, index: u64, replica: &Replica) -> Result<(), String> {
        // The entry may have been purged, or received in a snapshot.
        let Ok(Some(found)) = replica.log().log_id_at(index) else {
            return Ok(());
        };
        let known = *self.log.entry(index).or_insert(found);
        if known == found {
            Ok(())
        } else {
            Err(format!(
                "m{member} applied {found}, but another member applied {known}"
            ))
        }
    }

    fn check_revisions(
        &mut self,
        now: Duration,
        member: usize,
        seen: i64,
        replica: &Replica,
    ) -> Result<i64, String> {
        let view = replica.reader().view();
        let first = (seen.max(replica.reader().compacted()) + 1).max(2);
        if replica.reader().revision() < first {
            return Ok(seen);
        }
        let changes = view.changes(first, 0).map_err(|error| error.to_string())?;
        let at = |event: &Event| event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
        for events in changes.events.chunk_by(|a, b| at(a) == at(b)) {
            let revision = at(&events[0]);
            let place = usize::try_from(revision - 2).expect("the first change has revision 2");
            match self.revisions.get(place) {
                Some((_, known)) if known == events => {}
                Some((_, known)) => {
                    return Err(format!(
                        "at revision {revision} m{member} has {events:?}, but another member has {known:?}"
                    ));
                }
                None if place == self.revisions.len() => self.revisions.push((now, events.to_vec())),
                None => {
                    return Err(format!(
                        "m{member} is at revision {revision}, but no member applied the previous one"
                    ));
                }
            }
        }
        self.check_stamps(member, &view, first)?;
        Ok(changes.last)
    }

    /// Checks that all members record the same history, whatever their own clocks show.
    fn check_stamps(&mut self, member: usize, view: &View, first: i64) -> Result<(), String> {
        let mut versions = Vec::new();
        let scanned = view.scan_entries(Revision::end_of(first.max(1) - 1), &mut |entry| {
            versions.push(entry.into_version()?);
            Ok(std::ops::ControlFlow::Continue(()))
        });
        scanned.map_err(|error| error.to_string())?;
        for version in versions {
            let revision = version.revision.main;
            let known = self
                .stamps
                .entry(revision)
                .or_insert_with(|| version.stamp.clone());
            if *known != version.stamp {
                return Err(format!(
                    "at revision {revision} m{member} has stamp {:?}, but another member has {known:?}",
                    version.stamp
                ));
            }
        }
        Ok(())
    }

    /// Resets the position of a member that restarts, as it may have lost applied state.
    pub fn forget(&mut self, member: usize) {
        self.seen.remove(&member);
    }

    /// The newest revision.
    pub fn revision(&self) -> i64 {
        self.revisions.len() as i64 + 1
    }

    /// All events, and when they were first seen.
    pub fn events(&self) -> impl Iterator<Item = (Duration, &Event)> {
        self.revisions
            .iter()
            .flat_map(|(at, events)| events.iter().map(|event| (*at, event)))
    }

    /// The key-value pairs with this prefix at each revision, starting at revision 1.
    pub fn states(&self, prefix: &str) -> Vec<Vec<KeyValue>> {
        let mut now: BTreeMap<Bytes, KeyValue> = BTreeMap::new();
        let mut states = vec![Vec::new()];
        for (_, events) in &self.revisions {
            for event in events {
                let kv = event.kv.clone().unwrap_or_default();
                match event.r#type() {
                    _ if !kv.key.starts_with(prefix.as_bytes()) => {}
                    EventType::Put => drop(now.insert(kv.key.clone(), kv)),
                    EventType::Delete => drop(now.remove(&kv.key)),
                }
            }
            states.push(now.values().cloned().collect());
        }
        states
    }

    /// The numbers of entries and revisions so far.
    pub fn counts(&self) -> (usize, usize) {
        (self.log.len(), self.revisions.len())
    }
}
