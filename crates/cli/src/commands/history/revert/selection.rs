//! A selection: the changes that some authors, labels or revisions made to a range of keys, in an interval.
//!
//! An author does not select an undo. The operator may share an address with that author, and undoing the operator's
//! earlier undo would bring another mistake back.

use std::collections::BTreeSet;
use std::net::IpAddr;

use pontoon_client::Client;
use pontoon_proto::pb::etcdserverpb::AuthUserGetRequest;
use pontoon_proto::pb::pontoon::client::stamp::Cause;
use pontoon_proto::pb::pontoon::client::{Change, Stamp};

use super::bounds::Revisions;
use super::history::revision_of;
use super::revision_list::RevisionList;
use super::rule::Role;
use super::undo_id::UndoId;
use crate::commands::history::writers::Writers;
use crate::terminal::error::CommandError;
use crate::terminal::shown::shown;

// A doc comment would replace the help of the command.
#[derive(clap::Args, Clone, Default)]
pub struct Selection {
    #[command(flatten)]
    pub writers: Writers,
    /// Only the changes of these revisions, such as 5,7-9
    #[arg(long, value_name = "LIST")]
    pub revisions: Option<RevisionList>,
}

impl Selection {
    pub fn is_everything(&self) -> bool {
        self.writers.is_everyone() && self.revisions.is_none()
    }

    fn has_only_authors(&self) -> bool {
        let Writers { authors, labels } = &self.writers;
        !authors.is_empty() && labels.is_empty() && self.revisions.is_none()
    }

    /// Whether a change matches every option. It may still be an undo that only an author matches.
    fn matches(&self, change: &Change, interval: Revisions) -> bool {
        let revision = revision_of(change);
        (interval.target + 1..=interval.keep_after).contains(&revision)
            && self.writers.include(change.stamp.as_ref())
            && self.revisions.as_ref().is_none_or(|list| list.contains(revision))
    }

    pub fn role_of(&self, change: &Change, interval: Revisions) -> Role {
        let stamp = change.stamp.as_ref();
        let undo = stamp.and_then(|stamp| UndoId::parse(&stamp.label));
        match undo {
            _ if self.matches(change, interval) && !(undo.is_some() && self.has_only_authors()) => {
                Role::Selected
            }
            _ if stamp.is_some_and(|stamp| stamp.cause() == Cause::LeaseExpired) => Role::Expiry,
            Some(UndoId { after, .. }) => Role::Undo { after },
            None => Role::Other,
        }
    }

    /// Such as "by ann or bob with the label v2".
    pub fn describe(&self) -> String {
        fn any_of(words: &str, names: &[impl ToString]) -> Option<String> {
            let names = Vec::from_iter(names.iter().map(|name| shown(&name.to_string())));
            (!names.is_empty()).then(|| format!("{words} {}", names.join(" or ")))
        }
        let parts = [
            any_of("by", &self.writers.authors),
            any_of("with the label", &self.writers.labels),
            self.revisions
                .as_ref()
                .map(|_| "of the listed revisions".to_string()),
        ];
        Vec::from_iter(parts.into_iter().flatten()).join(" ")
    }
}

/// What the names of a selection have matched.
#[derive(Default)]
pub struct Matches {
    /// The user, the client and the label of the selected changes.
    writers: BTreeSet<[String; 3]>,
    /// The labels of the undos that an author matched, but did not select.
    pub undos: BTreeSet<String>,
    pub has_hidden_authors: bool,
    /// The earliest time of a selected change.
    pub first_time_ms: i64,
}

impl Matches {
    pub fn add(&mut self, selection: &Selection, change: &Change, interval: Revisions, role: Role) {
        let unknown = Default::default();
        let stamp = change.stamp.as_ref().unwrap_or(&unknown);
        self.has_hidden_authors |= change.author_hidden;
        if role == Role::Selected {
            if self.writers.is_empty() || stamp.time_ms < self.first_time_ms {
                self.first_time_ms = stamp.time_ms;
            }
            // Any number of labels can occur, unless the selection names them.
            let label = if selection.writers.labels.is_empty() {
                ""
            } else {
                &stamp.label
            };
            self.writers
                .insert([&stamp.user, &stamp.client, label].map(str::to_string));
        } else if selection.matches(change, interval) {
            self.undos.insert(stamp.label.clone());
        }
    }

    /// Describes the first name that selects nothing, which is probably misspelled.
    pub fn unmatched(&self, selection: &Selection) -> Option<String> {
        if self.writers.is_empty() {
            return Some(selection.describe());
        }
        let Writers { authors, labels } = &selection.writers;
        let author = authors.iter().find(|name| self.authors_of(name).next().is_none());
        let label = labels
            .iter()
            .find(|label| self.writers.iter().all(|writer| writer[2] != label.as_str()));
        let author = author.map(|name| format!("by {}", shown(name)));
        author.or(label.map(|label| format!("with the label {label}")))
    }

    /// Fails if a name is that of a user, and has also selected changes that the user did not make.
    pub async fn reject_ambiguous(&self, client: &Client, name: &str) -> Result<(), CommandError> {
        let others = Vec::from_iter(self.authors_of(name).filter(|stamp| stamp.user != name));
        let Some(other) = others.first() else {
            return Ok(());
        };
        let request = AuthUserGetRequest { name: name.into() };
        let is_user = self.authors_of(name).any(|stamp| stamp.user == name)
            || (others.iter().any(|stamp| !stamp.user.is_empty())
                && name.parse::<IpAddr>().is_err()
                && client.user_get(request).await.is_ok());
        if !is_user {
            return Ok(());
        }
        let [name, user, client] = [name, &other.user, &other.client].map(shown);
        Err(CommandError::other(format!(
            "--author {name} is ambiguous: it is a user, and also matches the changes by {user}@{client}; write \
             {name}@ to select the user, or @{client} to select the client"
        )))
    }

    fn authors_of(&self, name: &str) -> impl Iterator<Item = Stamp> {
        let stamps = self.writers.iter().map(|[user, client, _]| Stamp {
            user: user.clone(),
            client: client.clone(),
            ..Stamp::default()
        });
        stamps.filter(move |stamp| stamp.is_by(name))
    }
}
