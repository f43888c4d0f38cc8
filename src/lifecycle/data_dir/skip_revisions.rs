//! The step of a recovery that keeps the lost writes' revisions from being used again.
//!
//! A watcher at such a revision must fail with a compaction error, so the history before the new revision is
//! discarded. It may be the only copy, so it is saved as an ordinary backup first.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use pontoon_archive::backup::{BackupStream, Origin, PARTIAL_EXTENSION};
use pontoon_proto::pb::pontoon::client::{Parent, RestoreDetails};
use pontoon_store::storage::EngineDirs;
use sha2::{Digest, Sha256};

use super::durable_fs::{ignore_missing, sync_dir};
use crate::raft::recovery::force_new_cluster::MemberStorage;
use crate::raft::recovery::recovered_state::RecoveredState;

const UNFINISHED: &str = "the recovery is unfinished: repeat it, on a larger disk if this one is full";

/// The result of [`run`].
pub struct SkippedRevisions {
    /// The survivor's newest revision.
    pub from: i64,
    /// The new cluster's first revision.
    pub to: i64,
    /// The backup of the history, unless a compaction had left none.
    pub backup: Option<PathBuf>,
}

/// Saves the history in `backup`, and moves the member's state to a new revision. It can be repeated: a
/// second run finds no history, and so leaves the backup alone.
pub(super) fn run(
    storage: &MemberStorage,
    scratch: &EngineDirs,
    old_cluster_id: Option<u64>,
    backup: &Path,
) -> anyhow::Result<SkippedRevisions> {
    let state = RecoveredState::replay(storage, scratch)
        .with_context(|| format!("cannot apply this member's log, so {UNFINISHED}"))?;
    let (revision, compacted) = {
        let source = state.source();
        (source.revision(), source.compacted())
    };
    if compacted < revision {
        save_history(&state, old_cluster_id, backup).with_context(|| {
            format!(
                "cannot save the history in {}, so the recovery is unfinished: free some space and repeat it, or \
                 name a file on another disk with `pontoon recover --backup`",
                backup.display()
            )
        })?;
    }
    let to = state.skip_revisions(old_cluster_id, pontoon_archive::now_ms());
    Ok(SkippedRevisions {
        from: revision,
        to: to.with_context(|| format!("cannot write the recovered state, so {UNFINISHED}"))?,
        backup: backup.exists().then(|| backup.to_path_buf()),
    })
}

fn save_history(state: &RecoveredState, cluster_id: Option<u64>, file: &Path) -> io::Result<()> {
    let source = state.source();
    let parent = |cluster_id| Parent {
        cluster_id,
        revision: source.revision(),
        details: state.data_ms().map(|data_ms| RestoreDetails {
            data_ms,
            ..RestoreDetails::default()
        }),
        ..Parent::default()
    };
    // Newer etcd releases reject a database without a term.
    let origin = Origin {
        source: cluster_id.map(parent),
        term: 1,
        index: 1,
        members: Vec::new(),
    };
    let stream = BackupStream::new(
        source,
        origin,
        Some(&mut |lost| {
            let revision = lost.meta.revision.main;
            tracing::warn!(revision, "saved a deletion in place of a damaged version");
        }),
    )?;
    let partial = file.with_added_extension(PARTIAL_EXTENSION);
    ignore_missing(std::fs::remove_file(&partial))?;
    let written = write_backup(stream, &partial).and_then(|()| std::fs::rename(&partial, file));
    written.inspect_err(|_| drop(std::fs::remove_file(&partial)))?;
    // The backup must be durable before the history is discarded.
    sync_dir(std::path::absolute(file)?.parent().unwrap_or(file))
}

fn write_backup(mut stream: BackupStream, path: &Path) -> io::Result<()> {
    // The backup holds all values and password hashes.
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    let mut hash = Sha256::new();
    while let Some(chunk) = stream.next_chunk()? {
        hash.update(&chunk);
        file.write_all(&chunk)?;
    }
    file.write_all(&hash.finalize())?;
    file.sync_all()
}
