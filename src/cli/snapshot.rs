//! `snapshot`: save, status, hashkv, restore.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use futures::FutureExt;
use pontoon_archive::backup::{Backup, OpenError, PARTIAL_EXTENSION};
use pontoon_cli::commands::snapshot::{Command, HashArgs, RestoreArgs};
use pontoon_cli::terminal::context::{Context, Wait};
use pontoon_cli::terminal::error::{CommandError, Exit};
use pontoon_cli::terminal::format::OutputFormat;
use pontoon_cli::terminal::global_options::GlobalOptions;
use pontoon_cli::terminal::program::Program;
use pontoon_cli::terminal::time::format_time;
use pontoon_cli::terminal::{format, output};
use pontoon_proto::message;
use pontoon_proto::pb::etcdserverpb::RangeRequest;
use pontoon_store::progress::{self, Progress};
use pontoon_store::storage::fs::PacedWriter;
use serde_json::Value;
use tonic::Code;

use super::failed_restore;
use super::partial_file::PartialFile;
use crate::config;
use crate::lifecycle::data_dir::restore::Restore;

/// Timeout for the next message of the stream. The wait for the stream itself has none, because the member
/// reads its whole store first.
const STREAM_TIMEOUT: Duration = Duration::from_secs(600);
/// The same timeout after the client has left the member. A member that is only slow or partitioned keeps
/// sending, and its backup is still valid.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(1);

pub async fn run(global: &GlobalOptions, command: Command) -> Result<(), CommandError> {
    let Command::Save {
        file,
        skip_damaged,
        consistency,
    } = command
    else {
        return run_offline(command, || global.offline_format());
    };
    let options = SaveOptions {
        skip_damaged,
        accepts_stale: consistency.map_or(Program::current().is_etcds(), |given| given == "s"),
    };
    let _reporter = progress::Reporter::start(|report| output::error_line(report.to_string()));
    let context = Context::new(global, Wait::AsEtcdctl).await?;
    // As in etcdctl, a backup has a time limit only if one is given.
    let limit = global.given_timeout().unwrap_or(Duration::MAX);
    let saved = tokio::time::timeout(limit, save(&context, &file, options)).await;
    let timed_out = |_| {
        Err(CommandError::other(format!(
            "no backup within the --command-timeout of {limit:?}"
        )))
    };
    saved
        .unwrap_or_else(timed_out)
        .map_err(|error| error.in_etcd(Exit::Interrupted))
}

/// Runs a command that works on a file.
pub fn run_offline(
    command: Command,
    format: impl FnOnce() -> Result<OutputFormat, CommandError>,
) -> Result<(), CommandError> {
    let _reporter = progress::Reporter::start(|report| output::error_line(report.to_string()));
    match command {
        Command::Save { .. } => Err(CommandError::bad_arguments(
            "to save a backup, use `etcdctl snapshot save`",
        )),
        Command::Status { file } => status(format()?, &file),
        Command::Hashkv(HashArgs { rev, file }) => hash_kv(format()?, &file, rev.unwrap_or(0)),
        Command::Restore(args) => restore(args),
    }
}

#[derive(Clone, Copy)]
struct SaveOptions {
    skip_damaged: bool,
    /// Whether the backup may lack acknowledged writes.
    accepts_stale: bool,
}

/// If anything fails, FILE keeps its old content: the backup is renamed into place only once it is complete.
async fn save(context: &Context, given: &Path, options: SaveOptions) -> Result<(), CommandError> {
    if given == Path::new("-") && !Program::current().is_etcds() {
        return Err(CommandError::bad_arguments(
            "a backup cannot be written to standard output: name a file, or use ./- for a file with that name",
        ));
    }
    let started = Instant::now();
    let file = &replaceable(given)?;
    let path = file.with_added_extension(PARTIAL_EXTENSION);
    let (partial, required) = receive(context, &path, options).await?;
    let read = |backup: &Backup| Ok((backup.status()?, backup.compacted()?));
    let (_, (status, compacted)) = Backup::open_and_read(&path, false, read).map_err(read_error(file))?;
    // The client or a proxy may have moved to another member since the read. The newest revision has no
    // versions if it is 1, and may have none if it is compacted.
    let revision = status.revision.max(compacted).max(1);
    if revision < required {
        return Err(CommandError::other(format!(
            "the backup has revision {revision}, but the cluster had reached {required}: try again, with the \
             endpoint of a healthy member"
        )));
    }
    partial
        .rename(file)
        .map_err(|error| read_error(file)(error.into()))?;
    output::error_line(format!(
        "revision {}, {} versions, {} in {:.1?}; checksum and structure are valid",
        revision,
        status.versions,
        format::size(status.total_size as i64),
        started.elapsed()
    ));
    output::write(format!("Snapshot saved at {}\n", given.display()).as_bytes())
}

