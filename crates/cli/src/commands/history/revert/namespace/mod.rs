//! `restore-namespace`: restores a Kubernetes namespace as it was before its deletion began.
//!
//! It finds that revision in the history of the Namespace object, reads the state then and now, and writes the
//! [`plan`] with one object per revision. It never modifies an existing object, so an interrupted run is finished by
//! planning again. The controller manager must be stopped ([`controller_manager`]).

mod controller_manager;
mod plan;

use std::path::PathBuf;
use std::process::ExitCode;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use pontoon_client::Client;
use pontoon_proto::input::ClusterSelector;
use serde_json::json;

use self::plan::{Action, Namespace, Plan, Refusal, State, Step};
use super::cautions::unreadable_error;
use super::policy::Leases;
use super::undo_id::UndoId;
use super::writer::{Failure, Write, Writer};
use crate::commands::history::namespace_deletions::Versions;
use crate::commands::history::pairs::Pairs;
use crate::commands::history::{Record, key_span, service_error};
use crate::commands::{ArchiveOptions, ArchiveQuery, IntervalQuery, KeyRange, LocalData, Point};
use crate::terminal::args::prefix_range;
use crate::terminal::context::Context;
use crate::terminal::error::CommandError;
use crate::terminal::format::key_label;
use crate::terminal::output;

const HELP: &str = "\
Prints a plan, and applies it with --yes. Stop kube-controller-manager on every control plane node first. The \
objects keep their UIDs. Events are left out, and nothing outside the namespace is written. The plan lists the \
cluster-wide objects that the namespace needs and that are gone, such as volumes.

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

pub async fn run(
    context: &Context,
    args: Args,
    local_data: &impl LocalData,
) -> Result<ExitCode, CommandError> {
    Record::check_format(context)?;
    if args.archive.is_none() {
        args.archive_options.reject()?;
    }
    let client = &context.client;
    let namespace = Namespace::new(&args.etcd_prefix, &args.name);
    output::error_line(controller_manager::MUST_BE_STOPPED);
    let (key, range_end) = prefix_range(namespace.prefix.clone().into());
    let source = Source {
        client,
        local_data,
        args: &args,
        namespace: &namespace,
        range: KeyRange { key, range_end },
    };
    // This comes first, because a compaction can pass the revision at any time.
    let then = source.state_to_restore().await?;
    if args.yes {
        controller_manager::check_stopped(client, &namespace.prefix).await?;
    }
    let now = source.read(Pairs::at(client, &source.range, 0).await?).await?;
    let plan = Plan::new(&namespace, &then, &now, args.resume);
    let plan = plan.map_err(|refusal| refusal_error(refusal, &args, then.revision))?;
    let printed = print_plan(context, &plan, &args.name, then.revision);
    printed.map_err(|error| super::print_error(error, "cannot print the plan, so nothing was written"))?;

    let same_plan = match args.from {
        Some(_) => String::new(),
        None if args.rev.is_some() => String::new(),
        None => format!("--rev {} ", then.revision),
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
        output::error_line("You can start the controller manager again.");
    } else {
        output::error_line(format!(
            "Nothing was written. To apply this plan, add {same_plan}--yes."
        ));
    }
    Ok(ExitCode::SUCCESS)
}

/// Reads the states of the namespace from the cluster, an archive or a backup.
struct Source<'a, L> {
    client: &'a Client,
    local_data: &'a L,
    args: &'a Args,
    namespace: &'a Namespace,
    /// All keys of the API server.
    range: KeyRange,
}

