//! `revert`: writes the earlier values of keys back.
//!
//! A revert is not a special operation. It compares the target state with the current one, prints the
//! resulting [`plan`], and writes it with ordinary transactions ([`apply`]). Permissions, quotas and watches
//! work as for any write, and a revert can itself be reverted. With `--author`, it undoes only a
//! [`selection`] of the changes since the target.
//!
//! A plan can be larger than memory. It depends only on fixed revisions, so a revert in batches computes it
//! twice with the same result: once to print it, and once to apply it. Only leases can end in between.

mod apply;
mod changes;
mod command_line;
mod plan;
mod policy;
mod report;
mod selection;
mod writer;

use std::path::PathBuf;
use std::process::ExitCode;

use pontoon_proto::error::Error;
use pontoon_proto::message;

use self::apply::{Applied, Batch, DEFAULT_REQUEST_BYTES};
use self::command_line::CommandLines;
use self::plan::{Current, Plan, Scope, ShortLease, Target};
use self::policy::Leases;
use self::report::Totals;
use self::writer::{Failure, Limit, Writer};
use super::filter::parse_author;
use super::{HIDDEN_AUTHORS, Keys, Record, count_keys, resolve};
use crate::commands::LocalData;
use crate::terminal::context::Context;
use crate::terminal::error::{CommandError, Exit};
use crate::terminal::global_options::GlobalOptions;
use crate::terminal::output;
use crate::terminal::time::Time;

/// A larger plan is not kept in memory, and needs `--in-batches` whatever the server's limits are.
const MAX_TRANSACTION_BYTES: usize = 32 << 20;

const HELP: &str = "\
Prints a plan, and applies it with --yes. The plan is one transaction, which fails if one of its keys \
changes in the meantime. Keys that had a lease then, or have one now, are skipped by default. Of a \
large plan, only the first keys of each kind are listed; -w json lists all.

Examples:
  pontoon revert app/ --prefix --at 15m              print the plan
  pontoon revert app/ --prefix --rev 9119 --yes
  pontoon revert app/ --prefix --at 15m --author deploy
  pontoon revert app/ --prefix --from backup.db --in-batches --yes";

/// Restore keys to their values at a time, at a revision or in a backup
#[derive(clap::Args)]
#[group(skip)]
#[command(after_help = HELP, group = clap::ArgGroup::new("target").required(true))]
pub struct Args {
    #[command(flatten)]
    keys: Keys,
    /// Restore the values at this time, such as 15m, 09:14 or 2026-12-19T09:14:00Z
    #[arg(long, value_name = "TIME", group = "target")]
    at: Option<Time>,
    /// Restore the values at this revision
    #[arg(long, value_name = "N", group = "target", value_parser = clap::value_parser!(i64).range(1..))]
    rev: Option<i64>,
    /// Restore the values in this backup file
    #[arg(long, value_name = "FILE", group = "target")]
    from: Option<PathBuf>,
    /// Skip keys that have changed after this revision, such as that of a plan you have reviewed
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i64).range(1..))]
    keep_after: Option<i64>,
    /// Undo only the changes by this user, client or USER@CLIENT, and keep those of other authors
    #[arg(long, value_name = "NAME", conflicts_with = "from", value_parser = parse_author)]
    author: Option<String>,
    /// Use as many transactions as the plan needs; the revert is then not atomic
    #[arg(long)]
    in_batches: bool,
    /// Also restore keys whose former lease is still alive, and attach them to it; do not use this for locks
    #[arg(long)]
    with_leases: bool,
    /// Like --with-leases, but also grant ended leases again, with this TTL
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(i64).range(1..))]
    regrant_leases: Option<i64>,
    /// Fail unless the endpoints belong to the cluster with this hexadecimal ID
    #[arg(long, value_name = "ID", value_parser = |text: &str| u64::from_str_radix(text, 16))]
    cluster_id: Option<u64>,
    /// Apply the plan
    #[arg(long)]
    yes: bool,
}

impl Args {
    async fn scope(&self, context: &Context) -> Result<Scope, CommandError> {
        let target = match (self.at, &self.from) {
            (Some(time), _) => Target::Revision(resolve::revision_to_restore(context, time).await?),
            (_, Some(file)) => Target::Backup(file.clone()),
            _ => Target::Revision(self.rev.expect("clap requires --at, --rev or --from")),
        };
        let leases = match self.regrant_leases {
            Some(ttl) => Leases::Regrant(ttl),
            None if self.with_leases => Leases::Reattach,
            None => Leases::Skip,
        };
        Ok(Scope {
            range: self.keys.range(),
            target,
            keep_after: self.keep_after,
            author: self.author.clone(),
            leases,
        })
    }
}

