//! `snapshot`: save, status, hashkv, restore.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Arg, ArgAction, ArgMatches, Command};
use pontoon_cli::terminal::args::{int, number};
use pontoon_cli::terminal::context::Context;
use pontoon_cli::terminal::error::CommandError;
use pontoon_cli::terminal::{format, output};
use serde_json::Value;

use crate::backup::{Backup, OpenError, Status};
use crate::config;
use crate::server::data_dir::restore::Restore;

/// Timeout for the next message of the stream. It is long because the server writes the whole backup to a file before
/// it sends the first byte.
const STREAM_TIMEOUT: Duration = Duration::from_secs(600);

pub fn command() -> Command {
    let file = || {
        Arg::new("file")
            .value_name("FILE")
            .required(true)
            .help("Backup file")
            .value_parser(clap::value_parser!(PathBuf))
    };
    Command::new("snapshot")
        .about("Save, verify and restore backups")
        .subcommand_required(true)
        .subcommand(
            Command::new("save")
                .about("Save a backup from the first endpoint that responds")
                .arg(file()),
        )
        .subcommand(
            Command::new("status")
                .about("Verify a backup, and show its revision, key count and size")
                .arg(file()),
        )
        .subcommand(
            Command::new("hashkv")
                .about("Show a backup's key-value hash, which matches endpoint hashkv at the same revision")
                .arg(number("rev", "Hash up to this revision; the latest if omitted"))
                .arg(file()),
        )
        .subcommand(restore_command().arg(file()))
}

fn restore_command() -> Command {
    let value =
        |name: &'static str, help: &'static str| Arg::new(name).long(name).value_name("VALUE").help(help);
    let flag = |name: &'static str, help: &'static str| {
        Arg::new(name).long(name).action(ArgAction::SetTrue).help(help)
    };
    Command::new("restore")
        .about("Restore a backup into the data directory of a member of a new cluster")
        .arg(value("name", "The member's name").default_value("default"))
        .arg(value(
            "data-dir",
            "The directory to create [default: NAME.pontoon]",
        ))
        .arg(value(
            "wal-dir",
            "The directory for the member's WAL [default: inside the data directory]",
        ))
        .arg(value(
            "initial-cluster",
            "All members of the new cluster: name=url,name=url [default: the value that the member is \
             started with]",
        ))
        .arg(value(
            "initial-cluster-token",
            "Token of the new cluster [default: the value that the member is started with]",
        ))
        .arg(value(
            "initial-advertise-peer-urls",
            "This member's peer URLs, as in --initial-cluster",
        ))
        .arg(flag(
            "skip-hash-check",
            "Accept a file without a checksum, such as member/snap/db from an etcd data directory",
        ))
        .arg(
            value(
                "bump-revision",
                "Increase the latest revision by this amount, to exceed any revision that clients may have \
                 seen",
            )
            .value_parser(clap::value_parser!(u32))
            .default_value("0"),
        )
        .arg(flag(
            "mark-compacted",
            "Mark all revisions before the latest as compacted, so that watchers at older revisions start \
             over",
        ))
}

pub async fn run(context: &Context, matches: &ArgMatches) -> Result<ExitCode, CommandError> {
    match matches.subcommand() {
        Some(("save", matches)) => save(context, path(matches)).await?,
        Some(("status", matches)) => status(context, path(matches))?,
        Some(("hashkv", matches)) => hash_kv(context, matches)?,
        Some((_, matches)) => restore(matches)?,
        None => {}
    }
    Ok(ExitCode::SUCCESS)
}

fn path(matches: &ArgMatches) -> &Path {
    matches.get_one::<PathBuf>("file").expect("it is required")
}

