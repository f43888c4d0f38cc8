//! The identity of a revision: a hash of its stamp and its changes.
//!
//! The stamp has the leader's time in milliseconds, so two histories that have diverged never agree on a
//! later revision, even if a client repeats the same writes. Equal fingerprints at one revision therefore
//! show that all earlier revisions are equal too.
//!
//! The label is left out. An archiver of 0.4.0 drops it, and must still continue the same archive.

use pontoon_proto::pb::pontoon::client::Change;
use pontoon_store::mvcc::Revision;
use prost::Message;
use ring::digest::{Context, SHA256};

pub type Digest = [u8; 32];

pub fn new_hash() -> Context {
    Context::new(&SHA256)
}

pub fn to_digest(hash: Context) -> Digest {
    hash.finish().as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// Computes the fingerprint of the last revision in a sequence of changes.
#[derive(Clone, Default)]
pub struct Fingerprinter(Option<(i64, Context)>);

impl Fingerprinter {
    /// Adds a change. If it starts a revision, the previous one is forgotten.
    pub fn add(&mut self, change: &Change) {
        let revision = revision_of(change).main;
        self.0.take_if(|(current, _)| *current != revision);
        let (_, hash) = self.0.get_or_insert_with(|| {
            let mut hash = new_hash();
            let mut stamp = change.stamp.clone().unwrap_or_default();
            stamp.label.clear();
            hash.update(&stamp.encode_length_delimited_to_vec());
            (revision, hash)
        });
        hash.update(&[u8::from(change.deleted)]);
        hash.update(
            &change
                .kv
                .clone()
                .unwrap_or_default()
                .encode_length_delimited_to_vec(),
        );
    }

    /// Ends the current revision unless it is after `until`, and returns it with its fingerprint.
    pub fn take_until(&mut self, until: i64) -> Option<(i64, Digest)> {
        let (revision, hash) = self.0.take_if(|(current, _)| *current <= until)?;
        Some((revision, to_digest(hash)))
    }

    /// The fingerprint of a revision, if no later one was added.
    pub fn of(&self, revision: i64) -> Digest {
        let current = self.0.clone().filter(|(current, _)| *current == revision);
        current.map_or(NO_CHANGES, |(_, hash)| to_digest(hash))
    }
}

/// The fingerprint of the first revision of a new or restored cluster.
pub const NO_CHANGES: Digest = [0; 32];

pub fn revision_of(change: &Change) -> Revision {
    Revision {
        main: change.kv.as_ref().map_or(0, |kv| kv.mod_revision),
        sub: change.sub_revision,
    }
}
