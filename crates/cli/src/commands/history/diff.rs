//! `diff`: shows how values have changed since a time or a revision, or how they differ from a file.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use pontoon_proto::pb::mvccpb::KeyValue;
use serde_json::json;
use similar::TextDiff;

use super::differences::{Difference, Differences};
use super::key_file::{KeyFile, is_drift};
use super::pairs::Pairs;
use super::{Keys, Record, count_keys, resolve};
use crate::commands::KeyRange;
use crate::kubernetes::compression::decompress;
use crate::terminal::context::Context;
use crate::terminal::error::{CommandError, failure_if};
use crate::terminal::format::{Style, as_text, json_kv, key_label};
use crate::terminal::output;
use crate::terminal::time::Time;

/// After this long on one value, the diff is still correct, but may not be the shortest.
const DIFF_TIMEOUT: Duration = Duration::from_secs(1);

const EXAMPLES: &str = "\
With --file, the exit code is 0 if the cluster matches the file, 1 if it differs, and higher after an error. Keys \
that have a lease and are not in the file are ignored.

Examples:
  pontoon diff app/ --prefix --since 15m
  pontoon diff app/config --rev 17
  pontoon diff app/ --prefix --since 09:14 -w json     one line per key
  pontoon diff --file app.yaml";

/// Compare the keys with an earlier time, a revision or a file
#[derive(clap::Args)]
#[group(skip)]
#[command(after_help = EXAMPLES, group = clap::ArgGroup::new("then").required(true))]
#[command(mut_arg("key", |key| key.required_unless_present("file")))]
pub struct Args {
    #[command(flatten)]
    keys: Keys,
    /// Compare with this time, such as 15m, 09:14 or 2026-12-19T09:14:00Z
    #[arg(long, value_name = "TIME", group = "then")]
    since: Option<Time>,
    /// Compare with this revision
    #[arg(long, value_name = "N", group = "then", value_parser = clap::value_parser!(i64).range(1..))]
    rev: Option<i64>,
    /// Compare with this file from export; - for standard input
    #[arg(long, value_name = "FILE", group = "then", conflicts_with_all = ["key", "prefix"])]
    file: Option<PathBuf>,
    /// With --file: ignore the prefix's other keys, as apply does without --prune
    #[arg(long, conflicts_with_all = ["since", "rev"])]
    ignore_extra: bool,
}

pub async fn run(context: &Context, args: Args) -> Result<ExitCode, CommandError> {
    context.require_simple_or_json()?;
    match &args.file {
        Some(path) => {
            let drift = compare_with_file(context, path, !args.ignore_extra).await;
            drift.map(failure_if).map_err(CommandError::unlike_missing_key)
        }
        None => compare_with_past(context, args).await.map(|()| ExitCode::SUCCESS),
    }
}

/// Prints the changes that would make the cluster match the file, and returns whether there are any.
async fn compare_with_file(
    context: &Context,
    path: &Path,
    counts_extra_keys: bool,
) -> Result<bool, CommandError> {
    let file = KeyFile::read(path)?;
    let now = Pairs::at(&context.client, &KeyRange::of_prefix(file.prefix.clone()), 0).await?;
    let revision = now.revision();
    let mut differences = Differences {
        then: Pairs::of_backup(file.state()),
        now,
    };
    let mut count = 0;
    let mut extra = 0;
    while let Some(difference) = differences.next().await? {
        if !is_drift(&difference, counts_extra_keys) {
            continue;
        }
        count += 1;
        extra += usize::from(difference.then.is_none());
        let record = Record(json!({
            "now": difference.now.as_ref().map(json_kv),
            "file": difference.then.as_ref().map(json_kv),
        }));
        context.print(
            describe(&difference.reversed(), context.style).into_bytes(),
            &record,
        )?;
    }
    let mut summary = match count {
        0 => format!("The cluster matches the file at revision {revision}"),
        _ => format!(
            "The cluster differs from the file in {} at revision {revision}",
            count_keys(count)
        ),
    };
    if extra > 0 {
        summary += &format!(
            "; --ignore-extra omits the {} that the file lacks",
            count_keys(extra)
        );
    }
    output::error_line(summary);
    Ok(count > 0)
}