/// Resolves symlinks. Rejects anything but a regular file, so that a device or a pipe is never replaced.
fn replaceable(file: &Path) -> Result<PathBuf, CommandError> {
    match std::fs::metadata(file) {
        Ok(found) if !found.is_file() => {
            let reason = format!("{}: exists and is not a regular file", file.display());
            Err(CommandError::bad_arguments(reason))
        }
        Ok(_) => std::fs::canonicalize(file).map_err(CommandError::of_files),
        // The target of a symlink may not exist yet.
        Err(_) => Ok(std::fs::read_link(file).map_or(file.to_path_buf(), |target| {
            file.parent().unwrap_or(Path::new("")).join(target)
        })),
    }
}

/// Returns the file, and the revision that it must have. Starts over if a member fails during the transfer.
async fn receive(
    context: &Context,
    path: &Path,
    options: SaveOptions,
) -> Result<(PartialFile, i64), CommandError> {
    let mut other_endpoints = context.client.endpoints().len() - 1;
    loop {
        let required = if options.accepts_stale {
            0
        } else {
            current_revision(context).await?
        };
        match transfer(context, path, options.skip_damaged, other_endpoints > 0).await? {
            Transfer::Complete(partial) => return Ok((partial, required)),
            Transfer::Interrupted(error) if other_endpoints == 0 => return Err(error),
            Transfer::Interrupted(error) => output::error_line(format!("retrying: {}", error.message)),
        }
        other_endpoints -= 1;
    }
}

/// Makes a linearizable read, which also leaves the client connected to a member that is current.
async fn current_revision(context: &Context) -> Result<i64, CommandError> {
    let request = RangeRequest {
        key: "\0".into(),
        count_only: true,
        ..RangeRequest::default()
    };
    let response = context.client.range(request).await.map_err(|error| {
        let is_unauthorized = matches!(
            error.code(),
            Some(Code::PermissionDenied | Code::Unauthenticated | Code::InvalidArgument)
        );
        let mut error = CommandError::from(error);
        if !is_unauthorized && error.exit != Exit::Connection {
            error.message += "; no endpoint is known to be current: use a healthy member, or add --consistency s \
                              to save data that may be stale";
        }
        error
    })?;
    Ok(response.header.map_or(0, |header| header.revision))
}

enum Transfer {
    Complete(PartialFile),
    Interrupted(CommandError),
}

async fn transfer(
    context: &Context,
    path: &Path,
    skip_damaged: bool,
    can_start_over: bool,
) -> Result<Transfer, CommandError> {
    let write_error =
        |error: io::Error| CommandError::new(Exit::Io, format!("cannot write {}: {error}", path.display()));
    let waiting = Progress::start("waiting for the member to measure the backup", 0);
    let (mut stream, skipped) = if skip_damaged {
        context.client.snapshot_skipping_damaged().await?
    } else {
        (context.client.snapshot().await?, None)
    };
    drop(waiting);
    if let Some(skipped) = skipped {
        output::error_line(format!(
            "warning: the backup has deletions in place of these damaged versions: {skipped}"
        ));
    }
    let partial = PartialFile::create(path).map_err(write_error)?;
    let mut writer = PacedWriter::new(partial.file());
    let mut progress = None;
    let mut complete = false;
    let endpoint_left = context.client.endpoint_left().shared();
    loop {
        let stalled = async {
            endpoint_left.clone().await;
            tokio::time::sleep(FAILOVER_TIMEOUT).await;
        };
        let message = tokio::select! {
            message = tokio::time::timeout(STREAM_TIMEOUT, stream.message()) => message,
            () = stalled, if can_start_over => {
                return Ok(Transfer::Interrupted(CommandError::other("the member stopped responding")));
            }
        };
        let message = message.map_err(|_| CommandError::other(message::backup_stalled()))?;
        let message = match message {
            Ok(Some(message)) => message,
            Ok(None) => break,
            Err(status) => return Ok(Transfer::Interrupted(stream_error(status))),
        };
        complete = message.remaining_bytes == 0;
        writer.write_all(&message.blob).map_err(write_error)?;
        let start = || Progress::start("receiving the backup", message.remaining_bytes);
        progress.get_or_insert_with(start).advance(message.blob.len());
    }
    if complete {
        partial.file().sync_all().map_err(write_error)?;
        Ok(Transfer::Complete(partial))
    } else {
        Err(CommandError::other(message::backup_incomplete()))
    }
}

