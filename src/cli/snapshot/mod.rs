//! `snapshot`: save, status, hashkv, restore.

mod checked_stream;
mod partial_file;
mod save;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use pontoon_archive::backup::{self, Backup, OpenError};
use pontoon_cli::commands::snapshot::{Command, HashArgs, RestoreArgs};
use pontoon_cli::terminal::context::{Context, Wait};
use pontoon_cli::terminal::error::{CommandError, Exit};
use pontoon_cli::terminal::format::OutputFormat;
use pontoon_cli::terminal::global_options::GlobalOptions;
use pontoon_cli::terminal::program::Program;
use pontoon_cli::terminal::time::format_time;
use pontoon_cli::terminal::{format, output};
use pontoon_store::progress;
use serde_json::Value;

use self::save::SaveOptions;
use super::failed_restore;
use crate::config;
use crate::lifecycle::data_dir::restore::Restore;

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
    let save = async {
        if is_standard_stream(&file) {
            save::to_stdout(&context, options).await
        } else {
            save::to_file(&context, &file, options).await
        }
    };
    let saved = tokio::time::timeout(limit, save).await;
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
        Command::Status { file } => status(format()?, &input_path(file)),
        Command::Hashkv(HashArgs { rev, file }) => hash_kv(format()?, &input_path(file), rev.unwrap_or(0)),
        Command::Restore(args) => restore(args),
    }
}

/// Whether a file name means standard input or output. To etcd's programs, it is a name like any other.
fn is_standard_stream(file: &Path) -> bool {
    file == Path::new("-") && !Program::current().is_etcds()
}

fn input_path(file: PathBuf) -> PathBuf {
    if is_standard_stream(&file) {
        backup::STDIN.into()
    } else {
        file
    }
}

/// Opens a backup. A file without a checksum is accepted with a warning.
fn open(path: &Path) -> Result<Backup, CommandError> {
    let file = backup::open_input(path, &std::env::temp_dir());
    let file = file.map_err(|error| CommandError::of_files(error.context(path.display().to_string())))?;
    let open = |skip_hash_check| Backup::from_file(file.try_clone()?, skip_hash_check);
    let opened = match open(false) {
        Err(OpenError::NoChecksum) => {
            output::error_line(format!("{}: the file has no checksum", path.display()));
            open(true)
        }
        opened => opened,
    };
    opened.map_err(read_error(path))
}

pub fn read_error(file: &Path) -> impl FnOnce(OpenError) -> CommandError {
    let file = file.display().to_string();
    move |error| match error {
        OpenError::Io(error) => CommandError::of_files(anyhow::Error::from(error).context(file)),
        error => CommandError::other(format!("{file}: {error}")),
    }
}

fn status(format: OutputFormat, file: &Path) -> Result<(), CommandError> {
    let backup = open(file)?;
    let read = || Ok((backup.status()?, backup.compacted()?));
    let (mut status, compacted) = read().map_err(read_error(file))?;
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
    let hashed = open(file)?.hash_kv(revision);
    let hashed = hashed.map_err(|error| read_error(file)(error.into()))?;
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
        file: input_path(args.file),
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
