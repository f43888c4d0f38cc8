//! A cursor over all changes in revision order, for `History.Follow`.
//!
//! The cursor pins a view, so a compaction does not take away revisions that it is about to read. It moves
//! the pin forward whenever the compacted revision is not ahead of it. A pin delays only garbage collection,
//! and the caller limits for how long ([`ChangeCursor::is_behind_compaction`]).

use std::collections::hash_map::Entry;
use std::ops::ControlFlow;
use std::sync::Arc;

use pontoon_proto::error::Error;
use pontoon_proto::pb::pontoon::client::{FollowResponse, StreamStart};

use super::auth::Auth;
use super::{ReadError, Reader, lease};
use crate::mvcc::{Revision, Versions, View};

/// A response ends after the revision that makes it this large, or within a revision at twice this size.
const RESPONSE_BYTES: usize = 256 << 10;

pub struct ChangeCursor {
    reader: Reader,
    pin: View,
    /// The last change that has been returned, which is the end of its revision if that is complete.
    sent: Revision,
    /// The users and roles that were returned last.
    sent_auth: Option<Arc<Auth>>,
    /// Newer users and roles, and the revision at which they changed or else were observed. They are held
    /// back until the cursor reaches that revision.
    unsent_auth: Option<(i64, Arc<Auth>)>,
    /// A time, and a revision that includes every write that was acknowledged before it.
    unsent_mark: Option<(i64, i64)>,
}

impl ChangeCursor {
    /// Starts at revision `from`, or after the current revision if `from` is 0.
    pub fn new(reader: Reader, from: i64) -> Result<ChangeCursor, Error> {
        let pin = reader.view();
        let from = if from > 0 { from } else { pin.revision() + 1 };
        if from < pin.compacted() {
            return Err(Error::Compacted);
        }
        if from > pin.revision() + 1 {
            return Err(Error::FutureRevision);
        }
        Ok(ChangeCursor {
            reader,
            pin,
            sent: Revision::end_of(from - 1),
            sent_auth: None,
            unsent_auth: None,
            unsent_mark: None,
        })
    }

    /// Returns the first response of a stream, without a header. `member` has the fields that are not part of
    /// the state.
    pub fn first_response(&self, member: StreamStart) -> FollowResponse {
        FollowResponse {
            revision: self.position(),
            start: Some(StreamStart {
                compact_revision: self.pin.compacted().max(0),
                auth: Some(self.reader.auth().summary()),
                parent: self.reader.parent(),
                ..member
            }),
            ..FollowResponse::default()
        }
    }

    /// Sets `complete_ms` in the response that reaches the current revision. The caller must have passed the
    /// read barrier after `time_ms`.
    pub fn mark_complete(&mut self, time_ms: i64) {
        self.unsent_mark.get_or_insert((time_ms, self.reader.revision()));
    }

    /// The last revision that has been returned completely.
    pub fn position(&self) -> i64 {
        let is_partial = self.sent < Revision::end_of(self.sent.main);
        self.sent.main - i64::from(is_partial)
    }

    /// Whether the cursor depends on its pin to retain revisions that are compacted.
    pub fn is_behind_compaction(&self) -> bool {
        self.pin.compacted() < self.reader.compacted()
    }

    /// Returns the next changes, if there are any. The response has no header.
    pub fn next_response(&mut self) -> Result<FollowResponse, ReadError> {
        self.reader.check_readable()?;
        self.observe_auth();
        self.move_pin()?;
        let mut response = self.take_changes()?;
        response.revision = self.position();
        let is_due =
            |(revision, _): &mut (i64, Arc<Auth>)| *revision <= response.revision && !response.partial;
        if let Some((_, auth)) = self.unsent_auth.take_if(is_due) {
            response.auth = Some(auth.export());
            self.sent_auth = Some(auth);
        }
        let is_reached = !response.partial && self.has_sent(&self.reader.auth());
        let is_due = |(_, revision): &mut (i64, i64)| is_reached && *revision <= response.revision;
        if let Some((time_ms, _)) = self.unsent_mark.take_if(is_due) {
            response.complete_ms = time_ms;
        }
        Ok(response)
    }

    fn has_sent(&self, auth: &Arc<Auth>) -> bool {
        self.sent_auth
            .as_ref()
            .is_some_and(|sent| Arc::ptr_eq(sent, auth))
    }

    fn observe_auth(&mut self) {
        let auth = self.reader.auth();
        if !self.has_sent(&auth) && self.unsent_auth.is_none() {
            let revision = match auth.summary().changed_revision {
                0 => self.reader.revision(),
                changed => changed,
            };
            self.unsent_auth = Some((revision, auth));
        }
    }

    fn move_pin(&mut self) -> Result<(), ReadError> {
        let from = self.position() + 1;
        let current = self.reader.view();
        if current.compacted() <= from {
            self.pin = current;
        } else {
            self.pin = self.pin.extended();
            // A snapshot has replaced the pinned store, which receives no further revisions.
            if self.pin.revision() < from {
                return Err(Error::Compacted.into());
            }
        }
        Ok(())
    }

    /// Keeps no version for the next response, because one revision can be larger than a member's memory.
    fn take_changes(&mut self) -> Result<FollowResponse, ReadError> {
        let store = self.reader.current.load();
        let mut response = FollowResponse::default();
        let mut bytes = 0;
        let mut last = Revision::end_of(0);
        let mut sent = self.sent.max(Revision::end_of(self.pin.revision()));
        self.pin.scan_entries(self.sent, &mut |entry| {
            let mut version = entry.into_version()?;
            let continues = version.revision.main == last.main;
            if bytes >= RESPONSE_BYTES * (1 + usize::from(continues)) {
                response.partial = continues;
                sent = if continues {
                    last
                } else {
                    Revision::end_of(version.revision.main - 1)
                };
                return Ok(ControlFlow::Break(()));
            }
            bytes += version.size();
            last = version.revision;
            if continues {
                version.stamp = None;
            }
            if version.kv.lease != 0
                && let Entry::Vacant(entry) = response.lease_ttls.entry(version.kv.lease)
                && let Some(ttl) = lease::ttl(&store, version.kv.lease)?
            {
                entry.insert(ttl);
            }
            response.changes.push(version.into_change()?);
            Ok(ControlFlow::Continue(()))
        })?;
        self.sent = sent;
        Ok(response)
    }
}
