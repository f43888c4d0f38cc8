//! History and undo: `history`, `diff`, `revert`, `restore-namespace`, and the `--at` option of `get`.
//!
//! Pontoon's History service lists versions ([`list`]), selects them by author or label, and finds the revision at a
//! time ([`resolve`]). `diff` and `revert` otherwise use ordinary reads and transactions, so with `--rev`
//! they also work against etcd.
//!
//! [`export`], [`apply`] and `diff --file` compare and write states in the same way, with a [`key_file`] in place
//! of an earlier revision.

pub mod apply;
mod by_label;
mod canary;
pub mod diff;
mod differences;
pub mod export;
mod filter;
mod key_file;
pub mod list;
mod namespace_deletions;
mod pairs;
pub mod resolve;
pub mod revert;
mod search;
mod writers;

use bytes::Bytes;
use pontoon_client::{ApiError, ClientError};
use pontoon_proto::message;
use serde_json::Value;
use tonic::Code;

use super::KeyRange;
use crate::terminal::args::bytes_parser;
use crate::terminal::error::CommandError;
use crate::terminal::format::Printable;
use crate::terminal::output;

/// The fix for every error about compacted history.
const USE_THE_ARCHIVE: &str = "if the cluster has an archive, add --archive to `pontoon revert` or `pontoon \
                               history`, or write a backup of that point with `pontoon archive extract`";

const ADD_PREFIX: &str = "KEY selects a single key; add --prefix to select the keys under it";
const HIDDEN_AUTHORS: &str = "with authentication, only root can search for other users' changes";

// The keys that a command applies to.
#[derive(clap::Args)]
struct Keys {
    /// The key
    #[arg(value_parser = bytes_parser())]
    key: Option<Bytes>,
    /// Select all keys with the prefix KEY
    #[arg(long)]
    prefix: bool,
}

impl Keys {
    fn key(&self) -> Bytes {
        self.key.clone().unwrap_or_default()
    }

    /// Without a key, all keys are selected.
    fn is_prefix(&self) -> bool {
        self.prefix || self.key.is_none()
    }

    fn range(&self) -> KeyRange {
        if self.is_prefix() {
            KeyRange::of_prefix(self.key())
        } else {
            key_span(&self.key(), &self.key())
        }
    }

    /// Call this when nothing was found: a forgotten `--prefix` would look like there was no change.
    fn suggest_prefix(&self) {
        if !self.is_prefix() && self.key().ends_with(b"/") {
            output::error_line(ADD_PREFIX);
        }
    }
}

/// One item of output that can be too long to collect. With `-w json`, each item is a line.
struct Record(Value);

impl Printable for Record {
    fn json(&self) -> Value {
        self.0.clone()
    }
}

fn is_unimplemented(error: &ClientError) -> bool {
    error.code() == Some(Code::Unimplemented)
}

/// Converts an error from the History service.
fn service_error(error: ClientError) -> CommandError {
    if is_unimplemented(&error) {
        CommandError::other(message::no_history())
    } else {
        error.into()
    }
}

fn compacted_error(revision: i64) -> CommandError {
    CommandError {
        api_error: Some(ApiError::Compacted),
        ..CommandError::other(message::revision_compacted(revision, USE_THE_ARCHIVE))
    }
}

/// Formats a count such as `1 key` or `2 keys`.
fn count_keys(count: usize) -> String {
    format!("{count} {}", if count == 1 { "key" } else { "keys" })
}

/// The range from `first` up to and including `last`.
fn key_span(first: &Bytes, last: &Bytes) -> KeyRange {
    let range_end = if first == last {
        Bytes::new()
    } else {
        [&last[..], b"\0"].concat().into()
    };
    KeyRange {
        key: first.clone(),
        range_end,
    }
}