/// If anything fails, FILE keeps its old content: the backup is renamed into place only once it is complete.
async fn save(context: &Context, file: &Path) -> Result<(), CommandError> {
    let started = Instant::now();
    let file = &replaceable(file)?;
    let partial_file = PathBuf::from(format!("{}.part", file.display()));
    let saved = match receive(context, &partial_file).await {
        Ok(()) => verify_and_rename(&partial_file, file)
            .map_err(|why| CommandError::other(format!("{}: {why}", file.display()))),
        Err(failed) => Err(failed),
    };
    let status = match saved {
        Ok(status) => status,
        Err(failed) => {
            // If this fails, the next backup removes the partial file.
            let _ = std::fs::remove_file(&partial_file);
            return Err(failed);
        }
    };
    output::error_line(format!(
        "revision {}, {} keys, {} in {:.1?}; checksum and structure are valid",
        status.revision,
        status.total_key,
        format::size(status.total_size as i64),
        started.elapsed()
    ));
    output::write(format!("Snapshot saved at {}\n", file.display()).as_bytes())
}

/// Resolves symlinks. Rejects anything but a regular file, so that a device or a pipe is never replaced.
fn replaceable(file: &Path) -> Result<PathBuf, CommandError> {
    match std::fs::metadata(file) {
        Ok(found) if !found.is_file() => {
            let reason = format!("{}: exists and is not a regular file", file.display());
            Err(CommandError::bad_arguments(reason))
        }
        Ok(_) => std::fs::canonicalize(file).map_err(|error| CommandError::other(error.to_string())),
        // The target of a symlink may not exist yet.
        Err(_) => Ok(std::fs::read_link(file).map_or(file.to_path_buf(), |target| {
            file.parent().unwrap_or(Path::new("")).join(target)
        })),
    }
}

async fn receive(context: &Context, partial_file: &Path) -> Result<(), CommandError> {
    let cannot =
        |error: io::Error| CommandError::other(format!("cannot write {}: {error}", partial_file.display()));
    let mut stream = context.client.snapshot().await?;
    // A leftover file may be a symlink or readable by others, and the backup holds all keys and password
    // hashes. If the leftover can't be removed, `create_new` fails.
    let _ = std::fs::remove_file(partial_file);
    let mut options = OpenOptions::new();
    let file = options.write(true).create_new(true).mode(0o600);
    let mut file = file.open(partial_file).map_err(cannot)?;
    let mut complete = false;
    loop {
        let message = tokio::time::timeout(STREAM_TIMEOUT, stream.message()).await;
        let message = message.map_err(|_| CommandError::other("the server stopped sending the backup"))?;
        let Some(message) = message.map_err(|status| CommandError::other(status.message()))? else {
            break;
        };
        complete = message.remaining_bytes == 0;
        file.write_all(&message.blob).map_err(cannot)?;
    }
    if complete {
        file.sync_all().map_err(cannot)
    } else {
        Err(CommandError::other(
            "the backup is not complete: the stream ended early",
        ))
    }
}