async fn compare_with_past(context: &Context, args: Args) -> Result<(), CommandError> {
    let revision = match args.since {
        Some(time) => resolve::revision_at(context, time).await?,
        None => args.rev.expect("clap requires --since, --rev or --file"),
    };
    let range = args.keys.range();
    let mut differences = Differences {
        then: Pairs::at(&context.client, &range, revision).await?,
        now: Pairs::at(&context.client, &range, 0).await?,
    };
    let mut count = 0;
    while let Some(difference) = differences.next().await? {
        if value(&difference.then) == value(&difference.now) {
            continue;
        }
        count += 1;
        let record = Record(json!({
            "then": difference.then.as_ref().map(json_kv),
            "now": difference.now.as_ref().map(json_kv),
        }));
        context.print(describe(&difference, context.style).into_bytes(), &record)?;
    }
    output::error_line(format!(
        "{} changed between revisions {revision} and {}",
        count_keys(count),
        differences.now.revision()
    ));
    if count == 0 {
        args.keys.suggest_prefix();
    }
    Ok(())
}

fn value(pair: &Option<KeyValue>) -> Option<&[u8]> {
    pair.as_ref().map(|pair| &pair.value[..])
}

/// Returns a unified diff, or a summary line if either value is binary or a Kubernetes Secret.
fn describe(difference: &Difference, style: Style) -> String {
    let Difference { key, then, now } = difference;
    let objects = difference.objects();
    let key = key_label(key, style);
    let is_secret = objects
        .iter()
        .flatten()
        .flatten()
        .any(|object| object.is("Secret"));
    let contents = [then, now].map(|pair| decompress(value(pair).unwrap_or_default()).ok());
    // An API server that starts or stops compressing rewrites an object without changing it.
    let is_rewritten =
        contents[0] == contents[1] && value(then) != value(now) && then.is_some() && now.is_some();
    let is_shown = objects.is_ok() && !is_secret && !is_rewritten;
    let texts = contents
        .each_ref()
        .map(|bytes| bytes.as_deref().and_then(as_text).filter(|_| is_shown));
    let [Some(old), Some(new)] = texts else {
        if let Some(change) = describe_objects(difference) {
            return format!("{change}: {key}\n");
        }
        let size = |pair| value(pair).map_or("absent".to_string(), |value| format!("{} bytes", value.len()));
        return format!("Binary value {key} differs: {} -> {}\n", size(then), size(now));
    };
    let label = |pair: &Option<KeyValue>| match pair {
        Some(pair) if pair.mod_revision == 0 => format!("{key}\tfile"),
        Some(pair) => format!("{key}\trevision {}", pair.mod_revision),
        None => format!("{key}\tabsent"),
    };
    // Most values have no final newline, so mention it only if it was added or removed.
    let newline_changed = then.is_some() && now.is_some() && old.ends_with('\n') != new.ends_with('\n');
    let diff = TextDiff::configure().timeout(DIFF_TIMEOUT).diff_lines(old, new);
    let hunks = diff
        .unified_diff()
        .missing_newline_hint(newline_changed)
        .to_string();
    format!("--- {}\n+++ {}\n{hunks}", label(then), label(now))
}

/// Such as "Deployment shop/web was deleted".
fn describe_objects(difference: &Difference) -> Option<String> {
    let (object, change) = match difference.objects() {
        Err(reason) => return Some(format!("A Kubernetes object that is {reason} differs")),
        Ok([None, None]) => return None,
        Ok([None, Some(now)]) => (now, "was created"),
        Ok([Some(then), None]) => (then, "was deleted"),
        Ok([Some(then), Some(now)]) if then.uid != now.uid => (now, "was created again, with another UID"),
        Ok([Some(_), Some(now)]) if now.is_being_deleted => (now, "is being deleted"),
        Ok([Some(_), Some(now)]) => (now, "was changed"),
    };
    Some(format!("{object} {change}"))
}
