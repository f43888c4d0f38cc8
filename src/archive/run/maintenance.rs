//! Takes bases and expires old files.
//!
//! Every decision starts from a listing of the archive. A new base therefore also repairs the effect of a
//! gap, of a deleted file, or of an archiver that was killed while it took a base.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::{StreamExt, TryStreamExt};
use pontoon_client::ClientError;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::standby::archive_id;
use super::uploader::Progress;
use super::{Archiver, FailureLog, RETRY_DELAY, current_header, is_permanent};
use crate::archive::base::{BaseWriter, Manifest};
use crate::archive::catalog::Catalog;
use crate::archive::names::{BaseName, ClusterId};
use crate::archive::now_ms;

/// The longest time between two listings.
const CHECK_INTERVAL: Duration = Duration::from_secs(3600);
/// A base is taken when the segments since the last one are this many times larger than it, which bounds the
/// time of an extraction. Small bases count as [`MIN_BASE_BYTES`].
const SEGMENTS_PER_BASE: u64 = 4;
const MIN_BASE_BYTES: u64 = 16 << 20;
/// A member writes the whole backup to its disk before it sends the first byte.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(600);
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);
const LOG_INTERVAL: Duration = Duration::from_secs(5);
const CONCURRENT_DELETES: usize = 8;

struct Maintenance {
    archiver: Archiver,
    cluster: ClusterId,
    progress: watch::Sender<Progress>,
    /// Selects the member that provides the next base.
    attempt: usize,
}

/// Runs until a permanent error occurs, or until the archive's ID and with it the lock have changed.
pub async fn run(
    archiver: Archiver,
    cluster: ClusterId,
    id: i64,
    progress: watch::Sender<Progress>,
) -> Result<()> {
    progress
        .subscribe()
        .wait_for(|progress| progress.stored > 0)
        .await?;
    let mut maintenance = Maintenance {
        archiver,
        cluster,
        progress,
        attempt: 0,
    };
    let mut failures = FailureLog::default();
    let mut delay = RETRY_DELAY;
    loop {
        let result = match archive_id(&maintenance.archiver.archive, cluster).await {
            Ok(current) if current != id => return Ok(()),
            Ok(_) => maintenance.step().await,
            Err(error) => Err(error),
        };
        match result {
            Ok(()) => delay = RETRY_DELAY,
            Err(error) if is_permanent(&error) => return Err(error),
            Err(error) => {
                failures.report("failed to take a base or to expire files", &error);
                maintenance.attempt += 1;
                // Each attempt may make a member write a backup.
                sleep(delay).await;
                delay = MAX_RETRY_DELAY.min(delay * 2);
            }
        }
    }
}

impl Maintenance {
    /// Takes a base if one is due. Otherwise expires files, and waits until a base may be due.
    async fn step(&self) -> Result<()> {
        let settings = self.archiver.settings;
        let before = self.progress.borrow().clone();
        let catalog = Catalog::list(&self.archiver.archive, self.cluster).await?;
        let base = match catalog.bases.last() {
            Some(base) if catalog.covers(before.stored) && self.is_complete(&catalog, *base).await? => *base,
            _ => {
                self.progress.send_modify(|progress| progress.set_covered(false));
                return self.take_base().await;
            }
        };
        self.progress
            .send_modify(|progress| progress.set_covered(progress.gaps == before.gaps));

        let parts = catalog.base_files.iter().filter(|(file, _)| file.base == base);
        let base_bytes: u64 = parts.map(|(_, bytes)| bytes).sum();
        let segments = catalog
            .segments
            .iter()
            .filter(|(segment, _)| segment.first > base.revision);
        let segment_bytes: u64 = segments.map(|(_, bytes)| bytes).sum();
        let bytes_left = (SEGMENTS_PER_BASE * base_bytes.max(MIN_BASE_BYTES)).saturating_sub(segment_bytes);
        let time_left = settings.base_interval.saturating_sub(age(base));
        // Expire first, so that files also expire while one base follows another.
        let expired = self.expire(&catalog).await;
        if let Err(error) = expired {
            // The credentials may deliberately lack the permission to delete.
            tracing::warn!(error = format!("{error:#}"), "failed to expire files");
        }
        if before.stored > base.revision && (bytes_left == 0 || time_left.is_zero()) {
            return self.take_base().await;
        }
        drop(catalog);

        let is_due = |now: &Progress| {
            let is_large = now.bytes - before.bytes >= bytes_left;
            now.gaps != before.gaps || (now.stored > base.revision && (is_large || time_left.is_zero()))
        };
        let limits = [CHECK_INTERVAL, settings.keep, time_left];
        let limit = limits.into_iter().filter(|limit| !limit.is_zero()).min();
        let _ = timeout(
            limit.unwrap_or(CHECK_INTERVAL),
            self.progress.subscribe().wait_for(is_due),
        )
        .await;
        Ok(())
    }

