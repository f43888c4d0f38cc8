//! The replicated state machine: synchronous and deterministic.
//!
//! [`State::apply`] takes one committed command and returns its response. The outcome depends only on the
//! command and the state. It never depends on which member received the request, on the time, or on how far
//! this member has persisted or collected garbage. All members therefore reach the same result. (etcd rejects
//! some transactions only on the member that received them, and members then diverge: etcd-io/etcd#18667.)
//!
//! There are two kinds of failure. An [`Error`] is the command's response and
//! is the same on every member. A [`storage::Error`] is local, and never changes the result of a command.
//!
//! A [`Reader`] sees changes once they are published, together with the log position that they belong to
//! (`raft/apply/state_machine.rs`).
//!
//! | file | content |
//! |---|---|
//! | `outcome` | the result of a command: response, lease changes, errors |
//! | `apply` | applies one command |
//! | `reader` | reads of the published state |
//! | `range` | unary and streamed range requests, and read size classes |
//! | `txn` | put, delete and transactions |
//! | `check`, `intervals` | stateless request validation; key sets |
//! | `lease`, `alarm`, `cluster`, [`auth`] | leases, alarms, members, users and roles |
//! | `feature_level` | the command types that all members support |
//! | `history` | stamps, and queries about them |
//! | `clock` | the revisions at which the leader's clock went backwards |
//! | `follow` | a cursor over all changes, for the archiver |
//! | `damage` | rejects requests that need a damaged version |
//! | `estimate` | the expected cost of a command, before it is proposed |
//! | `counts` | operation counts for metrics |
//!
//! The scripts in `testscripts/` show the semantics of the commands by example.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod alarm;
mod apply;
pub mod auth;
mod check;
mod clock;
mod cluster;
mod counts;
mod damage;
mod estimate;
pub mod feature_level;
mod follow;
mod history;
mod history_summary;
mod intervals;
mod lease;
mod outcome;
mod parent;
mod range;
mod reader;
#[cfg(test)]
mod tests;
mod txn;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use arc_swap::ArcSwap;
use bytes::Bytes;
use pontoon_proto::error::{EffectLimit, Error};
use pontoon_proto::pb::pontoon::command::Command;
use pontoon_proto::pb::pontoon::command::command::Op;

use self::apply::{apply_op, token_change};
use self::auth::Auth;
pub use self::check::{
    all_serializable, check_delete_range, check_put, check_range, check_txn, is_read_only, nesting_depth,
    quota_cost,
};
pub use self::cluster::{MemberSpec, member_records};
pub use self::counts::OpCounts;
pub use self::damage::range_value_compares;
pub use self::estimate::Estimate;
pub use self::feature_level::{
    EFFECT_LEVEL, FEATURE_LEVEL, FIRST_LEVEL, HISTORY_LEVEL, LABEL_LEVEL, PREVIOUS_LEVEL, TOKEN_LEVEL,
    USER_REVISION_LEVEL,
};
pub use self::follow::ChangeCursor;
use self::outcome::ApplyError;
pub use self::outcome::{ApplyOutcome, EntryPosition, Lease, LeaseChange, LeaseChanges, TokenChange};
pub use self::parent::with_parent;
pub use self::range::chunks::{RangeChunks, is_in_key_order};
pub use self::range::cursor::{PIECE_BYTES, RangeCursor};
pub use self::range::read_size::ReadSize;
pub use self::range::{ReadError, range_upto};
pub use self::reader::Reader;
pub use self::txn::{defers_prev_kvs, has_deferred_prev_kvs};
pub use crate::mvcc::{
    Changes, DIGEST_VERSION, DefragResult, DiskNeeds, GcPace, Options, Persister, ReadBudget, Retained,
    Revision, SLICE_BYTES, SnapshotRecord, SnapshotSource, Store, StoredRecord, UsageScan, Version, Versions,
    View, WriteBudget, repair, snapshot_records, stored_block, with_raft_meta, without_checksums,
};
use crate::storage::{self, Engine, ValuePointer};

