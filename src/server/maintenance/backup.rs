//! Online backups of this member's state.
//!
//! A backup is streamed from a [frozen](pontoon_store::mvcc::FrozenStore) state, and writes nothing to disk.
//! One thread reads the next chunk and another hashes the last one, while the client receives it.
//!
//! A slow client can keep space in use that the member would have freed. Its backup is
//! [canceled](must_release) if the member needs that space.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use pontoon_archive::backup::{BackupStream, Origin};
use pontoon_proto::error::Error;
use pontoon_proto::message;
use pontoon_proto::pb::pontoon::client::{Parent, RestoreDetails};
use pontoon_store::mvcc::Placeholder;
use pontoon_store::storage::Error as StorageError;
use pontoon_store::threads;
use sha2::{Digest, Sha256};
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use super::damaged_versions::DamagedVersions;
use crate::raft::replica::Replica;
use crate::raft::resources::disk_space::policy::{SlowReader, must_release};
use crate::server::archives::Archives;
use crate::server::members;
use crate::server::resources::quota::QuotaGuard;
use crate::tasks::erased;

/// The maximum number of concurrent backups. Further requests are rejected.
const MAX_CONCURRENT_BACKUPS: usize = 4;
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Creates backups, with limited concurrency.
#[derive(Clone)]
pub struct Backups {
    slots: Arc<Semaphore>,
    /// Backups are measured one at a time, so that they leave the other cores to the clients.
    measuring: Arc<Mutex<()>>,
    replica: Replica,
    quota_guard: QuotaGuard,
    archives: Arc<Archives>,
}

/// Why a backup failed.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The request was rejected with an ordinary API error.
    #[error(transparent)]
    Refused(#[from] Error),
    /// The state could not be read or encoded. The member keeps running.
    #[error("{}", message::cannot_write_backup(.0))]
    Failed(io::Error),
    #[error("{}", message::backup_too_slow())]
    TooSlow,
}

/// `None` once the backup is canceled.
type SharedStream = Arc<Mutex<Option<BackupStream>>>;

impl Backups {
    pub fn new(replica: Replica, quota_guard: QuotaGuard, archives: Arc<Archives>) -> Self {
        Backups {
            slots: Arc::new(Semaphore::new(MAX_CONCURRENT_BACKUPS)),
            measuring: Arc::default(),
            replica,
            quota_guard,
            archives,
        }
    }

    /// Starts a backup of this member's current applied state. A damaged version fails it, unless
    /// `skips_damaged` is set.
    pub async fn start(&self, skips_damaged: bool) -> Result<RunningBackup, BackupError> {
        // A version must not be skipped while a copy may still arrive. Read errors can last forever.
        let skips_damaged = skips_damaged && {
            let store = self.replica.reader().store();
            !store.is_repairing() || store.unreadable().is_some()
        };
        self.replica.reader().check_serving()?;
        let slot = self.slots.clone().try_acquire_owned();
        let slot = slot.map_err(|_| Error::TooManyRequests)?;
        let measuring = self.measuring.clone().lock_owned().await;
        let started = Instant::now();
        let (source, applied) = self.replica.backup().await.ok_or(Error::Stopped)?;
        let revision = source.revision();
        let origin = Origin {
            source: Some(Parent {
                cluster_id: self.replica.identity().cluster_id(),
                revision,
                details: Some(RestoreDetails {
                    data_ms: self.replica.journal().now() as i64,
                    ..RestoreDetails::default()
                }),
                archive_locations: self.archives.locations_with_files().into_iter().collect(),
                ..Parent::default()
            }),
            term: applied.map_or(0, |log_id| log_id.leader_id.term),
            index: applied.map_or(0, |log_id| log_id.index),
            members: members::list(&self.replica),
        };
        // Move the guards into the task, as it runs to completion even if the client disconnects.
        let measured = threads::spawn_blocking(move || {
            let _measuring = measuring;
            let mut skipped = DamagedVersions::default();
            let skip: &mut dyn FnMut(&Placeholder) = &mut |version| skipped.add(version);
            let stream = BackupStream::new(source, origin, skips_damaged.then_some(skip))?;
            Ok((stream, skipped, slot))
        });
        let measured = measured.await.map_err(|_| Error::Stopped)?;
        let (stream, skipped, slot) = measured.map_err(|error| self.read_error(error))?;
        let remaining = stream.size();
        tracing::info!(revision, bytes = remaining, "started sending a backup");
        let stream = Arc::new(Mutex::new(Some(stream)));
        let (running, ended) = oneshot::channel();
        erased::spawn(self.clone().supervise(stream.clone(), ended));
        Ok(RunningBackup {
            skipped,
            revision,
            remaining,
            started,
            reading: read_chunk(stream.clone()),
            hashing: threads::spawn_blocking(Sha256::new),
            stream,
            backups: self.clone(),
            _running: running,
            _slot: slot,
        })
    }