fn stream_error(status: tonic::Status) -> CommandError {
    // A status that the server has sent has no source.
    CommandError::other(match std::error::Error::source(&status) {
        Some(cause) => message::backup_connection_lost(cause),
        None => status.message().to_string(),
    })
}

/// Opens a backup. A file without a checksum is accepted with a warning.
fn open(file: &Path) -> Result<Backup, OpenError> {
    match Backup::open(file, false) {
        Err(OpenError::NoChecksum) => {
            output::error_line(format!("{}: the file has no checksum", file.display()));
            Backup::open(file, true)
        }
        opened => opened,
    }
}

pub fn read_error(file: &Path) -> impl FnOnce(OpenError) -> CommandError {
    let file = file.display().to_string();
    move |error| match error {
        OpenError::Io(error) => CommandError::of_files(anyhow::Error::from(error).context(file)),
        error => CommandError::other(format!("{file}: {error}")),
    }
}

fn status(format: OutputFormat, file: &Path) -> Result<(), CommandError> {
    let read = open(file).and_then(|backup| Ok((backup.status()?, backup.compacted()?)));
    let (mut status, compacted) = read.map_err(read_error(file))?;
    // etcd reports the newest version. A restored cluster is at a later revision, even before its first write.
    if !Program::current().is_etcds() {
        status.revision = status.revision.max(compacted);
    }
    print(
        format,
        &[
            column(["Hash", "Hash", "hash"], status.hash).shown(format!("{:x}", status.hash)),
            column(["Revision", "Revision", "revision"], status.revision),
            column(["Total Keys", "Keys", "totalKey"], status.total_key),
            column(["Total Size", "Size", "totalSize"], status.total_size)
                .shown(format::size(status.total_size as i64)),
        ],
    )
}

fn hash_kv(format: OutputFormat, file: &Path, revision: i64) -> Result<(), CommandError> {
    let hashed = open(file).and_then(|backup| Ok(backup.hash_kv(revision)?));
    let hashed = hashed.map_err(read_error(file))?;
    print(
        format,
        &[
            column(["Hash", "Hash", "hash"], hashed.hash),
            column(
                ["Hash Revision", "Hash revision", "hashRevision"],
                hashed.revision,
            ),
            column(
                ["Compact Revision", "Compact revision", "compactRevision"],
                hashed.compacted,
            ),
        ],
    )
}