/// The state, owned by the task that applies commands.
pub struct State {
    store: Arc<Store>,
    auth: Arc<Auth>,
    /// A copy of the record in the store, because every write needs it.
    feature_level: u32,
    /// The time in the stamp of the newest revision.
    newest_time_ms: Option<i64>,
    stamper: history::Stamper,
    current: Arc<ArcSwap<Store>>,
    /// The published auth state, for readers.
    current_auth: Arc<ArcSwap<Auth>>,
    /// See [`Reader::refuse_clients`].
    refuses_clients: Arc<AtomicBool>,
}

impl State {
    /// Opens the state in `engine`. Also returns Raft's metadata, if any state was persisted.
    pub fn open(engine: Arc<dyn Engine>, options: Options) -> storage::Result<(State, Option<Bytes>)> {
        let (store, raft_meta) = Store::open(engine, options)?;
        Ok((State::from_store(store)?, raft_meta))
    }

    /// Rebuilds the state in an empty engine from the records of a [`SnapshotSource`]. Also returns Raft's
    /// metadata.
    pub fn restore(
        engine: Arc<dyn Engine>,
        options: Options,
        records: impl Iterator<Item = std::io::Result<Bytes>>,
    ) -> storage::Result<(State, Bytes)> {
        let (store, raft_meta) = Store::restore(engine, options, records)?;
        Ok((State::from_store(store)?, raft_meta))
    }

    /// Like `restore`, for a snapshot on the local disk ([`Store::restore_linked`]).
    pub fn restore_linked(
        engine: Arc<dyn Engine>,
        options: Options,
        files: &BTreeMap<u32, PathBuf>,
        records: impl Iterator<Item = std::io::Result<(Bytes, Option<ValuePointer>)>>,
    ) -> storage::Result<(State, Bytes)> {
        let (store, raft_meta) = Store::restore_linked(engine, options, files, records)?;
        Ok((State::from_store(store)?, raft_meta))
    }

    fn from_store(store: Arc<Store>) -> storage::Result<State> {
        cluster::check_records(&store)?;
        let auth = Arc::new(Auth::load(&store)?);
        let newest_time_ms = match store.view().time_of(store.published_revision()) {
            Err(storage::Error::DamagedVersion(_)) => None,
            time => time?,
        };
        Ok(State {
            newest_time_ms,
            current: Arc::new(ArcSwap::new(store.clone())),
            current_auth: Arc::new(ArcSwap::new(auth.clone())),
            stamper: history::Stamper::default(),
            refuses_clients: Arc::default(),
            feature_level: feature_level::current(&store),
            store,
            auth,
        })
    }

    /// Applies one committed command. Its effects are invisible to readers until [`State::publish`].
    ///
    /// After an error, the command has changed nothing and must not be skipped.
    pub fn apply(&mut self, position: EntryPosition, command: &Command) -> storage::Result<ApplyOutcome> {
        let outcome = self.try_apply(position, command, true, WriteBudget::unlimited())?;
        Ok(outcome.expect("an unlimited budget is never exhausted"))
    }

    /// Like `apply`, but returns `None` and changes nothing if the command exhausts `budget`.
    ///
    /// If `has_waiter` is false, no client is waiting for the response on this member, so the key-value
    /// pairs that the response would contain are not read.
    pub fn try_apply(
        &mut self,
        position: EntryPosition,
        command: &Command,
        has_waiter: bool,
        budget: WriteBudget,
    ) -> storage::Result<Option<ApplyOutcome>> {
        let mut write = self.store.write_within(budget);
        if self.feature_level >= HISTORY_LEVEL {
            write.set_stamp(self.stamper.stamp(command, self.feature_level));
        }
        let max_effect = self.max_effect(command);
        write.limit_effect(max_effect);
        let mut leases = LeaseChanges::new();
        let mut counts = OpCounts::default();
        let outputs = (&mut leases, &mut counts);
        let result = apply_op(&mut write, &mut self.auth, position, command, has_waiter, outputs);
        if let Some(keys) = write.exceeded_effect() {
            let revision = write.roll_back();
            return Ok(Some(ApplyOutcome {
                // The limit follows the free memory, so a batch that barely fits now may not fit next time.
                response: Err(Error::EffectTooLarge(EffectLimit::new(
                    max_effect,
                    keys.div_ceil(2),
                ))),
                change_count: 0,
                revision,
                tokens: None,
                leases: LeaseChanges::new(),
                counts: OpCounts::default(),
            }));
        }
        let header = command.header.as_ref();
        let time_ms = header
            .filter(|_| self.feature_level >= HISTORY_LEVEL)
            .map(|header| header.time_ms);
        if write.has_changes()
            && self.feature_level >= feature_level::RECOVERY_LEVEL
            && let Some((now, before)) = time_ms.zip(self.newest_time_ms)
            && now < before
        {
            clock::record_set_back(&mut write, before.saturating_sub(now));
        }
        if write.budget().is_exhausted() {
            write.roll_back();
            return Ok(None);
        }
        let response = match result {
            Ok(response) => Ok(response),
            Err(ApplyError::Refused(error)) => {
                // Commands are validated before they change anything, because a partial change must not
                // become a revision.
                assert!(
                    write.is_untouched(),
                    "command {position:?} was rejected after it changed something: {error}"
                );
                Err(error)
            }
            Err(ApplyError::Local(error)) => {
                write.roll_back();
                return Err(error);
            }
        };
        if write.has_changes() {
            self.newest_time_ms = time_ms;
        }
        let change_count = write.change_count();
        let revision = write.finish();
        if let Some(Op::SetFeatureLevel(_) | Op::RequireFeatureLevel(_)) = command.op {
            self.feature_level = feature_level::current(&self.store);
        }
        counts.end_pass();
        Ok(Some(ApplyOutcome {
            tokens: token_change(command.op.as_ref(), &response),
            response,
            change_count,
            revision,
            leases,
            counts,
        }))
    }