    fn read_error(&self, error: io::Error) -> BackupError {
        let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
        if cause.is_some_and(StorageError::is_repairable) {
            BackupError::Refused(self.replica.reader().damage_error())
        } else {
            BackupError::Failed(error)
        }
    }

    /// Releases the backup's files when it has `ended`, or must be canceled.
    async fn supervise(self, stream: SharedStream, mut ended: oneshot::Receiver<()>) {
        let mut held_since = None;
        while timeout(POLL_INTERVAL, &mut ended).await.is_err() {
            let stream = stream.lock().await;
            let store = self.replica.reader().store();
            let Some(retained) = stream.as_ref().and_then(|stream| stream.retained(&store)) else {
                held_since = None;
                continue;
            };
            let held_for = held_since.get_or_insert_with(Instant::now).elapsed();
            let shortage = self.quota_guard.shortage_for_readers();
            if must_release(SlowReader::Backup(retained), held_for, shortage) {
                tracing::warn!(
                    ?held_for,
                    "canceled a slow backup that held back garbage collection"
                );
                break;
            }
        }
        // Closing a removed file frees its blocks, which can take a second per GiB.
        threads::drop_in_background(stream.lock().await.take());
    }
}

/// The task returns `None` if the backup is canceled.
fn read_chunk(stream: SharedStream) -> JoinHandle<Option<io::Result<Bytes>>> {
    tokio::spawn(async move {
        let mut stream = stream.lock_owned().await;
        let read = threads::spawn_blocking(move || stream.as_mut()?.next_chunk().transpose());
        read.await.ok()?
    })
}

/// A backup that is being sent.
pub struct RunningBackup {
    /// The versions that it lacks.
    pub skipped: DamagedVersions,
    revision: i64,
    remaining: u64,
    started: Instant,
    stream: SharedStream,
    reading: JoinHandle<Option<io::Result<Bytes>>>,
    hashing: threads::Blocking<Sha256>,
    backups: Backups,
    _running: oneshot::Sender<()>,
    _slot: OwnedSemaphorePermit,
}

impl RunningBackup {
    /// The newest revision in the backup.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Bytes of the database that are still to be sent.
    pub fn remaining(&self) -> u64 {
        self.remaining
    }

    /// The next part of the database, of which some must [remain](RunningBackup::remaining).
    pub async fn next_chunk(&mut self) -> Result<Bytes, BackupError> {
        let read = (&mut self.reading).await.map_err(|_| Error::Stopped)?;
        let chunk = read.ok_or(BackupError::TooSlow)?;
        let chunk = chunk.map_err(|error| self.backups.read_error(error))?;
        self.remaining -= chunk.len() as u64;
        if self.remaining > 0 {
            self.reading = read_chunk(self.stream.clone());
        }
        let hash = (&mut self.hashing).await.map_err(|_| Error::Stopped)?;
        let hashed = chunk.clone();
        self.hashing = threads::spawn_blocking(move || hash.chain_update(hashed));
        Ok(chunk)
    }

    /// The SHA-256 of the database, once all of it has been returned.
    pub async fn finish(self) -> Result<Bytes, BackupError> {
        let hash = self.hashing.await.map_err(|_| Error::Stopped)?;
        let took = self.started.elapsed();
        self.backups.replica.metrics().backups.observe(took);
        tracing::info!(revision = self.revision, ?took, "sent a backup");
        Ok(Bytes::copy_from_slice(&hash.finalize()))
    }
}
