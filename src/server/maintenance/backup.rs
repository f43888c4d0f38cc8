//! Online backups of this member's state.
//!
//! The client must receive the size first, and the start of a bbolt file can only be computed last. The file
//! is therefore written to the data directory from a pinned view of the state, and sent from there. It is
//! unlinked as soon as it is created, so nothing is left behind after it is sent, or after a crash.

use std::fs::{File, OpenOptions};
use std::io::{self, BufWriter};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use pontoon_archive::backup::{self, Origin};
use pontoon_proto::error::Error;
use pontoon_proto::message;
use pontoon_proto::pb::pontoon::client::{Parent, RestoreDetails};
use pontoon_store::storage;
use pontoon_store::storage::fs::PacedWriter;
use pontoon_store::threads;
use sha2::{Digest, Sha256};
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::damaged_versions::DamagedVersions;
use crate::raft::identity::random_id;
use crate::raft::replica::Replica;
use crate::server::members;
use crate::server::resources::quota::QuotaGuard;

/// The maximum number of concurrent backups, each of which takes as much disk space as the store. Further
/// requests are rejected.
const MAX_CONCURRENT_BACKUPS: usize = 4;
/// Bytes in one message of the stream: a quarter of the message size that every client accepts.
pub const CHUNK_BYTES: usize = 1 << 20;
/// The approximate size of a version in a backup, without its key and value.
const METADATA_BYTES: u64 = 100;
/// Bytes that are written to the file at once.
const WRITE_BYTES: usize = 1 << 20;

/// Creates backups, with limited concurrency.
#[derive(Clone)]
pub struct Backups {
    dir: PathBuf,
    slots: Arc<Semaphore>,
    /// Backups are written one at a time, so that each checks the free space that the others have left.
    writer: Arc<Mutex<()>>,
    replica: Replica,
    quota_guard: QuotaGuard,
}

