//! Applies a plan that has been printed, and reports how to finish it or take it back.

use std::process::ExitCode;

use pontoon_proto::error::Error;
use pontoon_proto::message;

use super::batches::{self, Applied, Batch, Batches};
use super::bounds::Revisions;
use super::command_line::{CommandLines, RunLabel};
use super::history::Records;
use super::plan::{Current, Plan, Scope, Target, Words};
use super::preview::Preview;
use super::report::{self, print_error};
use super::writer::{Failure, Limit, Writer};
use crate::commands::LocalData;
use crate::commands::history::count_keys;
use crate::terminal::context::Context;
use crate::terminal::error::CommandError;
use crate::terminal::output;

enum Work<'a> {
    /// The writes, unless they were too large to keep.
    AtOnce(Option<Batch>),
    InBatches(Box<Batches<'a>>),
}

pub struct Run<'a> {
    pub context: &'a Context,
    pub local_data: &'a dyn LocalData,
    pub scope: &'a Scope,
    pub commands: &'a CommandLines,
    pub cluster_id: u64,
    pub revisions: Revisions,
    pub label: RunLabel,
}

impl Run<'_> {
    /// Writes the plan. Fails if any key is skipped.
    pub async fn write(&self, preview: Preview, in_batches: bool) -> Result<ExitCode, CommandError> {
        let work = if in_batches || preview.one_by_one {
            Work::InBatches(Box::new(Batches {
                plan: self.plan_again().await?,
                writes: preview.totals.writes(),
                one_by_one: preview.one_by_one,
            }))
        } else {
            Work::AtOnce(preview.whole_plan)
        };
        match preview.totals.skip + self.apply(work).await? {
            0 => Ok(ExitCode::SUCCESS),
            skipped => Err(CommandError::other(format!(
                "the {} is incomplete: it skipped {}, and wrote the others",
                self.scope.words().noun,
                count_keys(skipped)
            ))),
        }
    }

    async fn plan_again(&self) -> Result<Plan<'_>, CommandError> {
        let current = Current {
            revision: self.revisions.now,
            cluster_id: Some(self.cluster_id),
        };
        let plan = Plan::new(&self.context.client, self.local_data, self.scope, current).await?;
        if plan.revisions() != self.revisions {
            return Err(CommandError::other(
                "--from: the file was replaced after the plan was printed; run the command again",
            ));
        }
        Ok(plan)
    }

    /// Returns the number of planned writes that were skipped.
    async fn apply(&self, work: Work<'_>) -> Result<usize, CommandError> {
        let client = self.context.client.with_label(&self.label.label);
        let mut writer = Writer::new(&client, self.revisions.now, self.scope.leases);
        let mut applied = Applied::default();
        let result = match work {
            Work::AtOnce(batch) => self.at_once(&mut writer, batch, &mut applied).await,
            Work::InBatches(batches) => self.in_batches(&mut writer, *batches, &mut applied).await,
        };
        // Also after a failure, because earlier batches may have been written.
        if let Some(expiry) = writer.expiry {
            output::error_line(format!(
                "Replaced the ended leases with new ones. Their keys expire at {expiry}, unless a client writes \
                 them again."
            ));
        }
        result.map_err(|error| self.warn_against_compaction(error))?;
        let Words { noun, done, .. } = self.scope.words();
        report::print_applied(
            self.context,
            done,
            &applied,
            self.revisions.now,
            self.recorded_label(),
        )?;
        let last = applied.revisions.bounds().map(|(_, last)| last);
        if let Some(undo) = self.undo(&applied, last).filter(|_| applied.keys > 0) {
            output::error_line(format!("To undo this {noun}: {undo}"));
        }
        Ok(applied.skipped)
    }

    fn recorded_label(&self) -> Option<&RunLabel> {
        (self.scope.records == Records::Labels).then_some(&self.label)
    }

    /// `last` is the revision of the last write, unless a later one may have been applied without a response.
    fn undo(&self, applied: &Applied, last: Option<i64>) -> Option<String> {
        if let Some(label) = self.recorded_label() {
            return Some(self.commands.undo_label(label, last));
        }
        if applied.revisions.has_gaps() {
            output::error_line("An undo includes other clients' writes between the batches.");
        }
        self.commands.undo_revisions(&applied.revisions)
    }

    async fn at_once(
        &self,
        writer: &mut Writer<'_>,
        batch: Option<Batch>,
        applied: &mut Applied,
    ) -> Result<(), CommandError> {
        let commands = self.commands;
        let result = match batch {
            Some(batch) => batch.commit(writer, applied).await,
            None => Err(Failure::TooLarge(Limit::Bytes)),
        };
        let skipped = result.map_err(|failure| match failure {
            Failure::TooLarge(_) => CommandError::other(message::revert_too_large(commands.apply(true))),
            Failure::Conflict => CommandError::other(message::revert_conflict(commands.apply(false))),
            Failure::Request(error) if error.is_retryable() => {
                let mut error = CommandError::from(error);
                error.message += "\nThe plan may or may not have been applied. It is safe to retry: ";
                error.message += &commands.apply(false);
                if let Some(label) = self.recorded_label() {
                    error.message +=
                        &format!("\nTo take it back instead: {}", commands.undo_label(label, None));
                }
                error
            }
            Failure::Request(error) => error.into(),
        })?;
        skipped
            .iter()
            .try_for_each(|key| report::print_conflict(self.context, key))
    }

    async fn in_batches(
        &self,
        writer: &mut Writer<'_>,
        batches: Batches<'_>,
        applied: &mut Applied,
    ) -> Result<(), CommandError> {
        let resume = self.commands.apply(true);
        let Words { noun, doing, .. } = self.scope.words();
        // Printed first, so that it is available however the process ends.
        output::error_line(format!(
            "{doing} in batches. This is not atomic: clients can see a part of the changes.\n\
             To resume after an interruption: {resume}"
        ));
        if let Some(label) = self.recorded_label() {
            let undo = self.commands.undo_label(label, None);
            output::error_line(format!("To take it back instead: {undo}"));
        }
        let on_skip = |key: &[u8]| {
            let printed = report::print_conflict(self.context, key);
            printed.map_err(|error| print_error(error, "cannot print a skipped key"))
        };
        let writes = batches.writes;
        let result = batches::in_batches(writer, batches, applied, on_skip).await;
        result.map_err(|mut error| {
            let total = count_keys(writes);
            // Both printed commands read the revision that is gone, whereas a new plan needs only the file.
            if self.scope.is_file() && error.api_error == Some(Error::Compacted) {
                error.message = format!(
                    "the deployment stopped after {} of {total}, because the history was compacted, so it cannot be \
                     undone either; to finish it, run the command again, without --keep-after",
                    applied.keys
                );
                return error;
            }
            error.message += &format!(
                "\nThe {noun} stopped after {} of {total}. To resume: {resume}",
                applied.keys
            );
            if let Some(undo) = self.undo(applied, None) {
                let what = if self.recorded_label().is_some() {
                    "it back instead"
                } else {
                    "its acknowledged writes back"
                };
                error.message += &format!("\nTo take {what}: {undo}");
            }
            error
        })
    }

    /// The usual remedy for a full store would discard the values that the revert has yet to restore.
    fn warn_against_compaction(&self, mut error: CommandError) -> CommandError {
        if let Target::Revision(revision) = self.scope.target
            && error.api_error == Some(Error::NoSpace)
        {
            error.message += &format!(
                "\nDo not compact past revision {revision}: that discards the values that this revert restores. \
                 Enlarge the quota or the disk, or compact only up to that revision."
            );
        }
        error
    }
}
