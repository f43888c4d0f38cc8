//! `history`: lists the versions of a key or prefix, from the cluster or from an archive.

use std::collections::HashSet;

use pontoon_proto::message;
use pontoon_proto::pb::pontoon::client::{Change, ListHistoryResponse, RevisionSummary};

use super::by_label::Grouping;
use super::canary::CanaryFilter;
use super::filter::Filter;
use super::namespace_deletions::{Deletion, Versions};
use super::search::Search;
use super::{ADD_PREFIX, HIDDEN_AUTHORS, Keys};
use crate::commands::{ArchiveOptions, ArchiveQuery, KeyRange, LocalData};
use crate::kubernetes::keys;
use crate::terminal::args::prefix_range;
use crate::terminal::context::Context;
use crate::terminal::error::CommandError;
use crate::terminal::format::{OutputFormat, history_lines, summary_lines};
use crate::terminal::output;

const EXAMPLES: &str = "\
Examples:
  pontoon history                              all keys
  pontoon history app/db/host
  pontoon history app/ --prefix --since 1h
  pontoon history --deletes --summary
  pontoon history app/ --prefix --author deploy --since 09:00 --until 09:30
  pontoon history app/ --prefix --by-label
  pontoon history app/ --prefix --label deploy-42
  pontoon history app/db/host -w json          with whole values
  pontoon history app/db/host --archive /var/backups/pontoon";

/// Show who changed a key and when, newest first
#[derive(clap::Args)]
#[command(after_help = EXAMPLES, mut_arg("key", |key| key.help("The key; all keys if omitted")))]
pub struct Args {
    #[command(flatten)]
    keys: Keys,
    #[command(flatten)]
    filter: Filter,
    /// Print one line per revision, with the number of keys that it changed
    #[arg(long, conflicts_with = "archive")]
    summary: bool,
    /// Print one line per label and author, with the number of their changes
    #[arg(long, conflicts_with = "summary")]
    by_label: bool,
    /// Maximum number of changes, or of lines with --summary or --by-label
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
    /// Read this archive instead of the cluster: a directory, or s3://BUCKET/PREFIX
    #[arg(long, value_name = "LOCATION")]
    archive: Option<String>,
    #[command(flatten)]
    archive_options: ArchiveOptions,
}

pub async fn run(context: &Context, args: Args, local_data: &dyn LocalData) -> Result<(), CommandError> {
    args.filter.check()?;
    // One more than the limit shows whether there are older changes.
    let limit = args.limit as usize + 1;
    let mut grouping = Grouping::default();
    let canary = CanaryFilter::new(&args.keys);
    if let Some(location) = &args.archive {
        let has_label = |change: &Change| change.stamp.as_ref().is_some_and(|stamp| !stamp.label.is_empty());
        let query = ArchiveQuery {
            location,
            options: &args.archive_options,
            range: &args.keys.range(),
            limit: if args.by_label { usize::MAX } else { limit },
            min_time_ms: args.filter.since.map(|since| since.millis),
            is_selected: &|change| {
                args.filter.selects_archived(change)
                    && (!args.by_label || has_label(change))
                    && !canary.hides_change(change)
            },
        };
        let changes = local_data.archived_changes(&query).await?.changes;
        let notes = if args.by_label {
            changes.into_iter().for_each(|change| grouping.add_change(change));
            print_labels(context, &args, grouping, 0)?
        } else {
            let history = ListHistoryResponse {
                changes,
                ..ListHistoryResponse::default()
            };
            print_changes(context, &args, history)?
        };
        canary.print_note();
        notes.print(&args, 0);
        return Ok(());
    }
    args.archive_options.reject()?;
    let search = Search::new(context, args.keys.range(), &args.filter, &canary).await?;
    let notes = if args.by_label {
        let found = search.for_each_summary(usize::MAX, |summary| {
            grouping.add_summary(summary);
            true
        });
        let compacted = found.await?.compact_revision;
        print_labels(context, &args, grouping, compacted)?
    } else if args.summary {
        print_summaries(context, &args, &search).await?
    } else {
        print_changes(context, &args, search.changes(limit).await?)?
    };
    canary.print_note();
    notes.print(&args, search.min_revision);
    Ok(())
}

