//! Prints a plan and its result on stdout.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::hash::{BuildHasher, RandomState};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use pontoon_proto::pb::mvccpb::KeyValue;
use serde_json::json;

use super::batches::Applied;
use super::bounds::Revisions;
use super::command_line::RunLabel;
use super::plan::{Scope, Step};
use super::policy::{Action, Reason};
use crate::commands::history::differences::Difference;
use crate::commands::history::{Record, count_keys};
use crate::kubernetes::keys::{DEFAULT_PREFIX, Place};
use crate::kubernetes::{Object, Unreadable};
use crate::terminal::context::Context;
use crate::terminal::error::{CommandError, Exit};
use crate::terminal::format::{OutputFormat, change_preview, json_kv, key_label, value_preview};
use crate::terminal::output;
use crate::terminal::shown::shown;

/// The `simple` format lists this many steps of each kind, so that many creates cannot hide a few deletes.
const MAX_LISTED_STEPS: usize = 50;

/// The number of steps of each kind.
#[derive(Default)]
pub struct Totals {
    create: usize,
    update: usize,
    delete: usize,
    pub skip: usize,
    /// Whether `--with-leases` would restore a skipped key.
    pub skips_live_leases: bool,
    /// Whether `--regrant-leases` would restore a skipped key.
    pub skips_ended_leases: bool,
    /// Whether a skipped key has a later change.
    pub skips_changed_keys: bool,
    /// Whether a key is skipped because of Kubernetes' rules.
    pub skips_objects: bool,
    /// Whether the plan writes a Kubernetes object.
    pub writes_objects: bool,
    /// The Kubernetes namespaces that the plan creates, and those in which it creates objects.
    pub created_namespaces: BTreeSet<String>,
    pub needed_namespaces: BTreeSet<String>,
    /// The first key to write whose Kubernetes object cannot be read.
    pub unreadable: Option<(Bytes, Unreadable)>,
    /// The number of keys in which the plan discards each writer's changes.
    discarded: BTreeMap<String, usize>,
    /// The first and the last key to delete.
    pub deleted_span: Option<(Bytes, Bytes)>,
    /// Hashes of the values that the plan deletes, and of those that it does not restore because of their lease.
    deleted_values: HashSet<u64>,
    skipped_values: HashSet<u64>,
    hasher: RandomState,
}

impl Totals {
    /// Counts a step, and returns the number of steps of its kind.
    fn add(&mut self, step: &Step) -> usize {
        let action = step.action;
        let Difference { key, then, now } = &step.difference;
        let hash = |pair: &KeyValue| (!pair.value.is_empty()).then(|| self.hasher.hash_one(&pair.value));
        match (action, then, now) {
            (Action::Delete, _, Some(now)) => {
                self.deleted_values.extend(hash(now));
                let key = Bytes::copy_from_slice(key);
                self.deleted_span
                    .get_or_insert_with(|| (key.clone(), key.clone()))
                    .1 = key.clone();
            }
            (Action::Skip(Reason::HadLease | Reason::LeaseEnded), Some(then), None) => {
                self.skipped_values.extend(hash(then));
            }
            _ => {}
        }
        for writer in step.writers.iter().filter(|_| !matches!(action, Action::Skip(_))) {
            let is_listed = self.discarded.len() < MAX_LISTED_STEPS || self.discarded.contains_key(writer);
            let name = if is_listed { writer } else { "further writers" };
            *self.discarded.entry(name.to_string()).or_default() += 1;
        }
        self.skips_changed_keys |= matches!(action, Action::Skip(Reason::Changed | Reason::Overwritten));
        if let Action::Skip(reason) = action {
            self.skips_objects |= matches!(
                reason,
                Reason::WasBeingDeleted | Reason::IsBeingDeleted | Reason::OtherUid
            );
        } else {
            match step.difference.objects() {
                Ok(objects) => self.add_objects(key, objects),
                Err(reason) => self.unreadable = self.unreadable.take().or(Some((key.clone(), reason))),
            }
        }
        self.skips_live_leases |= matches!(action, Action::Skip(Reason::HadLease | Reason::HasLease));
        self.skips_ended_leases |= action == Action::Skip(Reason::LeaseEnded);
        let count = match action {
            Action::Create => &mut self.create,
            Action::Update => &mut self.update,
            Action::Delete => &mut self.delete,
            Action::Skip(_) => &mut self.skip,
        };
        *count += 1;
        *count
    }

    fn add_objects(&mut self, key: &[u8], objects: [Option<Object>; 2]) {
        self.writes_objects |= objects.iter().any(Option::is_some);
        if let [Some(created), None] = objects
            && let Some(place) = Place::of(DEFAULT_PREFIX, key)
        {
            if created.is("Namespace") {
                self.created_namespaces.insert(created.name);
            } else if place.namespace == Some(&created.namespace) {
                self.needed_namespaces.insert(created.namespace);
            }
        }
    }

    pub fn deletes_a_skipped_value(&self) -> bool {
        !self.deleted_values.is_disjoint(&self.skipped_values)
    }

    pub fn writes(&self) -> usize {
        self.create + self.update + self.delete
    }
}

fn max_listed_steps(context: &Context) -> usize {
    match context.format {
        OutputFormat::Simple => MAX_LISTED_STEPS,
        _ => usize::MAX,
    }
}