    /// Whether the manifest is intact and all parts exist.
    async fn is_complete(&self, catalog: &Catalog, base: BaseName) -> Result<bool> {
        match Manifest::read(&self.archiver.archive, self.cluster, base).await {
            Ok(manifest) => {
                Ok((0..manifest.parts).all(|part| catalog.base_files.contains_key(&base.part(part))))
            }
            Err(error) if is_permanent(&error) => Err(error),
            Err(error) => {
                tracing::warn!(error = format!("{error:#}"), "failed to read a manifest");
                Ok(false)
            }
        }
    }

    async fn take_base(&self) -> Result<()> {
        let started = Instant::now();
        let member = self.archiver.member(self.attempt)?;
        // A backup is not linearizable. Without this read, it could be older than the first segment.
        current_header(&member).await?;
        let mut stream = timeout(BACKUP_TIMEOUT, member.snapshot())
            .await
            .context("the member sent no backup")??;
        let mut receive = async || {
            let message = timeout(CHUNK_TIMEOUT, stream.message()).await;
            anyhow::Ok(
                message
                    .context("the member stopped sending the backup")?
                    .map_err(ClientError::from)?,
            )
        };
        let first = receive().await?.context("the backup is empty")?;
        let header = first.header.unwrap_or_default();
        ensure!(
            header.cluster_id == self.cluster.0,
            "the backup is from another cluster"
        );
        let revision = header.revision;
        let name = BaseName {
            revision,
            time_ms: now_ms().max(0),
            random: rand::random(),
        };
        let mut writer = BaseWriter::new(&self.archiver.archive, self.cluster, name);
        let mut logged = started;
        let mut next = Some(first);
        while let Some(chunk) = next {
            writer.write(&chunk.blob).await?;
            if logged.elapsed() >= LOG_INTERVAL {
                logged = Instant::now();
                tracing::info!(
                    revision,
                    remaining_bytes = chunk.remaining_bytes,
                    "uploading a base"
                );
            }
            next = receive().await?;
        }
        writer.finish().await?;
        tracing::info!(revision, took = ?started.elapsed(), "stored a base");
        // Until the segments reach the base, the next step would not find them covered by it.
        self.progress
            .subscribe()
            .wait_for(|progress| progress.stored >= revision)
            .await?;
        Ok(())
    }

    /// Deletes everything before the newest base that is older than `--keep`, and the parts of abandoned
    /// bases.
    async fn expire(&self, catalog: &Catalog) -> Result<()> {
        let newest = catalog.bases.last().map_or(0, |base| base.time_ms);
        let mut abandoned = catalog.unfinished_bases();
        abandoned.retain(|base| base.time_ms < newest);
        let keep = self.archiver.settings.keep;
        let mut oldest_kept = catalog.bases.iter().rfind(|base| age(**base) >= keep).copied();
        if let Some(base) = oldest_kept
            && !self.is_complete(catalog, base).await?
        {
            oldest_kept = None;
        }
        let files = catalog.base_files.keys();
        let is_expired = |base: BaseName| Some(base) < oldest_kept || abandoned.contains(&base);
        let mut manifests = Vec::new();
        let mut others = Vec::new();
        for file in files.filter(|file| is_expired(file.base)) {
            let paths = if file.part.is_none() {
                &mut manifests
            } else {
                &mut others
            };
            paths.push(file.path(self.cluster));
        }
        // The segment that reaches the base stays: an archiver may have to resume after it.
        let revision = oldest_kept.map_or(0, |base| base.revision);
        let segments = catalog.segments.keys().filter(|segment| segment.last < revision);
        others.extend(segments.map(|segment| segment.path(self.cluster)));
        let files = manifests.len() + others.len();
        // Manifests go first, so that an interruption never leaves a base that only looks complete.
        for paths in [manifests, others] {
            let deletes = futures::stream::iter(paths)
                .map(|path| async move { self.archiver.archive.delete(&path).await });
            deletes
                .buffer_unordered(CONCURRENT_DELETES)
                .try_collect::<()>()
                .await?;
        }
        if files > 0 {
            tracing::info!(files, before_revision = revision, "deleted expired files");
        }
        Ok(())
    }
}

fn age(base: BaseName) -> Duration {
    Duration::from_millis(now_ms().saturating_sub(base.time_ms).max(0).unsigned_abs())
}
