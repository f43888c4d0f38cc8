//! Waits for the lock, and finds the newest segment of the cluster.

use std::time::Duration;

use anyhow::Result;
use tokio::time::{Instant, sleep};

use super::cluster::{Changes, Member};
use super::ids::{id_path, list_ids};
use super::lock::Lock;
use super::ownership::{Refusal, await_sole_writer, check_earlier_refusal, was_archived};
use super::resume::{Discontinuity, Newest, Start, continue_timeline, find_origin, start_timeline};
use super::{Archiver, vanished};
use crate::Archive;
use crate::envelope::Privacy;
use crate::files::if_intact;
use crate::location::timeline_ids;
use crate::names::{BaseFile, ClusterId, SegmentName, TimelineId, revision_prefix};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long the lock holder may store nothing while there are changes, in addition to two intervals.
const MAX_HOLDER_STALL: Duration = Duration::from_secs(30);

/// The result of becoming the active archiver.
pub struct Activation {
    pub lock: Lock,
    /// The archive's ID.
    pub id: i64,
    pub start: Start,
}

pub struct Standby<'a> {
    archiver: &'a Archiver,
    /// Listings start at the last result, so a takeover is quick even in a large archive.
    newest: Option<Newest>,
    /// Selects the member that is compared with the archive.
    attempt: usize,
}

