//! `restore-namespace`: restores a Kubernetes namespace as it was before its deletion began.
//!
//! It finds that revision in the history of the Namespace object, reads the state then and now ([`source`]), and
//! writes the [`plan`] with one object per revision. It never modifies an existing object, so an interrupted run is
//! finished by planning again. The controller manager must be stopped ([`controller_manager`]).

mod controller_manager;
mod plan;
mod source;

use std::path::PathBuf;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use pontoon_client::Client;
use serde_json::json;

use self::plan::{Action, Namespace, Plan, Refusal, Step};
use self::source::{Source, Target};
use super::backup_source;
use super::policy::Leases;
use super::report::print_error;
use super::undo_id::UndoId;
use super::writer::{Failure, Write, Writer};
use crate::commands::history::Record;
use crate::commands::{ArchiveOptions, LocalData};
use crate::kubernetes::Address;
use crate::terminal::context::Context;
use crate::terminal::error::CommandError;
use crate::terminal::output;

const HELP: &str = "\
Prints a plan, and applies it with --yes. Stop kube-controller-manager on every control plane node first. The \
objects keep their UIDs. Events are left out, and nothing outside the namespace is written. The plan lists the \
cluster-wide objects that the namespace needs and that are gone, such as volumes. With --yes, the exit code is 1 if \
any object is skipped.

Examples:
  pontoon restore-namespace shop                      print the plan
  pontoon restore-namespace shop --archive /var/backups/pontoon --yes
  pontoon restore-namespace shop --from backup.db --yes";

/// Restore a Kubernetes namespace as it was before its deletion began
#[derive(clap::Args)]
#[group(skip)]
#[command(after_help = HELP)]
pub struct Args {
    /// The name of the namespace
    #[arg(value_parser = parse_name)]
    name: String,
    /// Restore the objects of this revision, instead of those before the latest deletion
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i64).range(1..))]
    rev: Option<i64>,
    /// Restore the objects in this backup file
    #[arg(long, value_name = "FILE", conflicts_with_all = ["rev", "archive"])]
    from: Option<PathBuf>,
    /// Read compacted history from this archive: a directory, or s3://BUCKET/PREFIX
    #[arg(long, value_name = "LOCATION")]
    archive: Option<String>,
    #[command(flatten)]
    archive_options: ArchiveOptions,
    /// The API server's --etcd-prefix
    #[arg(long, value_name = "PREFIX", default_value = "/registry")]
    etcd_prefix: String,
    /// Restore the missing objects although the namespace is active, as after an interrupted run
    #[arg(long)]
    resume: bool,
    /// Fail unless the endpoints belong to the cluster with this hexadecimal ID; required to apply the backup
    /// of another cluster
    #[arg(long, value_name = "ID", value_parser = backup_source::parse_cluster_id)]
    cluster_id: Option<u64>,
    /// Apply the plan
    #[arg(long)]
    yes: bool,
}

fn parse_name(text: &str) -> Result<String, &'static str> {
    let is_valid = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    if text.is_empty() || !text.bytes().all(is_valid) {
        return Err("the name of a namespace has only lowercase letters, digits and hyphens");
    }
    Ok(text.to_string())
}

pub async fn run(context: &Context, args: Args, local_data: &dyn LocalData) -> Result<(), CommandError> {
    context.require_simple_or_json()?;
    if args.archive.is_none() {
        args.archive_options.reject()?;
    }
    let client = &context.client;
    let namespace = Namespace::new(&args.etcd_prefix, &args.name);
    output::error_line(controller_manager::MUST_BE_STOPPED);
    let source = Source::new(client, local_data, &args, &namespace).await?;
    // This comes first, because a compaction can pass the revision at any time.
    let Target {
        state: then,
        warnings,
    } = source.target().await?;
    if args.yes {
        controller_manager::check_stopped(client, &namespace.prefix).await?;
    }
    let now = source.current().await?;
    let plan = Plan::new(&namespace, &then, &now, args.resume);
    let plan = plan.map_err(|refusal| refusal_error(refusal, &args, then.revision))?;
    let printed = print_plan(context, &plan, &args.name, then.revision);
    printed.map_err(|error| print_error(error, "cannot print the plan, so nothing was written"))?;
    for warning in warnings {
        output::error_line(format!("warning: {warning}"));
    }

    let same_plan = match (&args.from, args.rev) {
        (None, None) => format!("--rev {} ", then.revision),
        _ => String::new(),
    };
    if plan.writes().next().is_none() {
        output::error_line("Nothing to restore.");
    } else if args.yes {
        let finish = format!("run this command again with {same_plan}--resume");
        output::error_line(format!("If the restore is interrupted, {finish}."));
        let labeled = client.with_label(&UndoId::new(0, now.revision).label());
        let applied = apply(&labeled, &plan, now.revision).await;
        let revision = applied.map_err(|mut error| {
            error.message += &format!("\nThe restore is incomplete. To finish it, {finish}.");
            error
        })?;
        let objects = plan.writes().count();
        let line = format!("Restored {objects} objects, up to revision {revision}");
        context.print_line(
            line,
            &Record(json!({"applied": {"objects": objects, "revision": revision}})),
        )?;
        if plan.gone.is_empty() {
            output::error_line("You can start the controller manager again.");
        }
    } else {
        output::error_line(format!(
            "Nothing was written. To apply this plan, add {same_plan}--yes."
        ));
    }
    let skipped = plan
        .steps
        .iter()
        .filter(|step| matches!(step.action, Action::Skip(_)));
    match skipped.count() {
        skipped @ 1.. if args.yes => Err(CommandError::other(format!(
            "the namespace is incomplete: {skipped} of its objects could not be restored, as the plan lists"
        ))),
        _ => Ok(()),
    }
}

