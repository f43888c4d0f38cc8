//! `archive`: run, status, verify, extract, retire.

mod compare;
mod extract;
mod retire;
mod status;
mod verify;

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use pontoon_archive::Archive;
use pontoon_archive::location::Location;
use pontoon_archive::names::Selector;
use pontoon_archive::read::Reader;
use pontoon_archive::run::cluster::{Endpoints, register};
use pontoon_archive::run::{Archiver, Settings};
use pontoon_archive::storage::reported_name;
use pontoon_cli::commands::ArchiveOptions;
use pontoon_cli::terminal::context::{Context, Wait};
use pontoon_cli::terminal::error::{CommandError, Exit};
use pontoon_cli::terminal::format::OutputFormat;
use pontoon_cli::terminal::global_options::GlobalOptions;
use pontoon_cli::terminal::output;
use pontoon_store::threads;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Archive all changes continuously, and recover any point in time
#[derive(clap::Subcommand)]
pub enum Command {
    /// Copy every change to a directory or a bucket until stopped; further archivers act as standbys
    Run(RunArgs),
    /// Show what can be restored; exits with 1 if the archive is not current
    Status(ReadArgs),
    /// Read and replay every file; exits with 1 if there is damage or a gap, and with 6 if a read failed
    Verify(verify::Args),
    /// Write the state at a time or revision to a backup file
    Extract(extract::Args),
    /// Stop monitoring a location whose archiver you have stopped; its files stay
    Retire {
        /// A directory, or s3://BUCKET/PREFIX
        location: String,
    },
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

fn positive_duration(text: &str) -> Result<Duration, String> {
    const CENTURY: Duration = Duration::from_hours(36_525 * 24);
    match pontoon_proto::duration::parse(text) {
        Ok(duration) if !duration.is_zero() && duration <= CENTURY => Ok(duration),
        _ => Err("expected a duration above 0 and up to 100 years, such as 5s, 12h or 14d".to_string()),
    }
}

pub async fn run(global: &GlobalOptions, command: Command) -> Result<(), CommandError> {
    if matches!(command, Command::Run(_)) {
        super::logging::init_for_archiver(global.debug).map_err(|error| failure(error.into()))?;
    }
    let context = &match &command {
        Command::Extract(_) => Context::offline(global)?,
        Command::Verify(args) if !args.compare_cluster => Context::offline(global)?,
        _ => Context::new(global, Wait::Never).await?,
    };
    match command {
        Command::Run(args) => run_archiver(context, args).await.map_err(failure),
        Command::Status(args) => status::run(context, args).await,
        Command::Verify(args) => verify::run(context, args).await,
        Command::Extract(args) => extract::run(context, args).await,
        Command::Retire { location } => retire::run(context, reported_name(&location)).await,
    }
}

pub fn failure(error: anyhow::Error) -> CommandError {
    CommandError::of_files(error)
}

/// Whether `-w json` is set. Rejects the other formats before the command has done anything.
fn is_json(context: &Context) -> Result<bool, CommandError> {
    match context.format {
        OutputFormat::Simple => Ok(false),
        OutputFormat::Json => Ok(true),
        _ => Err(context.unsupported_format()),
    }
}

/// Opens an archive for reading. `patience` is how long an outage of the bucket may last.
pub fn open(location: &str, options: &ArchiveOptions, patience: Duration) -> Result<Archive, CommandError> {
    let archive = Archive::open(
        location,
        options.key_file.as_deref(),
        options.instance_credentials,
    );
    let report = |error: &anyhow::Error| output::error_line(format!("warning: {error:#}; retrying"));
    // Nothing has been read yet, so no error here means that the archive is damaged.
    let archive = archive.map_err(|error| match failure(error) {
        error if error.exit == Exit::Io => error,
        error => CommandError::bad_arguments(error.message),
    })?;
    Ok(archive.with_retries(patience, report))
}

/// The value of `--cluster`.
pub fn selector(options: &ArchiveOptions) -> Option<Selector> {
    options.cluster.map(|it| Selector::new(it.id, it.timeline))
}

/// Lists an archive.
pub async fn load(archive: &Archive, name: &str) -> Result<Location, CommandError> {
    Location::load(archive)
        .await
        .map_err(|error| failure(error.context(name.to_string())))
}

/// Runs blocking work on a reader that reports its progress on stderr.
pub fn read<T>(
    archive: &Archive,
    location: &Location,
    scratch: &Path,
    work: impl FnOnce(Reader<'_>) -> anyhow::Result<T>,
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
    let reader = Reader {
        archive,
        location,
        progress: &progress,
        scratch,
    };
    threads::block_in_place(|| work(reader)).map_err(failure)
}

async fn run_archiver(context: &Context, args: RunArgs) -> anyhow::Result<()> {
    let cluster = Arc::new(Endpoints(context.client.clone()));
    let location = reported_name(&args.location);
    let archive = Archive::open(
        &args.location,
        args.key_file.as_deref(),
        args.instance_credentials,
    );
    // A malformed URL may contain credentials.
    if archive.is_err() && !location.contains('@') {
        register(&*cluster, &location, 0).await;
    }
    let archiver = Archiver {
        archive: archive?,
        location,
        cluster,
        failures: Arc::default(),
        settings: Settings {
            interval: args.interval,
            base_interval: args.base_interval,
            keep: args.keep,
        },
        stop: CancellationToken::new(),
    };
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut run = archiver.run();
    loop {
        tokio::select! {
            result = &mut run => return result,
            _ = interrupt.recv() => archiver.stop.cancel(),
            _ = terminate.recv() => archiver.stop.cancel(),
        }
    }
}