impl<'a> Standby<'a> {
    pub fn new(archiver: &'a Archiver) -> Standby<'a> {
        Standby {
            archiver,
            newest: None,
            attempt: 0,
        }
    }

    pub async fn take_over(&mut self) -> Result<Activation> {
        let Archiver {
            cluster, settings, ..
        } = self.archiver;
        let mut header = cluster.header().await?;
        let cluster_id = ClusterId(header.cluster_id);
        let id = archive_id(self.archiver, cluster_id, cluster.first_attempt() + self.attempt).await;
        let id = id.inspect_err(|_| self.attempt += 1)?;
        let mut newest = self.find_newest(cluster_id).await?;
        let mut checked = Instant::now();
        let mut is_waiting = false;
        loop {
            if let Some(lock) = cluster.try_lock(id).await? {
                return match self.find_start(cluster_id, id).await {
                    Ok(start) => Ok(Activation { lock, id, start }),
                    Err(mut error) => {
                        if let Some(refusal) = error.downcast_mut::<Refusal>() {
                            refusal.id = id;
                        }
                        self.attempt += 1;
                        lock.release(cluster.revoke_lock(id)).await;
                        Err(error)
                    }
                };
            }
            if !std::mem::replace(&mut is_waiting, true) {
                tracing::info!(cluster = %cluster_id, "became a standby because another archiver holds the lock");
            }
            sleep(POLL_INTERVAL).await;
            // Any user can hold a lease, so the lock alone does not prove that an archiver is working.
            if checked.elapsed() > MAX_HOLDER_STALL + 2 * settings.interval {
                let earlier = std::mem::replace(&mut newest, self.find_newest(cluster_id).await?);
                if newest == earlier && newest.segment.is_none_or(|tip| tip.last != header.revision) {
                    tracing::warn!("revoked the archiver lock because its holder stored nothing");
                    cluster.revoke_lock(id).await;
                }
                header = cluster.header().await?;
                checked = Instant::now();
            }
        }
    }

    async fn find_start(&mut self, cluster: ClusterId, id: i64) -> Result<Start> {
        let archiver = self.archiver;
        let member = &*archiver
            .cluster
            .member(archiver.cluster.first_attempt() + self.attempt)?;
        let last = self.find_newest(cluster).await?.timeline;
        let start = Changes::open(member, cluster, 0, None).await?.start;
        check_earlier_refusal(archiver, &start.unwrap_or_default(), id)?;
        let refusal = match self.continue_or_fork(member, last).await {
            Err(error) if error.is::<Refusal>() => error,
            start => return start,
        };
        // A clone may have forked while this cluster's archiver was down.
        for number in (1..last.number).rev() {
            match self.resume(member, TimelineId { cluster, number }).await {
                Ok(Some(start)) => {
                    return Ok(Start {
                        last_timeline: last.number,
                        ..start
                    });
                }
                Err(error) if !error.is::<Discontinuity>() && !error.is::<Refusal>() => return Err(error),
                _ => {}
            }
        }
        if !was_archived(archiver, cluster).await {
            return Err(refusal);
        }
        start_timeline(archiver, member, last.next(), Some(Discontinuity::TakenOver)).await
    }

    async fn continue_or_fork(&mut self, member: &dyn Member, last: TimelineId) -> Result<Start> {
        match self.resume(member, last).await {
            Ok(Some(start)) => Ok(start),
            Ok(None) => start_timeline(self.archiver, member, last, None).await,
            Err(error) => start_timeline(self.archiver, member, last.next(), Some(error.downcast()?)).await,
        }
    }

    async fn resume(&mut self, member: &dyn Member, timeline: TimelineId) -> Result<Option<Start>> {
        await_sole_writer(self.archiver, member, timeline).await?;
        continue_timeline(self.archiver, member, self.find_newest_in(timeline).await?).await
    }

    async fn find_newest(&mut self, cluster: ClusterId) -> Result<Newest> {
        let timelines = timeline_ids(&self.archiver.archive).await?;
        let timeline = timelines
            .into_iter()
            .rfind(|timeline| timeline.cluster == cluster);
        self.find_newest_in(timeline.unwrap_or(TimelineId { cluster, number: 1 }))
            .await
    }

    /// Avoids listing all segments, if possible.
    async fn find_newest_in(&mut self, timeline: TimelineId) -> Result<Newest> {
        let archive = &self.archiver.archive;
        let manifest = |name: &str, _| BaseFile::parse(name).filter(|file| file.part.is_none());
        let manifests = archive.list(&timeline.bases(), "", manifest).await?;
        let bases: Vec<i64> = manifests.iter().map(|file| file.base.revision).collect();
        let known = self.newest.filter(|newest| newest.timeline == timeline);
        let known = known
            .and_then(|newest| newest.segment)
            .map(|segment| segment.first);
        let mut segment = None;
        for start in known
            .into_iter()
            .chain(bases.iter().copied().rev().take(2))
            .chain([0])
        {
            let parse = |name: &str, _| SegmentName::parse(name);
            let segments = archive
                .list(&timeline.changes(), &revision_prefix(start), parse)
                .await?;
            segment = segments.into_iter().max_by_key(|segment| segment.position());
            if segment.is_some() {
                break;
            }
        }
        Ok(*self.newest.insert(Newest {
            timeline,
            segment,
            base_revision: bases.last().copied().unwrap_or(0),
        }))
    }
}

/// Returns the archive's ID, and creates it on first use.
///
/// Archivers share a lock exactly if they share an ID. The location would not do: two machines can have
/// different directories at one path, or one directory at different paths. If two archivers create IDs, the
/// lowest wins.
async fn archive_id(archiver: &Archiver, cluster: ClusterId, attempt: usize) -> Result<i64> {
    let archive = &archiver.archive;
    if let Some(id) = read_id(archive, cluster).await? {
        return Ok(id);
    }
    vanished::check(archiver, cluster).await?;
    // A location has one key, so the other clusters' files must fit it too.
    let timelines = timeline_ids(archive).await?;
    for timeline in &timelines {
        read_id(archive, timeline.cluster).await?;
    }
    if timelines.iter().all(|timeline| timeline.cluster != cluster) {
        // A refused cluster leaves no file behind.
        let first = TimelineId { cluster, number: 1 };
        find_origin(archiver, &*archiver.cluster.member(attempt)?, first, None).await?;
        if let Some(id) = read_id(archive, cluster).await? {
            return Ok(id);
        }
    }
    let own = (archiver.cluster.random() >> 1).max(1) as i64;
    let path = id_path(cluster, own);
    archive
        .put(&path, archive.seal(&path, &[], Privacy::Encrypted))
        .await?;
    Ok(list_ids(archive, cluster).await?.first().copied().unwrap_or(own))
}

/// Returns a cluster's lowest ID. Fails if its file is intact but does not fit the key.
async fn read_id(archive: &Archive, cluster: ClusterId) -> Result<Option<i64>> {
    let id = list_ids(archive, cluster).await?.first().copied();
    if let Some(id) = id {
        if_intact(archive.read(&id_path(cluster, id)).await)?;
    }
    Ok(id)
}
