//! `archive verify`.

use std::path::PathBuf;

use pontoon_archive::files::READ_PATIENCE;
use pontoon_archive::read::checkpoint::Checkpoint;
use pontoon_archive::read::verify::{Kind, Problem, Verified};
use pontoon_cli::terminal::context::Context;
use pontoon_cli::terminal::error::{CommandError, Exit};
use pontoon_cli::terminal::time::Time;
use pontoon_cli::terminal::{format, output};
use serde_json::{Value, json};

use super::{ReadArgs, compare, failure, is_json, load, open, read, selector};

#[derive(clap::Args)]
#[group(skip)]
pub struct Args {
    #[command(flatten)]
    source: ReadArgs,
    /// Also compare the newest restorable state with each endpoint, key by key
    #[arg(long)]
    pub(super) compare_cluster: bool,
    /// Fail if anything that this file covers was altered or removed early; otherwise create or update the
    /// file
    #[arg(long, value_name = "FILE")]
    checkpoint: Option<PathBuf>,
}

pub async fn run(context: &Context, args: Args) -> Result<(), CommandError> {
    let is_json = is_json(context)?;
    let previous = args.checkpoint.as_deref().map(Checkpoint::read).transpose();
    let previous = previous.map_err(failure)?.flatten();
    let name = &args.source.location;
    let archive = open(name, &args.source.options, READ_PATIENCE)?;
    let unreadable = |error: CommandError| CommandError::new(Exit::Io, error.message);
    let listed_ms = Time::now().millis;
    let location = load(&archive, name).await.map_err(unreadable)?;
    let timelines = location
        .matching(selector(&args.source.options))
        .map_err(failure)?;
    // A wrong key is no evidence of damage, unless it fits other files.
    if !location.timelines.iter().any(|it| it.has_key_match)
        && let Some(mismatch) = timelines.iter().find_map(|it| it.key_mismatch.clone())
    {
        return Err(unreadable(failure(mismatch.into())));
    }
    let scratch = std::env::temp_dir();
    let mut verified: Vec<Verified<'_>> = Vec::new();
    for timeline in timelines {
        verified.push(read(&archive, &location, &scratch, |reader| {
            reader.verify(timeline)
        })?);
    }
    let now = load(&archive, name).await.map_err(unreadable)?;
    verified
        .iter_mut()
        .for_each(|verified| verified.ignore_expired(&now));

    let mut problems: Vec<Problem> = verified.iter().flat_map(|it| it.problems.clone()).collect();
    let mut notes: Vec<String> = verified
        .iter()
        .filter(|it| it.problems.is_empty())
        .map(describe)
        .collect();
    if args.compare_cluster {
        let compared = compare::run(context, &archive, &now, selector(&args.source.options)).await;
        compared
            .into_iter()
            .for_each(|result| result.map_or_else(|it| problems.push(it), |it| notes.push(it)));
    }
    let mut is_checkpoint_updated = false;
    // A file that could not be read is no evidence of tampering.
    if let Some(path) = args
        .checkpoint
        .filter(|_| problems.iter().all(|it| it.kind != Kind::Unreadable))
    {
        if let Some(previous) = &previous {
            problems.extend(previous.check(&now, &verified, Time::now().millis));
            for new in verified
                .iter()
                .map(|it| it.timeline.id)
                .filter(|id| !previous.has(*id))
            {
                output::error_line(format!(
                    "warning: timeline {new} is new since the checkpoint; check that a restore, a rollback or a \
                     gap explains it"
                ));
            }
        }
        // A gap stays until it expires, and must not stop the checkpoint from covering newer files.
        is_checkpoint_updated = problems.iter().all(|problem| problem.kind == Kind::Gap);
        if is_checkpoint_updated {
            Checkpoint::of(&location, &verified, listed_ms, previous.as_ref())
                .write(&path)
                .map_err(failure)?;
            let outcome = if previous.is_some() {
                "matches, and was updated"
            } else {
                "was created"
            };
            notes.push(format!("the checkpoint {} {outcome}", path.display()));
        }
    }

    if is_json {
        let problem = |problem: &Problem| json!({"kind": problem.kind.name(), "message": problem.text});
        let summary = json!({
            "ok": problems.is_empty(),
            "clusters": Vec::from_iter(verified.iter().map(timeline_json)),
            "problems": Vec::from_iter(problems.iter().map(problem)),
            "checkpoint_updated": is_checkpoint_updated,
        });
        output::line(summary.to_string())?;
    } else {
        notes.iter().try_for_each(output::line)?;
        problems
            .iter()
            .for_each(|problem| output::error_line(&problem.text));
    }
    conclude(&problems)
}

fn describe(verified: &Verified<'_>) -> String {
    let timeline = verified.timeline;
    let size = format::size(timeline.bytes() as i64);
    format!(
        "cluster {}: {} files ({size}) are intact, with no gaps",
        timeline.id,
        timeline.files()
    )
}

fn timeline_json(verified: &Verified<'_>) -> Value {
    let timeline = verified.timeline;
    json!({
        "cluster_id": timeline.id.cluster.to_string(),
        "timeline": timeline.id.to_string(),
        "files": timeline.files(),
        "bytes": timeline.bytes(),
        "problems": verified.problems.len(),
    })
}

fn conclude(problems: &[Problem]) -> Result<(), CommandError> {
    match problems
        .iter()
        .filter(|problem| problem.kind != Kind::Unreadable)
        .count()
    {
        0 if problems.is_empty() => Ok(()),
        0 => Err(CommandError::new(
            Exit::Io,
            "could not read everything, so the verification is incomplete: fix the cause and run it again",
        )),
        1 => Err(CommandError::other("the archive has 1 problem")),
        count => Err(CommandError::other(format!("the archive has {count} problems"))),
    }
}