/// Verifies the backup by reading it back, then renames it into place.
fn verify_and_rename(partial_file: &Path, file: &Path) -> Result<Status, OpenError> {
    let status = Backup::open(partial_file, false)?.status()?;
    std::fs::rename(partial_file, file)?;
    let dir = file.parent().filter(|dir| !dir.as_os_str().is_empty());
    File::open(dir.unwrap_or(Path::new(".")))?.sync_all()?;
    Ok(status)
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

fn cannot_read(file: &Path) -> impl FnOnce(OpenError) -> CommandError {
    let file = file.display().to_string();
    move |why| CommandError::other(format!("{file}: {why}"))
}

fn status(context: &Context, file: &Path) -> Result<(), CommandError> {
    let status = open(file).and_then(|backup| Ok(backup.status()?));
    let status = status.map_err(cannot_read(file))?;
    print(
        context,
        &[
            column(["Hash", "Hash", "hash"], status.hash).shown(format!("{:x}", status.hash)),
            column(["Revision", "Revision", "revision"], status.revision),
            column(["Total Keys", "Keys", "totalKey"], status.total_key),
            column(["Total Size", "Size", "totalSize"], status.total_size)
                .shown(format::size(status.total_size as i64)),
        ],
    )
}

fn hash_kv(context: &Context, matches: &ArgMatches) -> Result<(), CommandError> {
    let file = path(matches);
    let revision = int(matches, "rev");
    let hashed = open(file).and_then(|backup| Ok(backup.hash_kv(revision)?));
    let hashed = hashed.map_err(cannot_read(file))?;
    print(
        context,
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

fn print(context: &Context, columns: &[Column]) -> Result<(), CommandError> {
    let row: Vec<String> = columns.iter().map(|column| column.shown.clone()).collect();
    let text = match context.format {
        format::OutputFormat::Simple => format!("{}\n", row.join(", ")),
        format::OutputFormat::Json => {
            let pairs = columns
                .iter()
                .map(|column| (column.names[2].to_string(), column.value.clone()));
            format!("{}\n", Value::Object(pairs.collect()))
        }
        format::OutputFormat::Table => {
            let head: Vec<&str> = columns.iter().map(|column| column.names[0]).collect();
            format::table(&head, vec![row])
        }
        format::OutputFormat::Protobuf => return Err(context.unsupported_format()),
        format::OutputFormat::Fields => {
            let lines = columns
                .iter()
                .map(|column| format!("\"{}\" : {}\n", column.names[1], column.value));
            lines.collect()
        }
    };
    output::write(text.as_bytes())
}

fn restore(matches: &ArgMatches) -> Result<(), CommandError> {
    let text = |name: &str| matches.get_one::<String>(name).cloned().unwrap_or_default();
    let bump = matches.get_one::<u32>("bump-revision").copied().unwrap_or(0);
    let mark_compacted = matches.get_flag("mark-compacted");
    if (bump > 0) != mark_compacted {
        return Err(CommandError::bad_arguments(
            "--bump-revision and --mark-compacted must be used together: clients that have seen later \
             revisions must start over",
        ));
    }
    let name = text("name");
    let own = text("initial-advertise-peer-urls");
    let initial_cluster = checked_initial_cluster(&name, &text("initial-cluster"), &own)?;
    let data_dir = match text("data-dir") {
        dir if dir.is_empty() => PathBuf::from(format!("{name}.pontoon")),
        dir => PathBuf::from(dir),
    };
    let restore = Restore {
        file: path(matches).to_path_buf(),
        skip_hash_check: matches.get_flag("skip-hash-check"),
        data_dir: data_dir.clone(),
        wal_dir: Some(PathBuf::from(text("wal-dir"))).filter(|dir| !dir.as_os_str().is_empty()),
        name: name.clone(),
        initial_cluster,
        token: text("initial-cluster-token"),
        bump_revision: i64::from(bump),
        mark_compacted,
    };
    let summary = restore
        .run()
        .map_err(|error| CommandError::other(format!("{error:#}")))?;
    let compacted = match summary.compacted {
        0.. => format!(", compacted at {}", summary.compacted),
        _ => String::new(),
    };
    let dir = data_dir.display();
    let text = format!(
        "restored {} versions up to revision {}{compacted} into {dir}\nstart it with: pontoon serve --name \
         {name} --data-dir {dir} …; the cluster forms once all its members have started\n",
        summary.versions, summary.revision,
    );
    output::write(text.as_bytes())
}

/// `--initial-cluster` in the form that `pontoon serve` compares with; empty if it is not given.
fn checked_initial_cluster(name: &str, initial_cluster: &str, own: &str) -> Result<String, CommandError> {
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
    if own.is_empty() || own.split(',').eq(urls.iter().map(String::as_str)) {
        Ok(config::initial_cluster_text(&members))
    } else {
        Err(CommandError::bad_arguments(format!(
            "--initial-advertise-peer-urls {own} differs from --initial-cluster for {name:?}"
        )))
    }
}