/// A value, with its names in the table, fields and JSON formats.
struct Column {
    names: [&'static str; 3],
    value: Value,
    /// The human-readable form.
    shown: String,
}

fn column(names: [&'static str; 3], value: impl Into<Value>) -> Column {
    let value = value.into();
    let shown = value.to_string();
    Column { names, value, shown }
}

impl Column {
    fn shown(self, shown: String) -> Column {
        Column { shown, ..self }
    }
}

fn print(format: OutputFormat, columns: &[Column]) -> Result<(), CommandError> {
    let row: Vec<String> = columns.iter().map(|column| column.shown.clone()).collect();
    let text = match format {
        OutputFormat::Simple => format!("{}\n", row.join(", ")),
        OutputFormat::Json => {
            let pairs = columns
                .iter()
                .map(|column| (column.names[2].to_string(), column.value.clone()));
            format!("{}\n", Value::Object(pairs.collect()))
        }
        OutputFormat::Table => {
            let head: Vec<&str> = columns.iter().map(|column| column.names[0]).collect();
            format::table(&head, vec![row])
        }
        OutputFormat::Protobuf => return Err(format.unsupported()),
        OutputFormat::Fields => {
            let lines = columns
                .iter()
                .map(|column| format!("\"{}\" : {}\n", column.names[1], column.value));
            lines.collect()
        }
    };
    output::write(text.as_bytes())
}

fn restore(args: RestoreArgs) -> Result<(), CommandError> {
    let name = args.name.clone();
    let is_etcds = Program::current().is_etcds();
    let path = |dir: &Option<String>| dir.as_ref().filter(|dir| !dir.is_empty()).map(PathBuf::from);
    let data_dir = path(&args.data_dir).unwrap_or_else(|| failed_restore::default_dir(&name));
    let wal_dir = path(&args.wal_dir);
    let initial_cluster =
        check_restore_args(&args).inspect_err(|_| failed_restore::mark(&data_dir, wal_dir.as_deref()))?;
    let bump_revision = args.bump_revision.or(is_etcds.then_some(0));
    let restore = Restore {
        file: args.file,
        skip_hash_check: args.skip_hash_check,
        data_dir: data_dir.clone(),
        wal_dir,
        name: name.clone(),
        initial_cluster,
        token: args.initial_cluster_token.unwrap_or_default(),
        bump_revision: bump_revision.map(|bump| i64::try_from(bump).unwrap_or(i64::MAX)),
    };
    let summary = restore.run().map_err(CommandError::of_files)?;
    let compacted = match summary.compacted {
        0.. => format!(", compacted at {}", summary.compacted),
        _ => String::new(),
    };
    let skipped = match summary.floor {
        Some(_) => "; the cluster will skip to an unused revision, without the earlier history",
        None => "",
    };
    let dir = data_dir.display();
    let time = summary
        .data_ms
        .map_or("a time that the backup does not record".to_string(), format_time);
    let text = format!(
        "restored {} versions up to revision {}{compacted} into {dir}\nthe data is from {time}{skipped}\nstart it with: \
         pontoon serve --name {name} --data-dir {dir} …; the cluster forms once all its members have started",
        summary.versions, summary.revision,
    );
    if is_etcds {
        output::error_line(text);
        return Ok(());
    }
    output::line(text)
}

/// Checks the arguments, and returns the [initial cluster](checked_initial_cluster).
fn check_restore_args(args: &RestoreArgs) -> Result<String, CommandError> {
    if args.bump_revision.is_some_and(|bump| bump > 0) != args.mark_compacted {
        return Err(CommandError::bad_arguments(
            "--bump-revision and --mark-compacted must be used together: clients that have seen later \
             revisions must start over",
        ));
    }
    checked_initial_cluster(
        &args.name,
        args.initial_cluster.as_deref().unwrap_or_default(),
        args.initial_advertise_peer_urls.as_deref().unwrap_or_default(),
    )
    .map_err(|error| error.in_etcd(Exit::Error))
}

/// `--initial-cluster` in the form that `pontoon serve` compares with; empty if it is not given.
fn checked_initial_cluster(
    name: &str,
    initial_cluster: &str,
    peer_urls: &str,
) -> Result<String, CommandError> {
    if initial_cluster.is_empty() {
        return Ok(String::new());
    }
    let members = config::parse_initial_cluster(initial_cluster)
        .map_err(|error| CommandError::bad_arguments(format!("--initial-cluster: {error:#}")))?;
    let Some(urls) = members.get(name) else {
        return Err(CommandError::bad_arguments(format!(
            "--initial-cluster: does not include this member (--name {name:?})"
        )));
    };
    let given = BTreeSet::from_iter(peer_urls.split(',').map(|url| url.trim().trim_end_matches('/')));
    if peer_urls.is_empty() || given == urls.iter().map(String::as_str).collect() {
        Ok(config::initial_cluster_text(&members))
    } else {
        Err(CommandError::bad_arguments(format!(
            "--initial-advertise-peer-urls {peer_urls} differs from --initial-cluster for {name:?}"
        )))
    }
}