pub async fn run(
    context: &Context,
    global: &GlobalOptions,
    args: Args,
    local_data: &impl LocalData,
) -> Result<ExitCode, CommandError> {
    Record::check_format(context)?;
    let scope = args.scope(context).await?;
    let plan_at = |revision, cluster_id| {
        let current = Current { revision, cluster_id };
        Plan::new(&context.client, local_data, &scope, current)
    };
    let mut plan = plan_at(0, args.cluster_id).await?;
    if let Some((then, now)) = plan.differing_clusters() {
        output::error_line(format!(
            "warning: the backup is from cluster {then:016x}, but the endpoints belong to cluster {now:016x}"
        ));
    }
    let revisions = plan.revisions();
    let commands = CommandLines::new(
        global,
        plan.cluster_id(),
        &args.keys,
        &scope,
        revisions.keep_after,
    );

    let printed = print_plan(context, &scope, &mut plan).await;
    let (totals, whole_plan) = match printed {
        Err(error) if args.yes => {
            return Err(print_error(
                error,
                "cannot print the plan, so nothing was written",
            ));
        }
        printed => printed?,
    };
    print_lease_advice(&totals, plan.short_lease.as_ref());
    // Scripts rely on the exit code 0 of a revert that has neither option.
    let must_restore = args.yes && (args.author.is_some() || args.regrant_leases.is_some());
    let nothing_restored = ExitCode::from(if must_restore { Exit::Error } else { Exit::Success });
    if totals.writes() == 0 && totals.skip > 0 {
        let skipped = count_keys(totals.skip);
        output::error_line(format!(
            "Nothing was written: skipped {skipped}, and no other key differs."
        ));
        return Ok(nothing_restored);
    }
    if totals.writes() == 0 {
        output::error_line("Nothing to revert.");
        args.keys.suggest_prefix();
        if scope.author.is_some() {
            output::error_line(HIDDEN_AUTHORS);
        }
        return Ok(ExitCode::SUCCESS);
    }
    if !args.yes {
        print_next_step(context, &commands, whole_plan.as_ref(), args.in_batches).await?;
        return Ok(ExitCode::SUCCESS);
    }
    let mut writer = Writer::new(&context.client, revisions.now, scope.leases);
    let applied = if args.in_batches {
        let plan = plan_at(revisions.now, Some(plan.cluster_id())).await?;
        if plan.revisions() != revisions {
            return Err(CommandError::other(
                "--from: the file was replaced after the plan was printed; run the command again",
            ));
        }
        apply_in_batches(context, &mut writer, &commands, plan, totals.writes()).await
    } else {
        apply_at_once(context, &mut writer, &commands, whole_plan).await
    };
    // Also after a failure, because earlier batches may have been written.
    if let Some(expiry) = writer.expiry {
        output::error_line(format!(
            "Granted ended leases again. Their keys expire at {expiry}, unless a client renews the leases or \
             writes the keys again."
        ));
    }
    let applied = applied.map_err(|error| warn_against_compaction(error, &scope.target))?;
    let undo_revision = revisions.now.max(applied.first_revision - 1);
    report::print_applied(context, applied, undo_revision)?;
    if applied.keys == 0 {
        return Ok(nothing_restored);
    }
    let author = changes::author_of(&context.client, &scope.range, applied.revision).await;
    if applied.is_interleaved() {
        output::error_line(match author {
            Some(_) => "An undo includes writes between the batches that have your user and address.",
            None => "An undo includes other clients' writes between the batches.",
        });
    }
    let undo = commands.undo(undo_revision, applied.revision, author.as_deref());
    output::error_line(format!("To undo this revert: {undo}"));
    Ok(ExitCode::SUCCESS)
}

/// The usual remedy for a full store would discard the values that the revert has yet to restore.
fn warn_against_compaction(mut error: CommandError, target: &Target) -> CommandError {
    if let Target::Revision(revision) = target
        && error.api_error == Some(Error::NoSpace)
    {
        error.message += &format!(
            "\nDo not compact past revision {revision}: that discards the values that this revert restores. \
             Enlarge the quota or the disk, or compact only up to that revision."
        );
    }
    error
}

