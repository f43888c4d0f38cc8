//! Resolves a time to a revision, and reports that revision on stderr.
//!
//! Times come from the leaders' clocks, which may have been wrong. So the user always sees the revision and
//! its recorded time, and a result that a clock in the future has distorted is rejected.

use std::time::Duration;

use bytes::Bytes;
use pontoon_proto::message;
use pontoon_proto::pb::pontoon::client::revision_at_response::Outcome;
use pontoon_proto::pb::pontoon::client::{RevisionAtRequest, RevisionAtResponse};

use super::revert::history::keys_request;
use super::{USE_THE_ARCHIVE, key_span, service_error};
use crate::commands::KeyRange;
use crate::terminal::context::Context;
use crate::terminal::error::CommandError;
use crate::terminal::output;
use crate::terminal::time::{Time, format_time};

/// How far the leader's clock may be ahead of this machine's before a stamp counts as being in the future.
const CLOCK_SKEW_MS: i64 = 5_000;

/// Returns the revision that was current at `time`.
pub async fn revision_at(context: &Context, time: Time) -> Result<i64, CommandError> {
    report(time, &look_up(context, time).await?)
}

/// Like [`revision_at`], but rejects a time that is probably a mistake or that has two meanings. With a
/// selection, a time before the first write is no mistake, as only the selected changes are undone.
pub(super) async fn revision_to_restore(
    context: &Context,
    time: Time,
    is_selective: bool,
) -> Result<i64, CommandError> {
    let found = look_up(context, time).await?;
    match report(time, &found)? {
        1 if !is_selective => Err(before_first_write(time)),
        _ if found.clock_set_back_revision != 0 => Err(CommandError::other(format!(
            "{time} is ambiguous; find the revision with `pontoon history KEY`, and use --rev"
        ))),
        revision => Ok(revision),
    }
}

/// Like [`revision_to_restore`], for a time that an archive has resolved.
pub(super) fn report_archived(time: Time, revision: i64, is_selective: bool) -> Result<(), CommandError> {
    output::error_line(format!("{time} is revision {revision}"));
    if revision == 1 && !is_selective {
        Err(before_first_write(time))
    } else {
        Ok(())
    }
}

/// Returns the oldest revision that the last `period` of history needs, or `None` if nothing precedes it.
pub async fn start_of_period(context: &Context, period: Duration) -> Result<Option<i64>, CommandError> {
    let min_age_ms = i64::try_from(period.as_millis()).unwrap_or(i64::MAX);
    let time = Time {
        millis: Time::now().millis - min_age_ms,
    };
    // The earlier of the two clocks counts, so that one clock that is ahead cannot shorten the period.
    let request = RevisionAtRequest {
        time_ms: time.millis,
        min_age_ms,
    };
    let found = context.client.revision_at(request).await.map_err(service_error)?;
    if period.is_zero() {
        return Ok(found.header.map(|header| header.revision));
    }
    match found.outcome() {
        Outcome::Found if found.revision > 1 => {
            output::error_line(format!("keeping the history from {}", describe(&found)));
            Ok(Some(found.revision))
        }
        Outcome::Found | Outcome::Compacted => Ok(None),
        // A restored cluster starts at a revision without a time, and is compacted there.
        Outcome::NotRecorded if found.revision <= compacted_revision(context).await? => Ok(None),
        Outcome::NotRecorded => Err(CommandError::other(format!(
            "the revisions up to {0} have no recorded time, so their age is unknown; to discard them, run pontoon \
             compaction {0}",
            found.revision
        ))),
    }
}

async fn compacted_revision(context: &Context) -> Result<i64, CommandError> {
    let first = KeyRange::of_prefix(Bytes::new()).key;
    let request = keys_request(&key_span(&first, &first), 1..1);
    Ok(context.client.history(request).await?.compact_revision)
}

fn before_first_write(time: Time) -> CommandError {
    CommandError::bad_arguments(format!(
        "{time} is before the first write, so every key would be deleted; use --rev 1 if you intend that"
    ))
}

fn report(time: Time, found: &RevisionAtResponse) -> Result<i64, CommandError> {
    let revision = found.revision;
    match found.outcome() {
        Outcome::Found => {
            output::error_line(format!("{time} is {}", describe(found)));
            Ok(revision)
        }
        Outcome::Compacted => Err(CommandError::other(message::time_compacted(
            time,
            describe(found),
            USE_THE_ARCHIVE,
        ))),
        Outcome::NotRecorded => Err(CommandError::other(message::time_not_recorded(revision, time))),
    }
}

/// Returns the first revision that was written at or after `time`, or `None` if that revision is compacted.
pub(super) async fn first_revision_since(context: &Context, time: Time) -> Result<Option<i64>, CommandError> {
    let just_before = Time {
        millis: time.millis - 1,
    };
    let found = look_up(context, just_before).await?;
    let (note, first) = match found.outcome() {
        Outcome::Found => ("after", Some(found.revision + 1)),
        Outcome::Compacted => ("before the compacted", None),
        Outcome::NotRecorded => (
            "before the recorded times, which begin after",
            Some(found.revision + 1),
        ),
    };
    output::error_line(format!("{time} is {note} {}", describe(&found)));
    Ok(first)
}

pub(super) async fn is_compacted(context: &Context, time: Time) -> Result<bool, CommandError> {
    Ok(look_up(context, time).await?.outcome() == Outcome::Compacted)
}

pub(super) fn reject_future(time: Time) -> Result<(), CommandError> {
    let now = Time::now();
    if time > now {
        return Err(CommandError::bad_arguments(format!(
            "{time} is in the future: it is now {now}; check the date and the time zone"
        )));
    }
    Ok(())
}

async fn look_up(context: &Context, time: Time) -> Result<RevisionAtResponse, CommandError> {
    reject_future(time)?;
    let request = RevisionAtRequest {
        time_ms: time.millis,
        min_age_ms: 0,
    };
    let found = context.client.revision_at(request).await.map_err(service_error)?;
    check_successor(&found, Time::now())?;
    if let revision @ 1.. = found.clock_set_back_revision {
        output::error_line(format!(
            "warning: the leader's clock went backwards at revision {revision}, so that time occurred more \
             than once; this is its first occurrence"
        ));
    }
    Ok(found)
}

/// A revision with a time in the future may really have been written before the requested time.
fn check_successor(found: &RevisionAtResponse, now: Time) -> Result<(), CommandError> {
    if found.next_time_ms > now.millis + CLOCK_SKEW_MS {
        return Err(CommandError::other(message::future_stamp(
            found.revision + 1,
            format_time(found.next_time_ms),
        )));
    }
    Ok(())
}

fn describe(found: &RevisionAtResponse) -> String {
    match (found.revision, found.time_ms) {
        (1, _) => "revision 1, the empty store".to_string(),
        (revision, 0) => format!("revision {revision}"),
        (revision, time_ms) => format!("revision {revision}, written at {}", format_time(time_ms)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn successor_in_the_future_is_rejected() {
        let check = |next_time_ms| {
            let found = RevisionAtResponse {
                revision: 7,
                next_time_ms,
                ..RevisionAtResponse::default()
            };
            check_successor(&found, Time { millis: 1_000_000 })
        };
        assert!(check(0).is_ok());
        assert!(check(1_001_000).is_ok());
        let message = check(2_000_000).unwrap_err().message;
        assert!(message.starts_with("revision 8 has a recorded time in the future"));
    }
}
