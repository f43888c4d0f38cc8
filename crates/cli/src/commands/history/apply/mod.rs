//! `apply`: makes the keys of a prefix match a [key file](super::key_file).
//!
//! It is a [revert](super::revert) whose target is the file, and so has the same plan, guards and batches. Its
//! writes have a label ([`deployment`]), by which a revert undoes them.

mod deployment;

use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::process::ExitCode;

use self::deployment::Deployment;
use super::key_file::KeyFile;
use super::pairs::Pairs;
use super::revert::backup_source::parse_cluster_id;
use super::revert::command_line::{CommandLines, Line, RunLabel, option};
use super::revert::history::Records;
use super::revert::plan::{Current, Plan, Scope, Target};
use super::revert::policy::Leases;
use super::revert::preview::Preview;
use super::revert::run::Run;
use super::revert::selection::Selection;
use crate::commands::{KeyRange, LocalData};
use crate::terminal::context::Context;
use crate::terminal::error::{CommandError, failure_if};
use crate::terminal::format::quote;
use crate::terminal::global_options::GlobalOptions;
use crate::terminal::output;

const HELP: &str = "\
Prints a plan, and applies it with --yes. The plan is one transaction, which fails if one of its keys changes in \
the meantime. A key that has a lease is never written or deleted. With --yes, the exit code is 1 if any key is \
skipped. The last line is the command that undoes the deployment.

The file is YAML or JSON, as export prints it:
  prefix: app/
  keys:
    app/db/host: db-1

Examples:
  pontoon apply app.yaml                   print the plan
  pontoon apply app.yaml --prune --yes";

/// Write the keys of a file from export
#[derive(clap::Args)]
#[group(skip)]
#[command(after_help = HELP)]
pub struct Args {
    /// The file; - for standard input
    file: PathBuf,
    /// Also delete the other keys of the file's prefix, unless they have a lease
    #[arg(long)]
    prune: bool,
    /// Skip keys that have changed after this revision, such as that of a plan you have reviewed
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i64).range(1..))]
    keep_after: Option<i64>,
    /// Fail unless the file's keys and values have this digest, as in the command that a plan prints
    #[arg(long, value_name = "HEX", value_parser = |text: &str| u64::from_str_radix(text, 16))]
    digest: Option<u64>,
    /// Use as many transactions as the plan needs; the deployment is then not atomic
    #[arg(long)]
    in_batches: bool,
    /// Fail unless the endpoints belong to the cluster with this hexadecimal ID
    #[arg(long, value_name = "ID", value_parser = parse_cluster_id)]
    cluster_id: Option<u64>,
    /// Apply the plan
    #[arg(long)]
    yes: bool,
}

pub async fn run(
    context: &Context,
    global: &GlobalOptions,
    args: Args,
    local_data: &dyn LocalData,
) -> Result<ExitCode, CommandError> {
    context.require_simple_or_json()?;
    let client = &context.client;
    let file = KeyFile::read(&args.file)?;
    let digest = file.digest();
    if args.digest.is_some_and(|reviewed| reviewed != digest) {
        return Err(CommandError::other(format!(
            "{} has changed since the plan was printed, so nothing was written; to review a new plan, omit --digest, \
             --keep-after and --yes",
            args.file.display()
        )));
    }
    if args.prune {
        check_prune(context, &args, &file).await?;
    }
    let prefix = file.prefix.clone();
    let range = KeyRange::of_prefix(prefix.clone());
    let scope = Scope {
        records: Records::of(client, &range).await?.0,
        range,
        target: Target::File {
            file,
            prunes: args.prune,
        },
        keep_after: args.keep_after,
        selection: Selection::default(),
        leases: Leases::Skip,
        is_resumed: false,
    };
    let current = Current {
        revision: 0,
        cluster_id: args.cluster_id,
    };
    let mut plan = Plan::new(client, local_data, &scope, current).await?;
    let (cluster_id, revisions) = (plan.cluster_id(), plan.revisions());
    let preview = Preview::print(context, &scope, &mut plan, args.yes).await?;
    let writes = preview.totals.writes();
    if writes == 0 {
        match preview.totals.skip {
            0 => output::error_line("Nothing to apply."),
            _ => preview.print_all_skipped(),
        }
        return Ok(failure_if(args.yes && preview.totals.skip > 0));
    }

    let mut commands = CommandLines {
        same_plan: Line::new("apply", args.file.as_os_str().as_bytes(), global, cluster_id),
        revert: Line::new("revert", &prefix, global, cluster_id),
        undo_options: if args.in_batches || preview.undo_needs_batches() {
            " --in-batches --yes"
        } else {
            " --yes"
        },
    };
    commands.revert.add(" --prefix");
    if args.prune {
        commands.same_plan.add(" --prune");
    }
    commands.same_plan.add(&format!(
        " --keep-after {} --digest={digest:016x}",
        revisions.keep_after
    ));
    if let Some(label) = &global.write_label {
        commands
            .same_plan
            .add(&option("write-label", label.as_str().as_bytes()));
    }
    if !args.yes {
        preview
            .print_next_step(context, &commands, args.in_batches)
            .await?;
        return Ok(ExitCode::SUCCESS);
    }

    // With and without `--prune`, one file makes two different deployments.
    let new = Deployment::new(revisions.keep_after, writes, digest ^ u64::from(args.prune));
    let label = match &global.write_label {
        Some(label) => RunLabel {
            label: label.clone(),
            // Another deployment may have used the label since the reviewed plan.
            planned_at: revisions.now,
            is_shared: true,
        },
        None if args.in_batches && scope.records == Records::Labels => {
            let interrupted = new
                .interrupted_run(client, &scope.range, preview.last_key.clone())
                .await?;
            interrupted.unwrap_or(new).into()
        }
        None => new.into(),
    };
    let run = Run {
        context,
        local_data,
        scope: &scope,
        commands: &commands,
        cluster_id,
        revisions,
        label,
    };
    run.write(preview, args.in_batches).await
}

/// Refuses the two mistakes with which `--prune` would delete keys that the file is not about.
async fn check_prune(context: &Context, args: &Args, file: &KeyFile) -> Result<(), CommandError> {
    let (name, prefix) = (args.file.display(), quote(&file.prefix));
    if file.pairs.is_empty() {
        return Err(CommandError::invalid_input(format!(
            "{name} has no keys, so --prune would delete all keys of the prefix {prefix}; if you intend that, use \
             pontoon del --prefix"
        )));
    }
    // The prefix `app` may be meant as `app/`, but it also selects `apple/`.
    let folder = [&file.prefix[..], b"/"].concat();
    let is_in_folder = |key: &[u8]| key == file.prefix || key.starts_with(&folder);
    if file.prefix.ends_with(b"/") || !file.pairs.keys().all(|key| is_in_folder(key)) {
        return Ok(());
    }
    let mut current = Pairs::at(&context.client, &KeyRange::of_prefix(file.prefix.clone()), 0).await?;
    while let Some(pair) = current.next().await? {
        if pair.lease == 0 && !is_in_folder(&pair.key) {
            return Err(CommandError::invalid_input(format!(
                "{name}: the prefix {prefix} also selects the key {}, which --prune would delete; end the prefix \
                 with a slash, or delete that key with pontoon del",
                quote(&pair.key)
            )));
        }
    }
    Ok(())
}
