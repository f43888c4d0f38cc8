//! The position of a watch, which makes it return each event exactly once. This module has no I/O.
//!
//! `next` is the first revision that has not been delivered. Events below it are dropped, and every stream
//! starts at it:
//!
//! ```text
//! created at 7          next = 8      (start revision 0 means "after the current one", which is fixed here)
//! events 8, 9           next = 10
//! progress 20           next = 21     (so a compaction up to 20 does no harm)
//! stream lost           a watch from revision 21 is created at the next endpoint
//! ```
//!
//! Fragmented responses are joined, as a watch can't be resumed in the middle of a revision.

use super::WatchError;
use crate::pb::etcdserverpb::WatchResponse;
use crate::pb::mvccpb::Event;

/// The watch ID in the response to a progress request.
pub(super) const REQUESTED_PROGRESS: i64 = -1;

pub(super) struct Cursor {
    /// 0 before the watch is created.
    pub next: i64,
    /// The fragments of an incomplete response.
    fragments: Option<WatchResponse>,
}

impl Cursor {
    pub fn at(next: i64) -> Cursor {
        Cursor {
            next,
            fragments: None,
        }
    }

    /// Processes the first response of a stream.
    pub fn start(&mut self, confirmation: &WatchResponse) -> Result<(), WatchError> {
        check_canceled(confirmation)?;
        self.fragments = None;
        if self.next == 0 {
            self.advance_past(confirmation);
        }
        Ok(())
    }

    /// Processes a later response, and returns the part that has not been delivered yet. See
    /// [`progress`](super::progress) for `has_ordered_progress`.
    pub fn accept(
        &mut self,
        mut response: WatchResponse,
        has_ordered_progress: bool,
    ) -> Result<Option<WatchResponse>, WatchError> {
        check_canceled(&response)?;
        if response.watch_id == REQUESTED_PROGRESS {
            if has_ordered_progress && self.fragments.is_none() {
                self.advance_past(&response);
            }
            return Ok(Some(response));
        }
        if let Some(mut earlier) = self.fragments.take() {
            earlier.events.append(&mut response.events);
            response.events = earlier.events;
        }
        if response.fragment {
            self.fragments = Some(response);
            return Ok(None);
        }
        if response.created {
            return Ok(None);
        }
        if response.events.is_empty() {
            self.advance_past(&response);
            return Ok(Some(response));
        }
        let revision = |event: &Event| event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
        response.events.retain(|event| revision(event) >= self.next);
        let Some(last) = response.events.last() else {
            return Ok(None);
        };
        self.next = revision(last) + 1;
        Ok(Some(response))
    }

    pub fn has_fragments(&self) -> bool {
        self.fragments.is_some()
    }

    fn advance_past(&mut self, response: &WatchResponse) {
        self.next = self.next.max(response.header.unwrap_or_default().revision + 1);
    }
}

/// Returns an error if the response ends the watch.
fn check_canceled(response: &WatchResponse) -> Result<(), WatchError> {
    if response.compact_revision > 0 {
        Err(WatchError::Compacted(Box::new(response.clone())))
    } else if response.canceled {
        Err(WatchError::Canceled(Box::new(response.clone())))
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::KeyValue;
    use crate::pb::etcdserverpb::ResponseHeader;

    /// A response with events at these revisions.
    fn response(revision: i64, events: &[i64]) -> WatchResponse {
        let event = |revision: &i64| Event {
            kv: Some(KeyValue {
                mod_revision: *revision,
                ..KeyValue::default()
            }),
            ..Event::default()
        };
        WatchResponse {
            header: Some(ResponseHeader {
                revision,
                ..ResponseHeader::default()
            }),
            events: events.iter().map(event).collect(),
            ..WatchResponse::default()
        }
    }

    /// The revisions of the events that the cursor delivers.
    fn deliver(cursor: &mut Cursor, response: WatchResponse) -> Option<Vec<i64>> {
        let events = cursor.accept(response, true).unwrap()?.events.into_iter();
        Some(events.map(|event| event.kv.unwrap().mod_revision).collect())
    }

    #[test]
    fn no_event_is_returned_twice() {
        let cursor = &mut Cursor::at(8);
        assert_eq!(deliver(cursor, response(9, &[8, 9, 9])), Some(vec![8, 9, 9]));
        // The next endpoint replays events that were already returned.
        assert_eq!(deliver(cursor, response(11, &[9, 9, 10, 11])), Some(vec![10, 11]));
        assert_eq!(deliver(cursor, response(11, &[10, 11])), None);
        assert_eq!(cursor.next, 12);
    }

    #[test]
    fn fragments_are_joined_and_incomplete_ones_dropped() {
        let cursor = &mut Cursor::at(5);
        let part = |events: &[i64]| WatchResponse {
            fragment: true,
            ..response(6, events)
        };
        assert_eq!(deliver(cursor, part(&[5, 6])), None);
        // The stream breaks, and another endpoint resends both fragments.
        cursor.start(&response(6, &[])).unwrap();
        assert_eq!(cursor.next, 5);
        assert_eq!(deliver(cursor, part(&[5])), None);
        assert_eq!(deliver(cursor, part(&[6])), None);
        assert_eq!(deliver(cursor, response(6, &[6])), Some(vec![5, 6, 6]));
    }

    #[test]
    fn only_ordered_progress_advances_the_resume_revision() {
        for (watch_id, is_ordered, next) in [(-1, false, 5), (-1, true, 21), (0, false, 21)] {
            let mut cursor = Cursor::at(5);
            let progress = WatchResponse {
                watch_id,
                ..response(20, &[])
            };
            assert!(cursor.accept(progress, is_ordered).unwrap().is_some());
            assert_eq!(cursor.next, next);
        }
    }

    #[test]
    fn compaction_and_cancellation_end_the_watch() {
        let cancel = |compact_revision| {
            let response = WatchResponse {
                canceled: true,
                compact_revision,
                ..WatchResponse::default()
            };
            Cursor::at(5).accept(response, true)
        };
        assert_matches!(cancel(7), Err(WatchError::Compacted(_)));
        assert_matches!(cancel(0), Err(WatchError::Canceled(_)));
    }
}
