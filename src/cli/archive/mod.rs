//! `archive`: run, status, verify, extract.

mod status;

use std::cell::Cell;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use pontoon_cli::commands::ArchiveOptions;
use pontoon_cli::terminal::context::Context;
use pontoon_cli::terminal::error::CommandError;
use pontoon_cli::terminal::time::{Time, format_time};
use pontoon_cli::terminal::{format, output};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::archive::Archive;
use crate::archive::catalog::Catalog;
use crate::archive::read::{Reader, Target, revision_bump, select_cluster};
use crate::archive::run::{Archiver, Settings};
use crate::tasks::threads;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Archive all changes continuously, and recover any point in time
#[derive(clap::Subcommand)]
pub enum Command {
    /// Copy every change to a directory or a bucket until stopped; further archivers act as standbys
    Run(RunArgs),
    /// Show the periods that can be restored, the gaps, and how far the archive is behind the cluster
    Status(ReadArgs),
    /// Read every file; exits with 1 if one is damaged or missing, or if there is a gap
    Verify(ReadArgs),
    /// Write the state at a time or revision to a backup file
    Extract(ExtractArgs),
}

#[derive(clap::Args)]
pub struct RunArgs {
    /// A directory, or s3://BUCKET/PREFIX
    location: String,
    /// How far back the archive stays restorable
    #[arg(long, value_name = "DURATION", default_value = "14d", value_parser = positive_duration)]
    keep: Duration,
    /// Encrypt the archive with the key in this file, which must have at least 32 bytes
    // The global option `--key` has the ID `key_file`.
    #[arg(id = "archive_key_file", long = "key-file", value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// How long changes are collected before they are uploaded
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = positive_duration)]
    interval: Duration,
    /// The time between bases (full backups) while keys change
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = positive_duration)]
    base_interval: Duration,
    /// S3: get credentials from the metadata service of this instance or container
    #[arg(long)]
    instance_credentials: bool,
}

#[derive(clap::Args)]
pub struct ReadArgs {
    /// A directory, or s3://BUCKET/PREFIX
    location: String,
    #[command(flatten)]
    options: ArchiveOptions,
}

#[derive(clap::Args)]
pub struct ExtractArgs {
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

fn positive_duration(text: &str) -> Result<Duration, String> {
    const CENTURY: Duration = Duration::from_secs(36_525 * 86_400);
    match humantime::parse_duration(text) {
        Ok(duration) if !duration.is_zero() && duration <= CENTURY => Ok(duration),
        _ => Err("expected a duration above 0 and up to 100 years, such as 5s, 12h or 14d".to_string()),
    }
}

pub async fn run(context: &Context, command: Command) -> Result<(), CommandError> {
    match command {
        Command::Run(args) => run_archiver(context, args).await.map_err(failure),
        Command::Status(args) => status::run(context, &args.open().await?.1).await,
        Command::Verify(args) => verify(args).await,
        Command::Extract(args) => extract(args).await,
    }
}

pub fn failure(error: anyhow::Error) -> CommandError {
    CommandError::other(format!("{error:#}"))
}

/// Opens an archive and lists its clusters.
pub async fn open(location: &str, options: &ArchiveOptions) -> Result<(Archive, Vec<Catalog>), CommandError> {
    let archive = Archive::open(
        location,
        options.key_file.as_deref(),
        options.instance_credentials,
    )
    .map_err(failure)?;
    let catalogs = archive.catalogs(options.cluster).await;
    Ok((
        archive,
        catalogs.map_err(|error| failure(error.context(location.to_string())))?,
    ))
}

impl ReadArgs {
    async fn open(&self) -> Result<(Archive, Vec<Catalog>), CommandError> {
        open(&self.location, &self.options).await
    }
}

/// Runs blocking work on a reader that reports its progress on stderr.
pub fn read<T>(
    archive: &Archive,
    catalog: &Catalog,
    work: impl FnOnce(&Reader<'_>) -> anyhow::Result<T>,
) -> Result<T, CommandError> {
    let reported = Cell::new(Instant::now());
    let progress = |step: &str, done: usize, total: usize| {
        if reported.get().elapsed() >= PROGRESS_INTERVAL {
            reported.set(Instant::now());
            output::error_line(format!(
                "{step}: {}% ({done} of {total})",
                done * 100 / total.max(1)
            ));
        }
    };
    threads::block_in_place(|| {
        work(&Reader {
            archive,
            catalog,
            progress: &progress,
        })
    })
    .map_err(failure)
}

async fn run_archiver(context: &Context, args: RunArgs) -> anyhow::Result<()> {
    // With --debug, a more verbose subscriber is already installed.
    let log = tracing_subscriber::fmt()
        .with_env_filter("pontoon=info")
        .with_ansi(false);
    let _ = log.with_writer(std::io::stderr).with_target(false).try_init();
    let archiver = Archiver {
        archive: Archive::open(
            &args.location,
            args.key_file.as_deref(),
            args.instance_credentials,
        )?,
        client: context.client.clone(),
        settings: Settings {
            interval: args.interval,
            base_interval: args.base_interval,
            keep: args.keep,
        },
        stop: CancellationToken::new(),
    };
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut run = std::pin::pin!(archiver.run());
    loop {
        tokio::select! {
            result = &mut run => return result,
            _ = interrupt.recv() => archiver.stop.cancel(),
            _ = terminate.recv() => archiver.stop.cancel(),
        }
    }
}

async fn verify(args: ReadArgs) -> Result<(), CommandError> {
    let (archive, catalogs) = args.open().await?;
    let mut count = 0;
    for catalog in &catalogs {
        let problems = read(&archive, catalog, |reader| reader.verify())?;
        count += problems.len();
        problems.iter().for_each(output::error_line);
        if problems.is_empty() {
            let files = catalog.base_files.len() + catalog.segments.len();
            let size = format::size(catalog.bytes() as i64);
            output::line(format!(
                "cluster {}: {files} files ({size}) are intact, with no gaps",
                catalog.cluster
            ))?;
        }
    }
    match count {
        0 => Ok(()),
        1 => Err(CommandError::other("the archive has 1 problem")),
        _ => Err(CommandError::other(format!("the archive has {count} problems"))),
    }
}

async fn extract(args: ExtractArgs) -> Result<(), CommandError> {
    let started = Instant::now();
    let at = args.at.map(|time| Target::Time(time.millis));
    let target = at.or(args.rev.map(Target::Revision)).unwrap_or(Target::Latest);
    let (archive, catalogs) = args.source.open().await?;
    let catalog = select_cluster(&catalogs, target, "--cluster").map_err(failure)?;
    let extracted = read(&archive, catalog, |reader| reader.extract(target, &args.file))?;

    let revision = extracted.revision;
    let time = extracted
        .time_ms
        .map(|time| format!(" ({})", format_time(time)))
        .unwrap_or_default();
    let size = format::size(extracted.bytes as i64);
    output::error_line(format!(
        "revision {revision}{time}, {} keys, {size} in {:.1?}",
        extracted.keys,
        started.elapsed()
    ));
    if args.at.is_some() && revision == catalog.newest_revision() {
        output::error_line(
            "note: this is the newest revision in the archive; the cluster may have had later ones",
        );
    }
    if extracted.has_outdated_auth {
        output::error_line(
            "warning: users or roles changed later; restoring this file brings back the old passwords \
             and permissions",
        );
    }
    let bump = revision_bump(&catalogs, revision);
    let file = args.file.display();
    output::line(format!(
        "Snapshot saved at {file}\nrestore it with: pontoon snapshot restore {file} --bump-revision {bump} \
         --mark-compacted …"
    ))
}
