//! A selection: the changes that one author made to a range of keys, in an interval of revisions.
//!
//! Undoing a selection never discards another author's write. It restores a key only if the key's latest
//! change is selected, and goes back only as far as the last change that is not. With `a` selected:
//!
//! | changes to a key | the undo restores |
//! |---|---|
//! | `a1 a2` | the state before the interval |
//! | `a1 b2 a3` | `b2` |
//! | `a1 b2` | nothing, and lists the key as skipped |
//! | `b1` | nothing |
//! | `a1 b2`, and the caller's undo of `b2` | the state before the interval |
//! | `a1`, and the expiry of its lease | the state before the interval |
//!
//! The history does not mark undos. If another author returns a key to an earlier state, that may be a write
//! which must be kept, such as the delete of a finished job. So only the caller's own undos stack, and a
//! write counts as an undo only if it changed the key, and there was another author's write to undo. If the
//! caller is `a`, an undo looks like a repetition of `a1`, so the key is skipped.
//!
//! The keys come from the history. A comparison of two states would miss a key that `b` created and `a`
//! deleted. The web page follows the same rule, in `selection.js`.

use std::collections::BTreeMap;

use bytes::Bytes;
use pontoon_client::Client;
use pontoon_proto::pb::pontoon::client::stamp::Cause;
use pontoon_proto::pb::pontoon::client::{Change, ListHistoryRequest, Stamp};

use super::changes;
use super::plan::Revisions;
use crate::commands::KeyRange;
use crate::commands::history::{compacted_error, key_span, service_error};
use crate::terminal::error::CommandError;

/// The cause of a change, from the caller's point of view.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    Caller,
    Expiry,
    Other,
}

impl Origin {
    fn of(change: &Change, caller: Option<&Stamp>) -> Origin {
        match (&change.stamp, caller) {
            (Some(stamp), _) if stamp.cause() == Cause::LeaseExpired => Origin::Expiry,
            (Some(stamp), Some(caller)) if stamp.user == caller.user && stamp.client == caller.client => {
                Origin::Caller
            }
            _ => Origin::Other,
        }
    }
}

/// The changes of one key after the target.
#[derive(Default)]
pub struct Trace {
    last_selected: Option<i64>,
    /// The revision and origin of the latest change, unless that is selected.
    later: Option<(i64, Origin)>,
    /// The revision to restore, unless that is the target.
    pub base_revision: Option<i64>,
    is_base_final: bool,
}

impl Trace {
    fn add_older(&mut self, revision: i64, origin: Origin, is_by_author: bool, keep_after: i64) {
        if self.is_base_final {
            return;
        }
        if is_by_author && revision <= keep_after {
            self.last_selected.get_or_insert(revision);
            // An expiry belongs to the put before it.
            self.base_revision = None;
        } else if self.last_selected.is_some() {
            self.base_revision.get_or_insert(revision);
            self.is_base_final = origin != Origin::Expiry;
        } else if self.later.is_none() {
            let is_repetition = is_by_author && origin == Origin::Caller;
            self.later = Some((revision, if is_repetition { Origin::Other } else { origin }));
        }
    }

    /// Returns the revision of the key's latest change, if restoring the key would discard another author's
    /// write.
    pub async fn overwritten_at(&self, client: &Client, key: &Bytes) -> Result<Option<i64>, CommandError> {
        let Some((selected, (latest, origin))) = self.last_selected.zip(self.later) else {
            return Ok(None);
        };
        if origin == Origin::Other {
            return Ok(Some(latest));
        }
        let request = ListHistoryRequest {
            keys_only: false,
            ..changes::list_request(&key_span(key, key), selected..latest + 1)
        };
        let mut current = None;
        let mut depth = 0;
        // An expiry has left no write that could be lost.
        let mut has_write_to_undo = origin == Origin::Expiry;
        let mut has_only_expired = true;
        let mut has_returned = false;
        let mut has_write_to_keep = false;
        let compare = |change: Change, caller: Option<&Stamp>| {
            let origin = Origin::of(&change, caller);
            let pair = change.kv.unwrap_or_default();
            let state = (change.deleted, pair.lease, pair.value);
            let is_current = *current.get_or_insert_with(|| state.clone()) == state;
            if pair.mod_revision == selected {
                has_returned |= is_current;
            } else {
                has_only_expired &= origin == Origin::Expiry;
                has_write_to_undo |= origin == Origin::Other;
                has_write_to_keep |= is_current && (origin == Origin::Other || depth == 1);
            }
            depth += 1;
        };
        if changes::for_each(client, request, compare).await? >= selected {
            return Err(compacted_error(selected - 1));
        }
        let is_undone = has_only_expired || (has_returned && has_write_to_undo && !has_write_to_keep);
        Ok((!is_undone).then_some(latest))
    }
}

/// Returns the keys that `author` changed after the target, up to `--keep-after`.
pub async fn selected_keys(
    client: &Client,
    range: &KeyRange,
    author: &str,
    revisions: Revisions,
) -> Result<BTreeMap<Bytes, Trace>, CommandError> {
    let mut traces = BTreeMap::<Bytes, Trace>::new();
    let add = |change: Change, caller: Option<&Stamp>| {
        let origin = Origin::of(&change, caller);
        let pair = change.kv.unwrap_or_default();
        let is_by_author = change.stamp.is_some_and(|stamp| stamp.is_by(author));
        // Copies, because a slice would keep its whole page in memory.
        let trace = traces.entry(Bytes::copy_from_slice(&pair.key)).or_default();
        trace.add_older(pair.mod_revision, origin, is_by_author, revisions.keep_after);
    };
    let request = changes::list_request(range, revisions.target + 1..revisions.now + 1);
    let compacted = changes::for_each(client, request, add).await;
    if compacted.map_err(service_error)? > revisions.target {
        return Err(compacted_error(revisions.target));
    }
    traces.retain(|_, trace| trace.last_selected.is_some());
    Ok(traces)
}
