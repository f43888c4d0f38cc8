//! Prints a plan, and keeps what is needed to write it.

use bytes::Bytes;
use pontoon_proto::message;

use super::batches::{Batch, DEFAULT_REQUEST_BYTES};
use super::cautions;
use super::command_line::CommandLines;
use super::plan::{Plan, Scope, Target};
use super::report::{self, Totals, print_error};
use super::writer::Write;
use crate::commands::history::count_keys;
use crate::terminal::context::Context;
use crate::terminal::error::CommandError;
use crate::terminal::output;

/// A larger plan is not kept in memory, and needs `--in-batches` whatever the server's limits are.
const MAX_TRANSACTION_BYTES: usize = 32 << 20;

pub struct Preview {
    pub totals: Totals,
    /// The writes, unless they exceed [`MAX_TRANSACTION_BYTES`].
    pub whole_plan: Option<Batch>,
    /// See [`UndoId::after`](super::undo_id::UndoId::after).
    pub undoes_after: i64,
    /// The key of the last write, which is empty if there is none.
    pub last_key: Bytes,
    /// The approximate size of a request that takes the plan back.
    undo_bytes: usize,
    /// Whether each write needs its own revision. A Kubernetes watch that is resumed after one object would miss
    /// the others of its revision.
    pub one_by_one: bool,
}

impl Preview {
    /// `will_write` is `--yes`.
    pub async fn print(
        context: &Context,
        scope: &Scope,
        plan: &mut Plan<'_>,
        will_write: bool,
    ) -> Result<Preview, CommandError> {
        let mut preview = match print_steps(context, scope, plan).await {
            Err(error) if will_write => {
                return Err(print_error(
                    error,
                    "cannot print the plan, so nothing was written",
                ));
            }
            printed => printed?,
        };
        preview.one_by_one = cautions::check_kubernetes(context, scope, &preview.totals).await?;
        Ok(preview)
    }

    /// A plan that deletes or replaces large values is much smaller than its undo.
    pub fn undo_needs_batches(&self) -> bool {
        self.undo_bytes > DEFAULT_REQUEST_BYTES
    }

    /// For a plan whose keys are all skipped.
    pub fn print_all_skipped(&self) {
        let skipped = count_keys(self.totals.skip);
        output::error_line(format!(
            "Nothing was written: skipped {skipped}, and no other key differs."
        ));
    }

    /// Prints the command that writes the plan.
    pub async fn print_next_step(
        &self,
        context: &Context,
        commands: &CommandLines,
        in_batches: bool,
    ) -> Result<(), CommandError> {
        let in_batches = self.one_by_one || self.needs_batches(context, in_batches).await?;
        output::error_line(format!(
            "Nothing was written. To apply this plan: {}",
            commands.apply(in_batches)
        ));
        Ok(())
    }

    /// Also explains the need, unless the user has requested batches.
    async fn needs_batches(&self, context: &Context, is_requested: bool) -> Result<bool, CommandError> {
        let is_too_large = match &self.whole_plan {
            Some(batch) => batch.has_too_many_operations(&context.client).await?,
            None => true,
        };
        let bytes = self.whole_plan.as_ref().map_or(0, Batch::bytes);
        if is_too_large {
            output::error_line(message::revert_needs_batches());
        } else if !is_requested && bytes > DEFAULT_REQUEST_BYTES {
            output::error_line(
                "The plan exceeds the members' default --max-request-bytes, so it may need --in-batches, which is \
                 not atomic.",
            );
        }
        Ok(is_requested || is_too_large)
    }
}

async fn print_steps(context: &Context, scope: &Scope, plan: &mut Plan<'_>) -> Result<Preview, CommandError> {
    let mut totals = Totals::default();
    let mut whole_plan = Some(Batch::default());
    let mut undo_bytes = 0;
    let mut last_key = Bytes::new();
    let mut undoes_after = if matches!(scope.target, Target::Backup(_)) {
        0
    } else {
        i64::MAX
    };
    while let Some(step) = plan.next().await? {
        report::add_step(context, &mut totals, &step, plan.revisions())?;
        let Some(write) = Write::of(&step) else { continue };
        let undo = Write {
            value: step.difference.now.map(|pair| pair.value),
            key: write.key.clone(),
            ..write
        };
        undo_bytes += undo.bytes();
        last_key = undo.key;
        undoes_after = undoes_after.min(step.current_until);
        if let Some(batch) = &mut whole_plan {
            batch.add(write);
        }
        whole_plan = whole_plan.filter(|batch| batch.bytes() <= MAX_TRANSACTION_BYTES);
    }
    report::print_totals(context, &totals, plan.revisions(), scope)?;
    Ok(Preview {
        totals,
        whole_plan,
        undoes_after,
        last_key,
        undo_bytes,
        one_by_one: false,
    })
}