/// Why a backup failed.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The request was rejected with an ordinary API error.
    #[error(transparent)]
    Refused(#[from] Error),
    /// The file could not be written, for example because the disk is full. The member keeps running.
    #[error("{}", message::cannot_write_backup(.0))]
    Disk(#[from] io::Error),
}

impl Backups {
    /// Writes backups to `dir`, which is emptied first.
    pub fn new(dir: PathBuf, replica: Replica, quota_guard: QuotaGuard) -> io::Result<Self> {
        match std::fs::remove_dir_all(&dir) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        Ok(Backups {
            dir,
            slots: Arc::new(Semaphore::new(MAX_CONCURRENT_BACKUPS)),
            writer: Arc::default(),
            replica,
            quota_guard,
        })
    }

    /// Writes a backup of this member's current applied state. A damaged version fails it, unless
    /// `skips_damaged` is set.
    pub async fn take(&self, skips_damaged: bool) -> Result<SpooledBackup, BackupError> {
        // A version must not be skipped while a copy may still arrive. Read errors can last forever.
        let skips_damaged = skips_damaged && {
            let store = self.replica.reader().store();
            !store.is_repairing() || store.unreadable().is_some()
        };
        self.replica.reader().check_serving()?;
        let slot = self.slots.clone().try_acquire_owned();
        let slot = slot.map_err(|_| Error::TooManyRequests)?;
        let writer = self.writer.clone().lock_owned().await;
        // Pages are not full, and small keys are outweighed by their metadata.
        let reader = self.replica.reader();
        let size = reader.logical_size() / 4 * 5 + reader.key_count() as u64 * METADATA_BYTES;
        if !self.quota_guard.has_disk_space_for(size) {
            return Err(BackupError::Disk(io::Error::new(
                io::ErrorKind::StorageFull,
                "the backup is staged in --data-dir, whose disk has no room for it in addition to \
                 --disk-reserve-bytes: free some space, or use another member",
            )));
        }
        let started = Instant::now();
        let (source, applied) = self.replica.backup().await.map_err(|_| Error::Stopped)?;
        let origin = Origin {
            source: Some(Parent {
                cluster_id: self.replica.identity().cluster_id(),
                revision: source.revision(),
                details: Some(RestoreDetails {
                    data_ms: self.replica.metrics().journal.now() as i64,
                    ..RestoreDetails::default()
                }),
                ..Parent::default()
            }),
            term: applied.map_or(0, |log_id| log_id.leader_id.term),
            index: applied.map_or(0, |log_id| log_id.index),
            members: members::list(&self.replica),
        };
        let revision = source.revision();
        let dir = self.dir.clone();
        // Move the guards into the task, as the file is written to completion even if the client disconnects.
        let written = threads::spawn_blocking(move || {
            let _writer = writer;
            let file = create_unlinked_file(&dir)?;
            let out = BufWriter::with_capacity(WRITE_BYTES, PacedWriter::new(&file));
            let mut skipped = DamagedVersions::default();
            let size = if skips_damaged {
                backup::save_skipping_damaged(out, &source, &origin, |version| skipped.add(version))?
            } else {
                backup::save(out, &source, &origin)?
            };
            Ok::<_, io::Error>((file, size, skipped, slot))
        });
        let written = written.await.map_err(|_| Error::Stopped)?;
        let (file, size, skipped, slot) = written.map_err(|error| {
            let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
            if cause.is_some_and(storage::Error::is_repairable) {
                BackupError::Refused(self.replica.reader().damage_error())
            } else {
                BackupError::Disk(error)
            }
        })?;
        self.replica.metrics().backups.observe(started.elapsed());
        tracing::info!(revision, bytes = size, took = ?started.elapsed(), "wrote a backup; sending it");
        Ok(SpooledBackup {
            skipped,
            revision,
            size,
            file: Some(Arc::new(file)),
            sent: 0,
            hash: Sha256::new(),
            _slot: slot,
        })
    }
}

/// Creates a file that is deleted when it is closed.
fn create_unlinked_file(dir: &Path) -> io::Result<File> {
    std::fs::create_dir_all(dir)?;
    let path = dir.join(format!("{:x}", random_id()));
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .create_new(true)
        .open(&path)?;
    std::fs::remove_file(&path)?;
    Ok(file)
}

/// A backup that is ready to be sent.
pub struct SpooledBackup {
    /// The versions that it lacks.
    pub skipped: DamagedVersions,
    revision: i64,
    size: u64,
    /// `None` only during the drop.
    file: Option<Arc<File>>,
    sent: u64,
    hash: Sha256,
    _slot: OwnedSemaphorePermit,
}

impl SpooledBackup {
    /// The newest revision in the backup.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Bytes that are still to be sent.
    pub fn remaining(&self) -> u64 {
        self.size - self.sent
    }

    /// The next part of the file; `None` at its end.
    pub async fn next_chunk(&mut self) -> io::Result<Option<Bytes>> {
        let length = self.remaining().min(CHUNK_BYTES as u64) as usize;
        if length == 0 {
            return Ok(None);
        }
        let file = self.file.clone().expect("only `drop` takes the file");
        let offset = self.sent;
        let read = threads::spawn_blocking(move || {
            let mut chunk = BytesMut::zeroed(length);
            file.read_exact_at(&mut chunk, offset)?;
            Ok::<_, io::Error>(chunk.freeze())
        });
        let chunk = read.await.map_err(io::Error::other)??;
        self.hash.update(&chunk);
        self.sent += length as u64;
        Ok(Some(chunk))
    }

    /// The SHA-256 of the bytes sent so far.
    pub fn checksum(&self) -> Bytes {
        Bytes::copy_from_slice(&self.hash.clone().finalize())
    }
}

impl Drop for SpooledBackup {
    fn drop(&mut self) {
        // Closing the file frees its blocks, which can take a second per GiB.
        threads::drop_in_background(self.file.take());
    }
}
