//! A selection: the changes that one author made to a range of keys, in an interval of revisions.
//!
//! Undoing a selection never discards another author's write. It restores a key only if the key's latest
//! change is selected, and goes back only as far as the last change that is not. With `a` selected:
//!
//! | changes in the interval | the undo restores |
//! |---|---|
//! | `a1 a2` | the state before the interval |
//! | `a1 b2 a3` | `b2` |
//! | `a1 b2` | nothing, and lists the key as skipped |
//! | `b1` | nothing |
//!
//! The keys come from the history. A comparison of two states would miss a key that `b` created and `a`
//! deleted. The web page follows the same rule, in `selection.js`.

use std::collections::BTreeMap;

use bytes::Bytes;
use pontoon_client::Client;
use pontoon_proto::pb::mvccpb::KeyValue;
use pontoon_proto::pb::pontoon::client::Stamp;

use super::changes;
use crate::commands::KeyRange;
use crate::commands::history::{compacted_error, service_error};
use crate::terminal::error::CommandError;

/// The changes of one key within the interval.
#[derive(Default)]
pub struct Trace {
    is_selected: bool,
    /// Whether another author's change follows the last selected one.
    pub is_overwritten: bool,
    /// The revision of the last change by another author before the last selected one.
    pub base_revision: Option<i64>,
}

impl Trace {
    fn add_older(&mut self, revision: i64, is_selected: bool) {
        if is_selected {
            self.is_selected = true;
        } else if self.is_selected {
            self.base_revision.get_or_insert(revision);
        } else {
            self.is_overwritten = true;
        }
    }
}

/// Returns the keys that `author` changed after the revision `after`, up to `last`.
pub async fn selected_keys(
    client: &Client,
    range: &KeyRange,
    author: &str,
    after: i64,
    last: i64,
) -> Result<BTreeMap<Bytes, Trace>, CommandError> {
    let mut traces = BTreeMap::<Bytes, Trace>::new();
    let add = |pair: KeyValue, stamp: Stamp| {
        // Copies, because a slice would keep its whole page in memory.
        let trace = traces.entry(Bytes::copy_from_slice(&pair.key)).or_default();
        trace.add_older(pair.mod_revision, stamp.is_by(author));
    };
    let compacted = changes::for_each(client, range, after + 1..last + 1, add).await;
    if compacted.map_err(service_error)? > after {
        return Err(compacted_error(after));
    }
    traces.retain(|_, trace| trace.is_selected);
    Ok(traces)
}