fn print_lease_advice(totals: &Totals, short_lease: Option<&ShortLease>) {
    if let Some(ShortLease {
        id,
        granted_ttl,
        expiry,
    }) = short_lease
    {
        output::error_line(format!(
            "warning: lease {id:x} is still alive, so it keeps its TTL of {granted_ttl} s, and its keys expire \
             at {expiry} unless a client renews it. To give them the longer TTL, run this command again once \
             the lease has ended."
        ));
    }
    if totals.skips_live_leases {
        output::error_line("To restore skipped keys whose lease is still alive, add --with-leases.");
    }
    if totals.skips_ended_leases {
        output::error_line(
            "To restore skipped keys whose lease has ended, unless they are locks, add \
             --regrant-leases=3600. They then expire after that many seconds.",
        );
    }
}

/// A closed pipe normally counts as success, but here it would hide that the plan was not applied.
fn print_error(error: CommandError, message: &str) -> CommandError {
    match error.exit {
        Exit::Success => CommandError::new(Exit::Io, message),
        _ => error,
    }
}

/// Returns the plan's totals, and its writes unless they exceed [`MAX_TRANSACTION_BYTES`].
async fn print_plan(
    context: &Context,
    scope: &Scope,
    plan: &mut Plan<'_>,
) -> Result<(Totals, Option<Batch>), CommandError> {
    let mut totals = Totals::default();
    let mut whole_plan = Some(Batch::default());
    while let Some(step) = plan.next().await? {
        report::add_step(context, &mut totals, &step, plan.revisions())?;
        if let Some(batch) = &mut whole_plan {
            batch.add(&step);
        }
        whole_plan = whole_plan.filter(|batch| batch.bytes() <= MAX_TRANSACTION_BYTES);
    }
    report::print_totals(context, &totals, plan.revisions(), scope.author.as_deref())?;
    Ok((totals, whole_plan))
}

async fn print_next_step(
    context: &Context,
    commands: &CommandLines,
    whole_plan: Option<&Batch>,
    in_batches: bool,
) -> Result<(), CommandError> {
    let needs_batches = match whole_plan {
        Some(batch) => batch.has_too_many_operations(&context.client).await?,
        None => true,
    };
    if needs_batches {
        output::error_line(message::revert_needs_batches());
    } else if !in_batches && whole_plan.is_some_and(|batch| batch.bytes() > DEFAULT_REQUEST_BYTES) {
        output::error_line(
            "The plan exceeds the default --max-request-bytes, so it may need --in-batches, which is not \
             atomic.",
        );
    }
    output::error_line(format!(
        "Nothing was written. To apply this plan: {}",
        commands.apply(in_batches || needs_batches)
    ));
    Ok(())
}

async fn apply_at_once(
    context: &Context,
    writer: &mut Writer<'_>,
    commands: &CommandLines,
    whole_plan: Option<Batch>,
) -> Result<Applied, CommandError> {
    let result = match whole_plan {
        Some(batch) => batch.commit(writer).await,
        None => Err(Failure::TooLarge(Limit::Bytes)),
    };
    let (applied, skipped) = result.map_err(|failure| match failure {
        Failure::TooLarge(_) => CommandError::other(message::revert_too_large(commands.apply(true))),
        Failure::Conflict => CommandError::other(message::revert_conflict(commands.apply(false))),
        Failure::Request(error) if error.is_retryable() => {
            let mut error = CommandError::from(error);
            error.message += "\nThe plan may or may not have been applied. It is safe to retry: ";
            error.message += &commands.apply(false);
            error
        }
        Failure::Request(error) => error.into(),
    })?;
    for key in skipped {
        report::print_conflict(context, &key)?;
    }
    Ok(applied)
}

async fn apply_in_batches(
    context: &Context,
    writer: &mut Writer<'_>,
    commands: &CommandLines,
    plan: Plan<'_>,
    writes: usize,
) -> Result<Applied, CommandError> {
    let resume = commands.apply(true);
    // Printed first, so that it is available however the process ends.
    output::error_line(format!(
        "Reverting in batches. This is not atomic: clients can see a partly reverted state.\n\
         To resume after an interruption: {resume}"
    ));
    let mut applied = Applied::default();
    let on_skip = |key: &[u8]| {
        report::print_conflict(context, key).map_err(|error| print_error(error, "cannot print a skipped key"))
    };
    let result = apply::in_batches(writer, plan, writes, &mut applied, on_skip).await;
    result.map(|()| applied).map_err(|mut error| {
        error.message += &format!(
            "\nThe revert stopped after {} of {}. To resume: {resume}",
            applied.keys,
            count_keys(writes)
        );
        error
    })
}