    /// The limit in a command's header, if it applies. An expiry has no client that could retry in batches.
    fn max_effect(&self, command: &Command) -> u64 {
        let applies = self.feature_level >= EFFECT_LEVEL && !matches!(command.op, Some(Op::LeaseExpire(_)));
        match &command.header {
            Some(header) if applies && header.max_effect > 0 => header.max_effect,
            _ => u64::MAX,
        }
    }

    /// The feature level after the last applied command.
    pub fn feature_level(&self) -> u32 {
        self.feature_level
    }

    /// The digest of the state after the last applied command.
    pub fn digest(&self) -> u64 {
        self.store.digest()
    }

    /// Updates the member records to match a new Raft membership.
    pub fn set_membership(&mut self, members: &[MemberSpec]) {
        let mut write = self.store.write();
        cluster::set_membership(&mut write, members);
        write.finish();
    }

    /// Publishes everything applied so far to readers, as one consistent state with Raft's metadata.
    pub fn publish(&mut self, raft_meta: Bytes) {
        self.store.publish(raft_meta);
        // A permission change always ends an apply batch. So the data published here was written before the
        // change, and data written after it is published later. Neither is read with the permissions from the
        // other side of the change.
        if !Arc::ptr_eq(&self.auth, &self.current_auth.load()) {
            self.current_auth.store(self.auth.clone());
        }
    }

    /// Returns a reader of the published state. It remains valid when a snapshot replaces the state.
    pub fn reader(&self) -> Reader {
        Reader {
            current: self.current.clone(),
            auth: self.current_auth.clone(),
            refuses_clients: self.refuses_clients.clone(),
            budget: ReadBudget::default(),
        }
    }

    /// Creates the persister. Only one thread may persist the state.
    pub fn persister(&self) -> Persister {
        self.store.persister()
    }

    /// Makes all persisted state durable.
    pub fn flush(&self) -> storage::Result<()> {
        self.store.flush()
    }

    /// Captures the published state for a snapshot. Writes continue while the snapshot is read.
    pub fn snapshot(&self) -> SnapshotSource {
        self.store.snapshot()
    }

    /// Replaces the state with `other` after a snapshot was installed. Reads in progress finish on the old
    /// state. The old state is returned because dropping it takes time proportional to its size.
    pub fn replace(&mut self, other: State) -> State {
        let old = std::mem::replace(
            self,
            State {
                current: self.current.clone(),
                current_auth: self.current_auth.clone(),
                refuses_clients: self.refuses_clients.clone(),
                ..other
            },
        );
        old.discard();
        // Publish the permissions first, because the new data may have been written after a permission was
        // revoked.
        self.current_auth.store(self.auth.clone());
        self.current.store(self.store.clone());
        old
    }

    /// Removes the engine's files when the last reader finishes.
    pub fn discard(&self) {
        self.store.discard();
    }
}