/// Counts a step, and prints it unless enough of its kind have been listed.
pub fn add_step(
    context: &Context,
    totals: &mut Totals,
    step: &Step,
    revisions: Revisions,
) -> Result<(), CommandError> {
    if totals.add(step) > max_listed_steps(context) {
        return Ok(());
    }
    let Difference { key, then, now } = &step.difference;
    let preview = |pair: &Option<KeyValue>| {
        let preview = pair.as_ref().map(|pair| value_preview(pair, context.style));
        preview.unwrap_or_default()
    };
    let (action, detail) = match step.action {
        Action::Create => ("create", preview(then)),
        Action::Update => {
            let (old, new) = now
                .as_ref()
                .zip(then.as_ref())
                .expect("an update has both states");
            ("update", change_preview(old, new, context.style))
        }
        Action::Delete => ("delete", preview(now)),
        Action::Skip(Reason::Overwritten) => ("skip", "changed by another author".to_string()),
        Action::Skip(Reason::HasLease | Reason::NewLease) => ("skip", "has a lease".to_string()),
        Action::Skip(Reason::HadLease) => ("skip", "had a lease".to_string()),
        Action::Skip(Reason::LeaseEnded) => ("skip", "its lease has ended".to_string()),
        Action::Skip(Reason::HeldLock) => ("skip", "is a lock".to_string()),
        Action::Skip(Reason::WasBeingDeleted) => ("skip", "had a deletionTimestamp".to_string()),
        Action::Skip(Reason::IsBeingDeleted) => ("skip", "has a deletionTimestamp".to_string()),
        Action::Skip(Reason::IsNamespace) => (
            "skip",
            "is a namespace, which only kubectl deletes safely".to_string(),
        ),
        Action::Skip(Reason::OtherUid) => ("skip", "has another UID now".to_string()),
        Action::Skip(Reason::Lock) => ("skip", "was a lock".to_string()),
        Action::Skip(Reason::Changed) => ("skip", format!("changed after revision {}", revisions.keep_after)),
    };
    let mut line = format!("{action:<6}  {}  {detail}", key_label(key, context.style));
    if !step.writers.is_empty() {
        let names = Vec::from_iter(step.writers.iter().map(|name| shown(name)));
        let words = if matches!(step.action, Action::Skip(_)) {
            ""
        } else {
            "changed by "
        };
        line += &format!("  ({words}{})", names.join(", "));
    }
    let record = json!({
        "action": action,
        "key": STANDARD.encode(key),
        "reason": matches!(step.action, Action::Skip(_)).then_some(detail),
        "changed_by": step.writers,
        "then": then.as_ref().map(json_kv),
        "now": now.as_ref().map(json_kv),
    });
    context.print_line(line, &Record(record))
}

pub fn print_totals(
    context: &Context,
    totals: &Totals,
    revisions: Revisions,
    scope: &Scope,
) -> Result<(), CommandError> {
    let Totals {
        create,
        update,
        delete,
        skip,
        ..
    } = totals;
    for (action, count) in [
        ("create", create),
        ("update", update),
        ("delete", delete),
        ("skip", skip),
    ] {
        if let unlisted @ 1.. = count.saturating_sub(max_listed_steps(context)) {
            output::write(format!("{action:<6}  ... and {unlisted} more; -w json lists all\n").as_bytes())?;
        }
    }
    let target = revisions.target;
    let goal = if scope.is_file() {
        format!("apply the file to revision {target}")
    } else if scope.selection.is_everything() {
        format!("restore revision {target}")
    } else {
        format!(
            "undo the changes {} after revision {target}",
            scope.selection.describe()
        )
    };
    let line =
        format!("Plan to {goal}: {create} to create, {update} to update, {delete} to delete, {skip} skipped");
    let record = json!({"plan": {
        "target_revision": revisions.target,
        "keep_after": revisions.keep_after,
        "create": create,
        "update": update,
        "delete": delete,
        "skip": skip,
    }});
    context.print_line(line, &Record(record))?;
    for (writer, keys) in &totals.discarded {
        output::error_line(format!(
            "It discards changes to {} by {}.",
            count_keys(*keys),
            shown(writer)
        ));
    }
    Ok(())
}

/// Names a key of the plan that another client changed before its batch was written.
pub fn print_conflict(context: &Context, key: &[u8]) -> Result<(), CommandError> {
    let reason = "changed concurrently";
    let line = format!("skip    {}  {reason}", key_label(key, context.style));
    let record = json!({"action": "skip", "key": STANDARD.encode(key), "reason": reason});
    context.print_line(line, &Record(record))
}

pub fn print_applied(
    context: &Context,
    done: &str,
    applied: &Applied,
    planned_at: i64,
    label: Option<&RunLabel>,
) -> Result<(), CommandError> {
    let keys = count_keys(applied.keys);
    let (first, revision) = applied.revisions.bounds().unwrap_or_default();
    let mut line = match applied.transactions {
        0 => format!("{done} no keys"),
        1 => format!("{done} {keys} at revision {revision}"),
        count => format!("{done} {keys} in {count} transactions, up to revision {revision}"),
    };
    if applied.skipped > 0 {
        line += &format!("; skipped {} that changed concurrently", applied.skipped);
    }
    let record = json!({"applied": {
        "keys": applied.keys,
        "skipped": applied.skipped,
        "transactions": applied.transactions,
        "revision": revision,
        "undo_revision": planned_at.max(first - 1),
        "label": label.map(|run| run.label.as_str()),
    }});
    context.print_line(line, &Record(record))
}

/// A closed pipe normally ends a command silently, which here would hide that the plan was not applied.
pub fn print_error(error: CommandError, message: &str) -> CommandError {
    match error.exit {
        Exit::ClosedPipe => CommandError::new(Exit::ClosedPipe, message),
        _ => error,
    }
}