fn print_changes(
    context: &Context,
    args: &Args,
    mut history: ListHistoryResponse,
) -> Result<Notes, CommandError> {
    history.more = history.changes.len() > args.limit as usize;
    history.changes.truncate(args.limit as usize);
    let lines = history_lines(&history.changes, args.keys.is_prefix(), context.style);
    context.print(lines.into_bytes(), &history)?;
    Ok(Notes {
        is_empty: history.changes.is_empty(),
        hides_authors: history.changes.iter().any(|change| change.author_hidden),
        more: history.more,
        compacted: history.compact_revision,
    })
}

/// The deletions of Kubernetes namespaces that each become one line. Formats for programs list every revision.
async fn deletions_to_fold(context: &Context, range: &KeyRange) -> Vec<Deletion> {
    let (key, range_end) = prefix_range(keys::namespace(keys::DEFAULT_PREFIX, "").into());
    if context.format != OutputFormat::Simple || !range.contains(keys::DEFAULT_PREFIX.as_bytes()) {
        return Vec::new();
    }
    // If this read fails, the search reports the reason.
    let versions = Versions::read(&context.client, &KeyRange { key, range_end }).await;
    versions.unwrap_or_default().deletions()
}

async fn print_summaries(context: &Context, args: &Args, search: &Search<'_>) -> Result<Notes, CommandError> {
    let deletions = deletions_to_fold(context, &args.keys.range()).await;
    let deletion_of = |summary: &RevisionSummary| {
        let keys = [&summary.first_key, &summary.last_key];
        (deletions.iter()).find(|deletion| keys.iter().all(|key| deletion.includes(summary.revision, key)))
    };
    let mut listed = HashSet::new();
    let is_new_line = |summary: &RevisionSummary| {
        deletion_of(summary).is_none_or(|deletion| listed.insert((&deletion.name, deletion.began)))
    };
    let mut history = search.summaries(args.limit as usize + 1, is_new_line).await?;
    let next = history.summaries.get(args.limit as usize);
    history.next_before_revision = next.map_or(0, |next| next.revision + 1);
    history.summaries.truncate(args.limit as usize);
    let incident = |summary: &RevisionSummary| deletion_of(summary).map(Deletion::describe);
    let lines = summary_lines(&history.summaries, incident, context.style);
    context.print(lines.into_bytes(), &history)?;
    Ok(Notes {
        is_empty: history.summaries.is_empty(),
        hides_authors: history.summaries.iter().any(|summary| summary.author_hidden),
        more: history.next_before_revision != 0,
        compacted: history.compact_revision,
    })
}

fn print_labels(
    context: &Context,
    args: &Args,
    grouping: Grouping,
    compacted: i64,
) -> Result<Notes, CommandError> {
    let mut groups = grouping.finish();
    let more = groups.0.len() > args.limit as usize;
    groups.0.truncate(args.limit as usize);
    context.print(groups.lines().into_bytes(), &groups)?;
    Ok(Notes {
        is_empty: groups.0.is_empty(),
        hides_authors: groups.0.iter().any(|group| group.author_hidden),
        more,
        compacted,
    })
}

/// The omissions of a list, which are reported on stderr.
struct Notes {
    is_empty: bool,
    hides_authors: bool,
    more: bool,
    compacted: i64,
}

impl Notes {
    fn print(&self, args: &Args, min_revision: i64) {
        if self.is_empty {
            output::error_line(if args.by_label {
                "no changes with a label found"
            } else {
                "no changes found"
            });
            if !args.keys.is_prefix() {
                output::error_line(ADD_PREFIX);
            }
            if !args.filter.writers.authors.is_empty() && args.archive.is_none() {
                output::error_line(HIDDEN_AUTHORS);
            }
        }
        if self.hides_authors {
            output::error_line("some authors are hidden: only root can see who made other users' changes");
        }
        if self.more {
            output::error_line("there are older changes; raise --limit to see them");
        } else if self.compacted > min_revision {
            output::error_line(message::versions_compacted(self.compacted));
        }
    }
}
