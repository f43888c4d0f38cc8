//! `history`: lists the versions of a key or prefix, from the cluster or from an archive.

use std::process::ExitCode;

use pontoon_proto::pb::pontoon::client::{Change, ListHistoryRequest, ListHistoryResponse};

use super::{Keys, resolve, service_error};
use crate::commands::{ArchiveOptions, ArchiveQuery, LocalData};
use crate::terminal::context::Context;
use crate::terminal::error::CommandError;
use crate::terminal::format::history_lines;
use crate::terminal::output;
use crate::terminal::time::Time;

const EXAMPLES: &str = "\
Examples:
  pontoon history app/db/host
  pontoon history app/ --prefix --since 1h
  pontoon history app/db/host -w json          with whole values
  pontoon history app/db/host --archive /var/backups/pontoon";

/// Show who changed a key and when, newest first
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    #[command(flatten)]
    keys: Keys,
    /// Only changes since this time, such as 15m, 09:14 or 2026-12-19T09:14:00Z
    #[arg(long, value_name = "TIME")]
    since: Option<Time>,
    /// Maximum number of changes
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
    /// Read this archive instead of the cluster: a directory, or s3://BUCKET/PREFIX
    #[arg(long, value_name = "LOCATION")]
    archive: Option<String>,
    #[command(flatten)]
    archive_options: ArchiveOptions,
}

pub async fn run(
    context: &Context,
    args: Args,
    local_data: &impl LocalData,
) -> Result<ExitCode, CommandError> {
    let mut min_revision = 0;
    let mut history = match &args.archive {
        Some(location) => read_archive(local_data, location, &args).await?,
        None if args.archive_options != ArchiveOptions::default() => {
            return Err(CommandError::bad_arguments(
                "the options for reading an archive require --archive",
            ));
        }
        None => {
            if let Some(since) = args.since {
                min_revision = resolve::first_revision_since(context, since).await?.unwrap_or(0);
            }
            read_cluster(context, &args, min_revision).await?
        }
    };
    // Both sources return one change more than the limit, if there is one.
    history.more = history.changes.len() > args.limit as usize;
    history.changes.truncate(args.limit as usize);
    let lines = history_lines(&history.changes, args.keys.prefix, context.style);
    context.print(lines.into_bytes(), &history)?;
    if history.changes.is_empty() {
        output::error_line("no changes found");
        args.keys.suggest_prefix();
    }
    print_notes(&history, min_revision);
    Ok(ExitCode::SUCCESS)
}

async fn read_cluster(
    context: &Context,
    args: &Args,
    min_revision: i64,
) -> Result<ListHistoryResponse, CommandError> {
    let range = args.keys.range();
    let mut request = ListHistoryRequest {
        key: range.key,
        range_end: range.range_end,
        limit: i64::from(args.limit) + 1,
        min_revision,
        ..ListHistoryRequest::default()
    };
    // If `--since` precedes the compacted revision, only the stamps show which retained versions are newer.
    let min_time = args.since.filter(|_| min_revision == 0);
    let is_recent = |change: &Change, compacted: i64| {
        let stamped = change.stamp.as_ref().map(|stamp| stamp.time_ms);
        let is_after_compaction = change.kv.as_ref().is_some_and(|kv| kv.mod_revision > compacted);
        is_after_compaction || min_time.is_none_or(|time| stamped >= Some(time.millis))
    };
    let mut history = ListHistoryResponse::default();
    loop {
        let page = context
            .client
            .history(request.clone())
            .await
            .map_err(service_error)?;
        history.header = history.header.or(page.header);
        history.compact_revision = page.compact_revision;
        let is_recent = |change: &Change| is_recent(change, history.compact_revision);
        let has_next_page = page.more && page.changes.iter().all(is_recent);
        request.limit -= page.changes.len() as i64;
        history.changes.extend(page.changes.into_iter().filter(is_recent));
        match history.changes.last() {
            Some(last) if has_next_page && request.limit > 0 => continue_after(&mut request, last),
            _ => return Ok(history),
        }
    }
}

/// Makes `request` select the page that follows the change `last`.
pub(super) fn continue_after(request: &mut ListHistoryRequest, last: &Change) {
    request.before_revision = last.kv.as_ref().map_or(0, |kv| kv.mod_revision);
    request.before_sub_revision = last.sub_revision;
}

async fn read_archive(
    local_data: &impl LocalData,
    location: &str,
    args: &Args,
) -> Result<ListHistoryResponse, CommandError> {
    args.since.map(resolve::reject_future).transpose()?;
    let query = ArchiveQuery {
        location,
        options: &args.archive_options,
        range: &args.keys.range(),
        limit: args.limit as usize + 1,
        min_time_ms: args.since.map(|since| since.millis),
    };
    Ok(ListHistoryResponse {
        changes: local_data.archived_changes(&query).await?,
        ..ListHistoryResponse::default()
    })
}

/// Reports what the list leaves out.
fn print_notes(history: &ListHistoryResponse, min_revision: i64) {
    if history.changes.iter().any(|change| change.author_hidden) {
        output::error_line("some authors are hidden: only root can see who made other users' changes");
    }
    let compacted = history.compact_revision;
    if history.more {
        output::error_line("there are older changes; raise --limit to see them");
    } else if compacted > min_revision {
        output::error_line(format!(
            "history before revision {compacted} is compacted; if the cluster has an archive, use --archive"
        ));
    }
}
