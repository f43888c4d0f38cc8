//! Replays the segments of a timeline, and checks that all files describe the same history.
//!
//! * Segments that overlap must have the same fingerprints.
//! * The keys after the segments up to a base must equal that base's keys.
//! * The revisions that a base retains must have the fingerprints of the segments.
//! * One version of the users and roles must have the same contents everywhere.
//!
//! Memory holds one hash per key, but no values.

use std::collections::{BTreeMap, HashMap};

use anyhow::Result;
use pontoon_proto::pb::mvccpb::KeyValue;
use pontoon_proto::pb::pontoon::client::{AuthState, Change};
use prost::Message;
use ring::digest::Context;

use super::users;
use crate::backup::Backup;
use crate::coverage::Span;
use crate::fingerprint::{Digest, Fingerprinter, new_hash, revision_of, to_digest};

/// A hash of each live key-value pair, by key.
pub type Digests = HashMap<Box<[u8]>, Digest>;

pub fn digest_of(kv: &KeyValue) -> Digest {
    let mut hash = new_hash();
    hash.update(&kv.encode_to_vec());
    to_digest(hash)
}

fn apply(keys: &mut Digests, change: &Change) {
    match &change.kv {
        Some(kv) if change.deleted => drop(keys.remove(&kv.key[..])),
        Some(kv) => drop(keys.insert(kv.key[..].into(), digest_of(kv))),
        None => {}
    }
}

pub fn live_keys(backup: &Backup) -> Result<Digests> {
    let mut keys = Digests::new();
    for version in backup.versions()? {
        apply(&mut keys, &version?.into_change()?);
    }
    Ok(keys)
}

/// The state of the replay. Segments must be added in the order of their names, and each base after the last
/// change that it includes.
pub struct Replay {
    /// The keys at `position`, if a base and the segments after it lead there.
    keys: Option<Digests>,
    /// The segments have all revisions after `start`, up to `position`.
    start: i64,
    position: i64,
    /// The fingerprints that a later segment may repeat.
    recent: BTreeMap<i64, Digest>,
    /// For each base that is still to come, a hash of the fingerprints that it should have.
    histories: Vec<(Span, Context)>,
    users: BTreeMap<u64, Digest>,
    segment: CurrentSegment,
}

#[derive(Default)]
struct CurrentSegment {
    /// The revisions up to this one were in an earlier segment.
    repeats_until: i64,
    repeated: Vec<(i64, Digest)>,
    fingerprinter: Fingerprinter,
}

/// The outcome of adding a base.
#[derive(Debug, PartialEq, Eq)]
pub enum Comparison {
    /// No earlier base leads to it.
    Impossible,
    Equal,
    Differs(&'static str),
}

impl Replay {
    pub fn new(bases: &[Span]) -> Replay {
        Replay {
            keys: None,
            start: 0,
            position: 0,
            recent: BTreeMap::new(),
            histories: bases.iter().map(|span| (*span, new_hash())).collect(),
            users: BTreeMap::new(),
            segment: CurrentSegment::default(),
        }
    }

    pub fn begin_segment(&mut self, first: i64) {
        if first > self.position + 1 {
            self.restart_at(first - 1);
        }
        self.recent = self.recent.split_off(&first);
        self.segment = CurrentSegment {
            repeats_until: self.position,
            ..CurrentSegment::default()
        };
    }

    /// Continues after a hole.
    fn restart_at(&mut self, revision: i64) {
        self.keys = None;
        self.start = revision;
        self.position = revision;
        self.histories.iter_mut().for_each(|(_, hash)| *hash = new_hash());
    }

    /// Completes the current segment's revisions up to `revision`.
    pub fn advance_to(&mut self, revision: i64) {
        if let Some((last, fingerprint)) = self.segment.fingerprinter.take_until(revision) {
            if last <= self.segment.repeats_until {
                self.segment.repeated.push((last, fingerprint));
            } else {
                self.recent.insert(last, fingerprint);
                let retaining = self.histories.iter_mut().filter(|(span, _)| span.first < last);
                retaining.for_each(|(_, hash)| hash.update(&fingerprint));
            }
        }
        self.position = self.position.max(revision);
    }

    /// Call [`advance_to`](Self::advance_to) with the revision before the change's first.
    pub fn add_change(&mut self, change: &Change) {
        self.segment.fingerprinter.add(change);
        let is_new = revision_of(change).main > self.segment.repeats_until;
        if let Some(keys) = self.keys.as_mut().filter(|_| is_new) {
            apply(keys, change);
        }
    }

    /// Returns whether the segment agrees with those that it overlaps.
    pub fn end_segment(&mut self, last: i64) -> bool {
        self.advance_to(last);
        let until = last.min(self.segment.repeats_until);
        let earlier = self
            .recent
            .range(..=until)
            .map(|(revision, hash)| (*revision, *hash));
        let repeated = self
            .segment
            .repeated
            .iter()
            .filter(|(revision, _)| *revision > self.start);
        earlier.eq(repeated.copied())
    }

    /// Forgets the keys, because a segment could be applied only in part.
    pub fn abandon_segment(&mut self) {
        self.recent.clear();
        self.restart_at(self.position);
    }

    /// Returns whether they agree with all others of their version.
    pub fn add_users(&mut self, state: &AuthState) -> bool {
        let mut hash = new_hash();
        for (key, value) in users::to_records(state) {
            hash.update(&key.encode_length_delimited_to_vec());
            hash.update(&value.encode_length_delimited_to_vec());
        }
        let digest = to_digest(hash);
        *self.users.entry(users::version(state)).or_insert(digest) == digest
    }

    /// Compares a base with the replay, which then continues from that base.
    pub fn add_base(&mut self, span: Span, backup: &Backup, newest_users: u64) -> Result<Comparison> {
        let revision = span.base.revision;
        if revision > self.position {
            self.restart_at(revision);
        }
        let retained = span.first.max(self.start) + 1..;
        let mut keys = Digests::new();
        let mut fingerprinter = Fingerprinter::default();
        let mut history = new_hash();
        let mut end_revision = |fingerprinter: &mut Fingerprinter, until| {
            if let Some((_, fingerprint)) = fingerprinter.take_until(until) {
                history.update(&fingerprint);
            }
        };
        for version in backup.versions()? {
            let change = version?.into_change()?;
            apply(&mut keys, &change);
            if retained.contains(&revision_of(&change).main) {
                end_revision(&mut fingerprinter, revision_of(&change).main - 1);
                fingerprinter.add(&change);
            }
        }
        end_revision(&mut fingerprinter, i64::MAX);
        let replayed = self.histories.extract_if(.., |(other, _)| *other == span).next();
        let auth = users::from_records(&backup.unversioned_records()?)?;
        let are_users_equal = self.add_users(&auth) && users::version(&auth) <= newest_users;
        let comparison = match &self.keys {
            Some(replayed) if *replayed != keys => Comparison::Differs("keys"),
            _ if replayed.is_some_and(|(_, hash)| to_digest(hash) != to_digest(history)) => {
                Comparison::Differs("revisions")
            }
            _ if !are_users_equal => Comparison::Differs("users and roles"),
            Some(_) => Comparison::Equal,
            None => Comparison::Impossible,
        };
        self.keys = Some(keys);
        Ok(comparison)
    }
}
