//! `archive extract`.

use std::path::PathBuf;
use std::time::Instant;

use pontoon_archive::files::READ_PATIENCE;
use pontoon_archive::read::{Output, Request, Target};
use pontoon_cli::terminal::context::Context;
use pontoon_cli::terminal::error::CommandError;
use pontoon_cli::terminal::time::{Time, format_time};
use pontoon_cli::terminal::{format, output};
use serde_json::json;

use super::{ReadArgs, failure, is_json, load, open, read, selector};

#[derive(clap::Args)]
#[group(skip)]
pub struct Args {
    #[command(flatten)]
    source: ReadArgs,
    /// The time to extract: 15m (ago), 09:14, "2026-12-19 09:14" or RFC 3339 [default: the newest revision]
    #[arg(long, value_name = "TIME", conflicts_with = "rev")]
    at: Option<Time>,
    /// The revision to extract
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i64).range(1..))]
    rev: Option<i64>,
    /// The backup file to write
    file: PathBuf,
}

pub async fn run(context: &Context, args: Args) -> Result<(), CommandError> {
    let started = Instant::now();
    let is_json = is_json(context)?;
    let at = args.at.map(|time| Target::Time(time.millis));
    let request = Request {
        target: at.or(args.rev.map(Target::Revision)).unwrap_or(Target::Latest),
        cluster: selector(&args.source.options),
        cluster_flag: "--cluster",
        restore_at: None,
        now_ms: Time::now().millis,
    };
    let destination = Output::new(&args.file).map_err(failure)?;
    let archive = open(&args.source.location, &args.source.options, READ_PATIENCE)?;
    let location = load(&archive, &args.source.location).await?;
    let (extracted, bytes) = read(&archive, &location, destination.directory(), |reader| {
        let extracted = reader.extract(&request)?;
        let bytes = destination.publish(&extracted.database)?;
        Ok((extracted, bytes))
    })?;

    let revision = extracted.revision;
    let timeline = extracted.timeline;
    let time = extracted.time_ms.map(format_time);
    let complete = location
        .get(timeline)
        .map(|timeline| format_time(timeline.complete_ms()));
    let warnings = extracted.warnings();
    let file = args.file.display().to_string();
    output::error_line(format!(
        "revision {revision}{} of cluster {timeline}, {} keys, {} in {:.1?}",
        time.as_ref().map(|time| format!(" ({time})")).unwrap_or_default(),
        extracted.keys,
        format::size(bytes as i64),
        started.elapsed()
    ));
    if let Some(complete) = complete.as_ref().filter(|_| request.target == Target::Latest) {
        output::error_line(format!("the archive is complete up to {complete}"));
    }
    warnings
        .iter()
        .for_each(|warning| output::error_line(format!("warning: {warning}")));
    if !is_json {
        return output::line(format!(
            "Snapshot saved at {file}\nrestore it with: pontoon snapshot restore {file} …"
        ));
    }
    let summary = json!({
        "file": file,
        "cluster_id": timeline.cluster.to_string(),
        "timeline": timeline.to_string(),
        "revision": revision,
        "time": time,
        "complete_until": complete,
        "keys": extracted.keys,
        "bytes": bytes,
        "bump_revision": location.revision_bump(revision),
        "warnings": warnings,
    });
    output::line(summary.to_string())
}
