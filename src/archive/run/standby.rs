//! Waits for the lock, and finds the place where archiving continues.

use std::time::Duration;

use anyhow::Result;
use tokio::time::{Instant, sleep};

use super::lock::{self, Lock};
use super::{Archiver, current_header};
use crate::archive::Archive;
use crate::archive::names::{BaseFile, ClusterId, SegmentName, revision_prefix};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long the lock holder may store nothing while there are changes, in addition to two intervals.
const MAX_HOLDER_STALL: Duration = Duration::from_secs(30);

/// The result of becoming the active archiver.
pub struct Takeover {
    pub lock: Lock,
    pub cluster: ClusterId,
    /// The archive's ID.
    pub id: i64,
    /// The newest segment.
    pub tip: Option<SegmentName>,
}

pub struct Standby<'a> {
    archiver: &'a Archiver,
    /// The newest segment seen so far. Listings start there, so a takeover is quick even in a large archive.
    tip: Option<(ClusterId, SegmentName)>,
}

impl<'a> Standby<'a> {
    pub fn new(archiver: &'a Archiver) -> Standby<'a> {
        Standby { archiver, tip: None }
    }

    pub async fn take_over(&mut self) -> Result<Takeover> {
        let Archiver {
            archive,
            client,
            settings,
            ..
        } = self.archiver;
        let mut header = current_header(client).await?;
        let cluster = ClusterId(header.cluster_id);
        let id = archive_id(archive, cluster).await?;
        let mut tip = self.find_tip(cluster).await?;
        let mut checked = Instant::now();
        let mut is_waiting = false;
        loop {
            if let Some(lock) = Lock::try_acquire(client, id).await? {
                let tip = self.find_tip(cluster).await?;
                return Ok(Takeover {
                    lock,
                    cluster,
                    id,
                    tip,
                });
            }
            if !std::mem::replace(&mut is_waiting, true) {
                tracing::info!(%cluster, "became a standby because another archiver holds the lock");
            }
            sleep(POLL_INTERVAL).await;
            // Any user can hold a lease, so the lock alone does not prove that an archiver is working.
            if checked.elapsed() > MAX_HOLDER_STALL + 2 * settings.interval {
                let earlier = std::mem::replace(&mut tip, self.find_tip(cluster).await?);
                if tip == earlier && tip.is_none_or(|tip| tip.last < header.revision) {
                    tracing::warn!("revoked the archiver lock because its holder stored nothing");
                    lock::revoke(client, id).await;
                }
                header = current_header(client).await?;
                checked = Instant::now();
            }
        }
    }

    /// Returns the newest segment, without listing all of them if possible.
    async fn find_tip(&mut self, cluster: ClusterId) -> Result<Option<SegmentName>> {
        let archive = &self.archiver.archive;
        let known = self
            .tip
            .filter(|(of, _)| *of == cluster)
            .map(|(_, tip)| tip.first);
        let mut starts = vec![0];
        if known.is_none() {
            let files = archive
                .list(&cluster.bases(), "", |name, _| BaseFile::parse(name))
                .await?;
            starts.extend(files.iter().map(|file| file.base.revision));
            starts.dedup();
        }
        for start in starts.into_iter().chain(known).rev() {
            let parse = |name: &str, _| SegmentName::parse(name);
            let segments = archive
                .list(&cluster.changes(), &revision_prefix(start), parse)
                .await?;
            if let Some(tip) = segments
                .into_iter()
                .max_by_key(|segment| (segment.last, segment.auth))
            {
                self.tip = Some((cluster, tip));
                return Ok(Some(tip));
            }
        }
        Ok(None)
    }
}

/// Returns the archive's ID, and creates it on first use. Reading its file also checks the key.
///
/// Archivers share a lock exactly if they share an ID. The location would not do: two machines can have
/// different directories at one path, or one directory at different paths. If two archivers create IDs, the
/// lowest wins.
pub async fn archive_id(archive: &Archive, cluster: ClusterId) -> Result<i64> {
    let path = |id: i64| format!("{}/{id:016x}", cluster.ids());
    let parse = |name: &str, _| i64::from_str_radix(name, 16).ok().filter(|id| *id > 0);
    if let Some(id) = archive.list(&cluster.ids(), "", parse).await?.first() {
        archive.read(&path(*id)).await?;
        return Ok(*id);
    }
    let own = rand::random_range(1..i64::MAX);
    archive.put(&path(own), archive.seal(&path(own), &[])).await?;
    Ok(archive
        .list(&cluster.ids(), "", parse)
        .await?
        .first()
        .copied()
        .unwrap_or(own))
}
