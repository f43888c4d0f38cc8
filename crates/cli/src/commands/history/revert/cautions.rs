//! Finds the signs that a selection is not what the user means, or that its plan would lose keys.

use pontoon_proto::pb::pontoon::client::SummarizeRequest;
use pontoon_proto::pb::pontoon::client::summarize_request::Kind;

use super::plan::{Plan, Scope};
use super::report::Totals;
use super::selection::Matches;
use crate::commands::history::pairs::Pairs;
use crate::commands::history::search::only;
use crate::commands::history::{ADD_PREFIX, HIDDEN_AUTHORS, key_span};
use crate::kubernetes::{Object, Unreadable, keys};
use crate::terminal::context::Context;
use crate::terminal::error::CommandError;
use crate::terminal::format::quote;
use crate::terminal::output;
use crate::terminal::shown::shown;

/// Changes that are closer than this are probably steps of one script.
const MAX_PAUSE_MS: i64 = 10_000;

/// Fails if a name is ambiguous or selects nothing.
pub async fn check_matches(
    context: &Context,
    scope: &Scope,
    matches: &Matches,
    target: i64,
) -> Result<(), CommandError> {
    let writers = &scope.selection.writers;
    for name in &writers.authors {
        matches.reject_ambiguous(&context.client, name).await?;
    }
    if let Some(label) = matches.undos.first() {
        output::error_line(format!(
            "--author does not select undos, such as {label}. To undo one of those, use --label."
        ));
    }
    if matches.has_hidden_authors && !writers.authors.is_empty() {
        output::error_line(format!("warning: {HIDDEN_AUTHORS}"));
    }
    let Some(unmatched) = matches.unmatched(&scope.selection) else {
        return Ok(());
    };
    let mut message =
        format!("no change {unmatched} was found after revision {target}, so nothing was written");
    if scope.range.range_end.is_empty() {
        message += &format!("\n{ADD_PREFIX}");
    }
    Err(CommandError::other(message))
}

pub fn print_selection_notes(totals: &Totals) {
    if totals.skips_changed_keys {
        output::error_line(
            "To restore a skipped key, also select all of its later changes, including those that were undone.",
        );
    }
}

/// Fails if the plan would write a Kubernetes object that cannot be read, or that would have no namespace. Otherwise
/// returns whether the plan has several writes that each need their own revision.
pub async fn check_kubernetes(
    context: &Context,
    scope: &Scope,
    totals: &Totals,
) -> Result<bool, CommandError> {
    // A file names each value, as a put does, so it may have any bytes under any key.
    if let Some((key, reason)) = totals.unreadable.as_ref().filter(|_| !scope.is_file()) {
        return Err(unreadable_error(key, *reason));
    }
    for name in totals.needed_namespaces.difference(&totals.created_namespaces) {
        let key = keys::namespace(keys::DEFAULT_PREFIX, name).into();
        // A user may lack the permission to read it.
        let Ok(mut pairs) = Pairs::at(&context.client, &key_span(&key, &key), 0).await else {
            continue;
        };
        let pair = pairs.next().await?;
        let object = pair.map(|pair| Object::read(&pair.key, &pair.value));
        if object.is_none_or(|read| matches!(read, Ok(Some(object)) if object.is_being_deleted)) {
            let name = shown(name);
            return Err(CommandError::other(format!(
                "the plan creates objects in namespace {name}, which is gone or being deleted, so nothing was \
                 written; first run pontoon restore-namespace {name}, or create the namespace with kubectl"
            )));
        }
    }
    if totals.skips_objects {
        output::error_line(
            "Kubernetes cannot take back a deletionTimestamp or change a UID. To restore such an object, let kubectl \
             delete the current one, and select a revision before the deletion began. For a namespace, use pontoon \
             restore-namespace.",
        );
    }
    let has_several = totals.writes_objects && totals.writes() > 1;
    if has_several {
        output::error_line(
            "Each Kubernetes object needs its own revision, so this plan is not atomic. Stop the controller manager \
             first, or it will react to a part of the changes.",
        );
    }
    Ok(has_several)
}

pub fn unreadable_error(key: &[u8], reason: Unreadable) -> CommandError {
    CommandError::other(format!(
        "the Kubernetes object at {} is {reason}, so its UID and deletion time cannot be checked, and nothing was \
         written; restore the whole store, or create the object again with kubectl",
        quote(key)
    ))
}

/// Warns if the plan deletes keys without restoring those that they replaced, and returns whether it did.
pub async fn warn_of_lost_keys(
    context: &Context,
    scope: &Scope,
    totals: &Totals,
    plan: &Plan<'_>,
) -> Result<bool, CommandError> {
    let Some((first, last)) = &totals.deleted_span else {
        return Ok(false);
    };
    let mut is_risky = totals.deletes_a_skipped_value();
    if is_risky {
        output::error_line(
            "warning: the plan deletes a key that has the value of one that is skipped for its lease. If that key \
             was renamed, it will have neither name.",
        );
    }
    let writers = &scope.selection.writers;
    let Some(matches) = plan.matches().filter(|_| !writers.is_everyone()) else {
        return Ok(is_risky);
    };
    let range = key_span(first, last);
    let request = SummarizeRequest {
        key: range.key,
        range_end: range.range_end,
        before_revision: plan.revisions().target + 1,
        author: only(&writers.authors),
        label: only(&writers.labels),
        kind: Kind::Deletes.into(),
        limit: 1,
        ..SummarizeRequest::default()
    };
    if let Some(earlier) = context.client.summarize_history(request).await?.summaries.first()
        && let Some(stamp) = earlier
            .stamp
            .as_ref()
            .filter(|stamp| writers.include(Some(stamp)))
        && (!writers.labels.is_empty() || matches.first_time_ms - stamp.time_ms <= MAX_PAUSE_MS)
    {
        output::error_line(format!(
            "warning: the same writer deleted keys here at revision {}, before the interval. This plan does not \
             bring those back; to undo that too, use an earlier --rev.",
            earlier.revision
        ));
        is_risky = true;
    }
    Ok(is_risky)
}
