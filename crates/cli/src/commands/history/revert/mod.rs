//! `revert`: writes the earlier values of keys back.
//!
//! A revert is not a special operation. It compares the target state with the current one, prints the
//! resulting [`plan`], and writes it with ordinary transactions ([`batches`]). Permissions, quotas and watches
//! work as for any write, and a revert can itself be reverted. With a [`selection`], it undoes only
//! some of the changes since the target. Its own writes have a unique label ([`undo_id`]).
//!
//! A plan can be larger than memory. It depends only on fixed revisions, so a revert in batches computes it
//! twice with the same result: once to print it, and once to apply it. Only leases can end in between.
//!
//! [`apply`](super::apply) uses the public modules, with a file as the target.

pub(super) mod backup_source;
mod batches;
mod bounds;
mod cautions;
pub(super) mod command_line;
pub(super) mod history;
pub mod namespace;
pub(super) mod plan;
pub(super) mod policy;
pub(super) mod preview;
mod report;
mod revision_list;
mod rule;
pub(super) mod run;
pub(super) mod selection;
mod trace;
mod undo_id;
mod writer;

use std::path::PathBuf;
use std::process::ExitCode;

use self::command_line::CommandLines;
use self::history::{Archived, Records};
use self::plan::{Current, Plan, Scope, ShortLease, Target};
use self::policy::Leases;
use self::preview::Preview;
use self::report::Totals;
use self::run::Run;
use self::selection::Selection;
use self::undo_id::UndoId;
use super::canary::CanaryFilter;
use super::filter::Filter;
use super::search::Search;
use super::{Keys, resolve};
use crate::commands::{ArchiveOptions, IntervalQuery, LocalData, Point};
use crate::terminal::context::Context;
use crate::terminal::error::{CommandError, failure_if};
use crate::terminal::global_options::GlobalOptions;
use crate::terminal::output;
use crate::terminal::time::{Time, format_time};

/// Changes with one label are assumed to be at most this far apart.
const MAX_DEPLOYMENT_PAUSE_MS: i64 = 10 * 60 * 1000;

const HELP: &str = "\
Prints a plan, and applies it with --yes. The plan is one transaction, which fails if one of its keys \
changes in the meantime. Keys that had a lease then, or have one now, are skipped by default. Of a \
large plan, only the first keys of each kind are listed; -w json lists all. Kubernetes objects are \
written one per revision, and skipped if their UID has changed or their deletion has begun. With --yes, the \
exit code is 1 if any key is skipped.

With --author, --label or --revisions, only the matching changes are undone, and all other writes are kept. \
--label needs no key and no time.

Examples:
  pontoon revert app/ --prefix --at 15m              print the plan
  pontoon revert app/ --prefix --rev 9119 --yes
  pontoon revert app/ --prefix --at 15m --author deploy
  pontoon revert --label deploy-42
  pontoon revert app/ --prefix --at 2d --author deploy --archive /var/backups/pontoon
  pontoon revert app/ --prefix --from backup.db --in-batches --yes";

