//! `snapshot save`: receives a backup, into a file or for standard output.

use std::io::{self, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use futures::FutureExt;
use pontoon_archive::backup::{Backup, PARTIAL_EXTENSION};
use pontoon_cli::terminal::context::Context;
use pontoon_cli::terminal::error::{CommandError, Exit};
use pontoon_cli::terminal::{format, output};
use pontoon_proto::message;
use pontoon_proto::pb::etcdserverpb::{RangeRequest, SnapshotResponse};
use pontoon_store::progress::Progress;
use pontoon_store::storage::fs::PacedWriter;
use tonic::Code;

use super::checked_stream::CheckedStream;
use super::partial_file::PartialFile;
use super::read_error;

/// Timeout for the next message of the stream. The wait for the stream itself has none, because the member
/// reads its whole store first.
const STREAM_TIMEOUT: Duration = Duration::from_secs(600);
/// The same timeout after the client has left the member. A member that is only slow or partitioned keeps
/// sending, and its backup is still valid.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
pub struct SaveOptions {
    pub skip_damaged: bool,
    /// Whether the backup may lack acknowledged writes.
    pub accepts_stale: bool,
}

/// If anything fails, FILE keeps its old content: the backup is renamed into place only once it is complete.
pub async fn to_file(context: &Context, given: &Path, options: SaveOptions) -> Result<(), CommandError> {
    let started = Instant::now();
    let file = &replaceable(given)?;
    let path = file.with_added_extension(PARTIAL_EXTENSION);
    let (partial, required) = receive(context, &path, options).await?;
    let read = |backup: &Backup| Ok((backup.status()?, backup.compacted()?));
    let (_, (status, compacted)) = Backup::open_and_read(&path, false, read).map_err(read_error(file))?;
    // The client or a proxy may have moved to another member since the read. The newest revision has no
    // versions if it is 1, and may have none if it is compacted.
    let revision = status.revision.max(compacted).max(1);
    check_current(revision, required)?;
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

/// Bytes that have been printed cannot be taken back, so there is no second attempt. After a failure, the output is a
/// truncated backup, which no restore accepts.
pub async fn to_stdout(context: &Context, options: SaveOptions) -> Result<(), CommandError> {
    if io::stdout().is_terminal() {
        return Err(CommandError::bad_arguments(
            "standard output is a terminal: name a file, or redirect the backup to a file or a pipe",
        ));
    }
    let started = Instant::now();
    let required = required_revision(context, options).await?;
    let mut stream = CheckedStream::default();
    let mut bytes = 0;
    let print = |message: SnapshotResponse| {
        // etcd 3.5 sends no header.
        if let Some(header) = message.header {
            check_current(header.revision, required)?;
        }
        bytes += message.blob.len();
        output::write(&stream.push(&message.blob))
    };
    if let Transfer::Interrupted(error) = transfer(context, options.skip_damaged, false, print).await? {
        return Err(error);
    }
    let end = stream
        .finish()
        .map_err(|error| CommandError::other(format!("the backup was not saved: {error}")))?;
    output::write(&end)?;
    output::error_line(format!(
        "wrote {} in {:.1?}; the checksum is valid",
        format::size(bytes as i64),
        started.elapsed()
    ));
    Ok(())
}

fn check_current(revision: i64, required: i64) -> Result<(), CommandError> {
    if revision < required {
        return Err(CommandError::other(format!(
            "the backup has revision {revision}, but the cluster had reached {required}: try again, with the \
             endpoint of a healthy member"
        )));
    }
    Ok(())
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
    let write_error =
        |error: io::Error| CommandError::new(Exit::Io, format!("cannot write {}: {error}", path.display()));
    let mut other_endpoints = context.client.endpoints().len() - 1;
    loop {
        let required = required_revision(context, options).await?;
        let partial = PartialFile::create(path).map_err(write_error)?;
        let mut writer = PacedWriter::new(partial.file());
        let write = |message: SnapshotResponse| writer.write_all(&message.blob).map_err(write_error);
        match transfer(context, options.skip_damaged, other_endpoints > 0, write).await? {
            Transfer::Complete => {
                partial.file().sync_all().map_err(write_error)?;
                return Ok((partial, required));
            }
            Transfer::Interrupted(error) if other_endpoints == 0 => return Err(error),
            Transfer::Interrupted(error) => output::error_line(format!("retrying: {}", error.message)),
        }
        other_endpoints -= 1;
    }
}

/// Makes a linearizable read, which also leaves the client connected to a member that is current.
async fn required_revision(context: &Context, options: SaveOptions) -> Result<i64, CommandError> {
    if options.accepts_stale {
        return Ok(0);
    }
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
    Complete,
    Interrupted(CommandError),
}

async fn transfer(
    context: &Context,
    skip_damaged: bool,
    can_start_over: bool,
    mut write: impl FnMut(SnapshotResponse) -> Result<(), CommandError>,
) -> Result<Transfer, CommandError> {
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
        let start = || Progress::start("receiving the backup", message.remaining_bytes);
        progress.get_or_insert_with(start).advance(message.blob.len());
        write(message)?;
    }
    if complete {
        Ok(Transfer::Complete)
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
