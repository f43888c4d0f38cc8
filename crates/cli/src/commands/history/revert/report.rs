//! Prints a revert's plan and its result on stdout.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use pontoon_proto::pb::mvccpb::KeyValue;
use serde_json::json;

use super::apply::Applied;
use super::plan::{Action, Reason, Revisions, Step};
use crate::commands::history::differences::Difference;
use crate::commands::history::{Record, count_keys};
use crate::terminal::context::Context;
use crate::terminal::error::CommandError;
use crate::terminal::format::{json_kv, key_label, value_preview};

/// The number of steps of each kind.
#[derive(Default)]
pub struct Totals {
    create: usize,
    update: usize,
    delete: usize,
    skip: usize,
}

impl Totals {
    pub fn add(&mut self, action: Action) {
        match action {
            Action::Create => self.create += 1,
            Action::Update => self.update += 1,
            Action::Delete => self.delete += 1,
            Action::Skip(_) => self.skip += 1,
        }
    }

    pub fn writes(&self) -> usize {
        self.create + self.update + self.delete
    }
}

pub fn print_step(context: &Context, step: &Step, revisions: Revisions) -> Result<(), CommandError> {
    let Difference { key, then, now } = &step.difference;
    let preview = |pair: &Option<KeyValue>| {
        let preview = pair
            .as_ref()
            .map(|pair| value_preview(&pair.value, context.style));
        preview.unwrap_or_default()
    };
    let (action, detail) = match step.action {
        Action::Create => ("create", preview(then)),
        Action::Update => ("update", format!("{} -> {}", preview(now), preview(then))),
        Action::Delete => ("delete", preview(now)),
        Action::Skip(Reason::HasLease) => ("skip", "has a lease".to_string()),
        Action::Skip(Reason::HadLease) => ("skip", "had a lease".to_string()),
        Action::Skip(Reason::Changed) => ("skip", format!("changed after revision {}", revisions.keep_after)),
    };
    let line = format!("{action:<6}  {}  {detail}", key_label(key, context.style));
    let record = json!({
        "action": action,
        "key": STANDARD.encode(key),
        "reason": matches!(step.action, Action::Skip(_)).then_some(detail),
        "then": then.as_ref().map(json_kv),
        "now": now.as_ref().map(json_kv),
    });
    context.print_line(line, &Record(record))
}

pub fn print_totals(context: &Context, totals: &Totals, revisions: Revisions) -> Result<(), CommandError> {
    let Totals {
        create,
        update,
        delete,
        skip,
    } = totals;
    let line = format!(
        "Plan to restore revision {}: {create} to create, {update} to update, {delete} to delete, {skip} \
         skipped",
        revisions.target
    );
    let record = json!({"plan": {
        "target_revision": revisions.target,
        "keep_after": revisions.keep_after,
        "create": create,
        "update": update,
        "delete": delete,
        "skip": skip,
    }});
    context.print_line(line, &Record(record))
}

pub fn print_applied(context: &Context, applied: Applied, undo_revision: i64) -> Result<(), CommandError> {
    let keys = count_keys(applied.keys);
    let revision = applied.revision;
    let line = match applied.transactions {
        1 => format!("Reverted {keys} at revision {revision}"),
        count => format!("Reverted {keys} in {count} transactions, up to revision {revision}"),
    };
    let record = json!({"applied": {
        "keys": applied.keys,
        "transactions": applied.transactions,
        "revision": revision,
        "undo_revision": undo_revision,
    }});
    context.print_line(line, &Record(record))
}