/// Restore keys to their values at a time, at a revision or in a backup
#[derive(clap::Args)]
#[group(skip)]
#[command(after_help = HELP, group = clap::ArgGroup::new("target"))]
#[command(mut_arg("key", |key| key.required_unless_present("label").help("The key; with --label, all keys if omitted")))]
pub struct Args {
    #[command(flatten)]
    keys: Keys,
    /// Restore the values at this time, such as 15m, 09:14 or 2026-12-19T09:14:00Z
    #[arg(long, value_name = "TIME", group = "target")]
    #[arg(required_unless_present_any = ["rev", "from", "label"])]
    at: Option<Time>,
    /// Restore the values at this revision
    #[arg(long, value_name = "N", group = "target", value_parser = clap::value_parser!(i64).range(1..))]
    rev: Option<i64>,
    /// Restore the values in this backup file
    #[arg(long, value_name = "FILE", group = "target", conflicts_with_all = ["author", "label", "revisions", "archive"])]
    from: Option<PathBuf>,
    /// Skip keys that have changed after this revision, such as that of a plan you have reviewed
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i64).range(1..))]
    keep_after: Option<i64>,
    #[command(flatten)]
    selection: Selection,
    /// Read compacted history from this archive: a directory, or s3://BUCKET/PREFIX
    #[arg(long, value_name = "LOCATION")]
    archive: Option<String>,
    #[command(flatten)]
    archive_options: ArchiveOptions,
    /// Write with the label of this interrupted revert, so that one command can undo both runs
    #[arg(long, value_name = "LABEL")]
    resume: Option<UndoId>,
    /// Use as many transactions as the plan needs; the revert is then not atomic
    #[arg(long)]
    in_batches: bool,
    /// Also restore keys whose former lease is still alive, and attach them to it; do not use this for locks
    #[arg(long)]
    with_leases: bool,
    /// Like --with-leases, but also replace ended leases with new ones that have this TTL
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(i64).range(1..))]
    regrant_leases: Option<i64>,
    /// Fail unless the endpoints belong to the cluster with this hexadecimal ID; required to apply the backup
    /// of another cluster
    #[arg(long, value_name = "ID", value_parser = backup_source::parse_cluster_id)]
    cluster_id: Option<u64>,
    /// Apply the plan
    #[arg(long)]
    yes: bool,
}

impl Args {
    fn leases(&self) -> Leases {
        match self.regrant_leases {
            Some(ttl) => Leases::Regrant(ttl),
            None if self.with_leases => Leases::Reattach,
            None => Leases::Skip,
        }
    }

    /// The revision before the first change with one of the labels.
    async fn revision_before_labels(&self, context: &Context, compacted: i64) -> Result<i64, CommandError> {
        let filter = Filter {
            since: None,
            until: None,
            writers: self.selection.writers.clone(),
            deletes: false,
        };
        let canary = CanaryFilter::new(&self.keys);
        let search = Search::new(context, self.keys.range(), &filter, &canary).await?;
        let mut first = None;
        let found = search.for_each_summary(usize::MAX, |summary| {
            first = Some(summary);
            true
        });
        found.await?;
        // The plan reports a label that matches nothing.
        let Some(first) = first else {
            return Ok(compacted.max(1));
        };
        let millis = first.stamp.unwrap_or_default().time_ms;
        output::error_line(format!(
            "the first selected change is revision {}, written at {}",
            first.revision,
            format_time(millis)
        ));
        // A compacted delete leaves no trace, and undoing half of a deployment can be worse than none of it.
        let earlier = Time {
            millis: millis - MAX_DEPLOYMENT_PAUSE_MS,
        };
        if compacted > 1 && (first.revision <= compacted || resolve::is_compacted(context, earlier).await?) {
            return Err(CommandError::other(format!(
                "the compaction at revision {compacted} may have removed some of the selected changes; add \
                 --rev {compacted} to undo only the later ones, or --archive and --at to undo all"
            )));
        }
        Ok(first.revision - 1)
    }