impl<L: LocalData> Source<'_, L> {
    async fn state_to_restore(&self) -> Result<State, CommandError> {
        let is_relevant = |key: &[u8]| self.namespace.is_relevant(key);
        if let Some(file) = &self.args.from {
            let pairs = self.local_data.backup_pairs(file, &is_relevant)?;
            return self.read(Pairs::of_backup(pairs)).await;
        }
        let key = Bytes::from(self.namespace.key.clone());
        let own_range = key_span(&key, &key);
        let cluster_id = Pairs::at(self.client, &own_range, 0).await?.cluster_id();
        let cluster_id = cluster_id.unwrap_or_default();
        let mut options = self.args.archive_options.clone();
        options.cluster.get_or_insert(ClusterSelector {
            id: cluster_id,
            timeline: None,
        });
        let mut versions = Versions::read(self.client, own_range.clone())
            .await
            .map_err(service_error)?;
        let compacted = versions.compacted;
        let is_retained = |revision: Option<i64>| revision.is_some_and(|revision| revision >= compacted);
        let before_deletion = |versions: &Versions| versions.deletions().last().map(|last| last.began - 1);
        // The archive may not have the newest revisions yet.
        let archive = self.args.archive.as_ref();
        let archive = archive.filter(|_| !is_retained(self.args.rev.or(before_deletion(&versions))));
        if let (Some(location), None) = (archive, self.args.rev) {
            let query = ArchiveQuery {
                location,
                options: &options,
                range: &own_range,
                limit: usize::MAX,
                min_time_ms: None,
                is_selected: &|_| true,
            };
            for change in self.local_data.archived_changes(&query).await? {
                versions.add(change);
            }
        }
        let revision = self.args.rev.or(before_deletion(&versions));
        if archive.is_none() && !is_retained(revision) && compacted > 1 && versions.unreadable.is_none() {
            return Err(CommandError::other(format!(
                "the history up to revision {compacted} is compacted, so the cluster cannot restore namespace {}; add \
                 --archive LOCATION, or --from with a backup",
                self.args.name
            )));
        }
        let revision = revision.ok_or_else(|| match versions.unreadable {
            Some(reason) => unreadable_error(&key, reason),
            None => CommandError::other(format!(
                "no deletion of namespace {} was found at the key {}",
                self.args.name, self.namespace.key
            )),
        })?;
        if let ([.., earlier, _], None) = (&versions.deletions()[..], self.args.rev) {
            output::error_line(format!(
                "This namespace was deleted more than once. For the deletion before the latest, add --rev {}.",
                earlier.began - 1
            ));
        }
        let Some(location) = archive else {
            return self
                .read(Pairs::at(self.client, &self.range, revision).await?)
                .await;
        };
        let query = IntervalQuery {
            location,
            options: &options,
            range: &self.range,
            start: Point::Revision(revision),
            cluster_id,
        };
        let pairs = self.local_data.archived_pairs(&query, &is_relevant).await?;
        self.read(Pairs::of_backup(pairs)).await
    }

    async fn read(&self, mut pairs: Pairs<'_>) -> Result<State, CommandError> {
        let mut state = State::new(pairs.revision());
        while let Some(pair) = pairs.next().await? {
            let added = state.add(self.namespace, &pair);
            added.map_err(|reason| unreadable_error(&pair.key, reason))?;
        }
        Ok(state)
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
    let (mut keep, mut skip, mut gone) = (0, 0, Vec::new());
    for step in &plan.steps {
        match &step.action {
            Action::Create => print("create", step, None)?,
            Action::Replace(_) => print("replace", step, None)?,
            Action::Keep => keep += 1,
            Action::Skip(reason) => {
                skip += 1;
                print("skip", step, Some(reason))?;
            }
            Action::Gone(reason) => {
                gone.push(key_label(step.key, context.style));
                print("gone", step, Some(reason))?;
            }
        }
    }
    let restore = plan.writes().count();
    let line = format!(
        "Plan to restore namespace {name} at revision {revision}: {restore} to restore, {keep} still present, \
         {skip} skipped"
    );
    let totals = json!({"target_revision": revision, "restore": restore, "keep": keep, "skip": skip});
    context.print_line(line, &Record(json!({"plan": totals})))?;
    if let Some(key) = gone.first() {
        output::error_line(format!(
            "warning: the cluster-wide objects that are gone will not be restored. Create them again before you \
             start the controller manager, or revert their keys, such as {key}. A revert does not bring back the \
             data of a deleted volume."
        ));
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