fn refusal_error(refusal: Refusal, args: &Args, revision: i64) -> CommandError {
    let name = &args.name;
    let same_state = match args.from {
        Some(_) => "this backup".to_string(),
        None => format!("--rev {revision}"),
    };
    CommandError::other(match refusal {
        Refusal::DidNotExist => format!("namespace {name} did not exist at revision {revision}"),
        Refusal::WasBeingDeleted => format!(
            "namespace {name} already had a deletionTimestamp at revision {revision}; select an earlier revision \
             or backup"
        ),
        Refusal::CreatedAgain => format!(
            "namespace {name} has been created again with another UID, so nothing was written; save what you need \
             from it, delete it with kubectl, and then run this command with {same_state}"
        ),
        Refusal::IsActive => format!(
            "namespace {name} exists and is active, so nothing was written; to restore the objects that it lacks, \
             as after an interrupted restore, add --resume"
        ),
    })
}

fn print_plan(context: &Context, plan: &Plan<'_>, name: &str, revision: i64) -> Result<(), CommandError> {
    let print = |action: &str, step: &Step<'_>, reason: Option<&String>| {
        let object = step.stored.object.to_string();
        let detail = reason.map(|reason| format!("  ({reason})")).unwrap_or_default();
        let record =
            json!({"action": action, "key": STANDARD.encode(step.key), "object": object, "reason": reason});
        context.print_line(format!("{action:<7}  {object}{detail}"), &Record(record))
    };
    let (mut keep, mut skip) = (0, 0);
    for step in &plan.steps {
        match &step.action {
            Action::Create => print("create", step, None)?,
            Action::Replace(_) => print("replace", step, None)?,
            Action::Keep => keep += 1,
            Action::Skip(reason) => {
                skip += 1;
                print("skip", step, Some(reason))?;
            }
        }
    }
    for (object, reason) in &plan.gone {
        let record = json!({"action": "gone", "object": object, "reason": reason});
        context.print_line(format!("gone     {object}  ({reason})"), &Record(record))?;
    }
    let restore = plan.writes().count();
    let line = format!(
        "Plan to restore namespace {name} at revision {revision}: {restore} to restore, {keep} still present, \
         {skip} skipped"
    );
    let totals = json!({"target_revision": revision, "restore": restore, "keep": keep, "skip": skip});
    context.print_line(line, &Record(json!({"plan": totals})))?;
    if !plan.gone.is_empty() {
        output::error_line(
            "warning: this command does not restore the objects that are gone. Bring them back before you start the \
             controller manager. An owner must keep its UID, so use pontoon revert on its key. A revert does not \
             bring back the data of a deleted volume.",
        );
    }
    let mut addresses = plan.writes().flat_map(|step| &step.stored.object.addresses);
    if addresses.any(|address| matches!(address, Address::NodePort(_))) {
        output::error_line(
            "The API servers reserve restored node ports only within three minutes. Until then, create no Service \
             that needs one.",
        );
    }
    Ok(())
}

/// Returns the revision of the last write. Stops at the first conflict, because later objects may depend on that one.
async fn apply(client: &Client, plan: &Plan<'_>, planned_at: i64) -> Result<i64, CommandError> {
    let mut revision = planned_at;
    for step in plan.writes() {
        let commit = async |value, expected_revision, absent_since| {
            let write = Write {
                key: step.key.clone(),
                value,
                lease: 0,
                expected_revision,
            };
            let object = &step.stored.object;
            match Writer::new(client, absent_since, Leases::Skip)
                .commit(&[write])
                .await
            {
                Ok(committed) if committed.raced.is_empty() => Ok(committed.revision),
                Ok(_) | Err(Failure::Conflict) => Err(CommandError::other(format!(
                    "{object} changed during the restore"
                ))),
                Err(Failure::TooLarge(_)) => Err(CommandError::other(format!(
                    "{object} exceeds the members' --max-request-bytes"
                ))),
                Err(Failure::Request(error)) => Err(error.into()),
            }
        };
        let absent_since = match step.action {
            Action::Replace(mod_revision) => commit(None, mod_revision, planned_at).await?,
            _ => planned_at,
        };
        revision = commit(Some(step.stored.value.clone()), 0, absent_since).await?;
    }
    Ok(revision)
}