    /// Also returns the state to change. With an archive, that is the state which its history was joined to.
    async fn scope(
        &self,
        context: &Context,
        local_data: &dyn LocalData,
    ) -> Result<(Scope, Current), CommandError> {
        let client = &context.client;
        let range = self.keys.range();
        let mut current = Current {
            revision: 0,
            cluster_id: self.cluster_id,
        };
        let (records, compacted) = Records::of(client, &range).await?;
        if self.archive.is_none() {
            self.archive_options.reject()?;
        }
        // The archive may not have the newest revisions yet.
        let is_retained = self.rev.is_some_and(|revision| revision >= compacted);
        let is_selective = !self.selection.is_everything();
        let target = if let Some(location) = self.archive.as_ref().filter(|_| !is_retained) {
            let start = self.at.map(Point::Time).or(self.rev.map(Point::Revision));
            let needs_start = || CommandError::bad_arguments("--archive needs --at or --rev");
            let query = IntervalQuery {
                location,
                options: &self.archive_options,
                range: &range,
                start: start.ok_or_else(needs_start)?,
                cluster_id: current
                    .pairs(client, &range)
                    .await?
                    .cluster_id()
                    .unwrap_or_default(),
            };
            let interval = local_data.archived_interval(&query).await?;
            if let Some(time) = self.at {
                resolve::report_archived(time, interval.start.revision, is_selective)?;
            }
            current.revision = current.pairs(client, &range).await?.revision();
            Target::Archive(Archived::new(interval, client, &range, current.revision).await?)
        } else {
            match (self.at, self.rev, &self.from) {
                (Some(time), ..) => {
                    Target::Revision(resolve::revision_to_restore(context, time, is_selective).await?)
                }
                (_, Some(revision), _) => Target::Revision(revision),
                (.., Some(file)) => Target::Backup(file.clone()),
                _ => Target::Revision(self.revision_before_labels(context, compacted).await?),
            }
        };
        let scope = Scope {
            records,
            is_resumed: self.resume.is_some(),
            range,
            target,
            keep_after: self.keep_after,
            selection: self.selection.clone(),
            leases: self.leases(),
        };
        Ok((scope, current))
    }
}

pub async fn run(
    context: &Context,
    global: &GlobalOptions,
    args: Args,
    local_data: &dyn LocalData,
) -> Result<ExitCode, CommandError> {
    context.require_simple_or_json()?;
    let (scope, current) = args.scope(context, local_data).await?;
    let mut plan = Plan::new(&context.client, local_data, &scope, current).await?;
    if args.from.is_some()
        && let Some(mismatch) = backup_source::mismatch(plan.source_cluster_id(), plan.cluster_id())
    {
        if args.yes && args.cluster_id.is_none() {
            return Err(backup_source::unconfirmed(&mismatch, plan.cluster_id()));
        }
        output::error_line(format!("warning: {mismatch}"));
    }
    let revisions = plan.revisions();
    if let Some(matches) = plan.matches() {
        cautions::check_matches(context, &scope, matches, revisions.target).await?;
    }
    let mut commands = CommandLines::of_revert(global, &args, plan.cluster_id(), revisions);

    let preview = Preview::print(context, &scope, &mut plan, args.yes).await?;
    let totals = &preview.totals;
    print_lease_advice(totals, plan.short_lease.as_ref());
    let has_selection = !scope.selection.is_everything();
    if has_selection {
        cautions::print_selection_notes(totals);
    }
    let is_risky = cautions::warn_of_lost_keys(context, &scope, totals, &plan).await?;
    if totals.writes() == 0 {
        if totals.skip > 0 {
            preview.print_all_skipped();
        } else {
            output::error_line("Nothing to revert.");
            args.keys.suggest_prefix();
        }
        if let Some(id) = args.resume {
            output::error_line(format!(
                "To undo this revert: {}",
                commands.undo_label(&id.into(), None)
            ));
        }
        return Ok(failure_if(args.yes && totals.skip > 0));
    }
    // A label must not claim a later start than the undo has.
    let resumed = args.resume.filter(|id| id.after <= preview.undoes_after);
    let id = resumed.unwrap_or_else(|| UndoId::new(preview.undoes_after, revisions.now));
    // With `--keep-after`, the user has seen the warnings, or has chosen the interval.
    let applies = args.yes && !(is_risky && has_selection && args.keep_after.is_none());
    if scope.records == Records::Labels && (applies || resumed.is_some()) {
        commands.same_plan.add(&format!(" --resume={id}"));
    }
    if !applies {
        preview
            .print_next_step(context, &commands, args.in_batches)
            .await?;
        return Ok(failure_if(args.yes));
    }
    let run = Run {
        context,
        local_data,
        scope: &scope,
        commands: &commands,
        cluster_id: plan.cluster_id(),
        revisions,
        label: id.into(),
    };
    run.write(preview, args.in_batches).await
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
