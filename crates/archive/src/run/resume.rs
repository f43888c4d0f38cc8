//! Decides whether the cluster continues its newest timeline, and otherwise starts a new one.
//!
//! A timeline continues only if the cluster still has its last revision unchanged. If that check fails or
//! cannot be made, the new timeline's origin records the fork before anything else is stored.

use anyhow::Result;
use pontoon_proto::error::Error;
use pontoon_proto::message;
use pontoon_proto::pb::pontoon::client::{FollowResponse, Parent, StreamStart};

use super::cluster::{Changes, Member};
use super::ownership::NewCluster;
use super::{Archiver, expiry, is_error};
use crate::Archive;
use crate::coverage::Coverage;
use crate::files::if_intact;
use crate::fingerprint::{Digest, NO_CHANGES};
use crate::location::Location;
use crate::names::{ClusterId, SegmentName, TimelineId, auth_version, revision_prefix};
use crate::records::{Cause, Mark, Origin};
use crate::segment::{ChainEnd, Segment};
use crate::storage::Transient;
use crate::timeline::Timeline;

/// The newest files of a cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Newest {
    pub timeline: TimelineId,
    pub segment: Option<SegmentName>,
    /// The revision of the newest finished base, or 0.
    pub base_revision: i64,
}

/// Where a session starts.
pub struct Start {
    pub timeline: TimelineId,
    /// The number of its mark.
    pub session: u64,
    /// The chain to continue, or `None` for a new timeline.
    pub end: Option<ChainEnd>,
    /// The last revision that is archived, or the one before a new timeline.
    pub revision: i64,
    /// The highest number among the cluster's timelines.
    pub last_timeline: u32,
    /// The previous session's mark.
    pub mark: Mark,
}

/// The cluster cannot be shown to continue a chain.
#[derive(Debug, Clone, Copy, thiserror::Error)]
pub enum Discontinuity {
    #[error("the cluster no longer has the newest archived changes, so it was rolled back")]
    RolledBack,
    #[error("{}", message::archived_revision_compacted())]
    Compacted,
    #[error("the newest segments are damaged or missing")]
    Damaged,
    #[error("a clone of this cluster has continued the previous one")]
    TakenOver,
}

/// Takes a stream that was opened at the last revision of a chain, and returns it with the first changes
/// after that revision. Fails with a [`Discontinuity`] unless the member has the end of the chain.
pub async fn continue_chain(opened: Result<Changes>, end: ChainEnd) -> Result<(Changes, FollowResponse)> {
    let read = async {
        let mut changes = opened?;
        let (fingerprint, rest) = changes.read_first(end.tip.last).await?;
        anyhow::Ok((changes, fingerprint, rest))
    };
    let (changes, fingerprint, rest) = read.await.map_err(as_discontinuity)?;
    // A rollback can also lose changes of users and roles, which have no revisions.
    let auth = changes.start.as_ref().and_then(|start| start.auth.as_ref());
    let has_lost_auth = auth.is_some_and(|auth| {
        let version = auth_version(auth.revision, auth.enabled);
        let has_other_date = ![0, auth.changed_ms].contains(&end.auth_changed_ms);
        version < end.tip.auth || (version == end.tip.auth && has_other_date)
    });
    anyhow::ensure!(
        fingerprint == end.fingerprint && !has_lost_auth,
        Discontinuity::RolledBack
    );
    Ok((changes, rest))
}

pub fn as_discontinuity(error: anyhow::Error) -> anyhow::Error {
    if is_error(&error, Error::Compacted) {
        Discontinuity::Compacted.into()
    } else if is_error(&error, Error::FutureRevision) {
        Discontinuity::RolledBack.into()
    } else {
        error
    }
}

/// Returns `None` for a timeline without data. Fails with a [`Discontinuity`] unless the cluster continues it.
pub async fn continue_timeline(
    archiver: &Archiver,
    member: &dyn Member,
    newest: Newest,
) -> Result<Option<Start>> {
    let mut timeline = Timeline::empty(newest.timeline);
    timeline.load_records(&archiver.archive).await?;
    let mark = timeline.mark.unwrap_or_default();
    if newest.segment.is_none() && newest.base_revision == 0 && mark.tip.is_empty() {
        return Ok(None);
    }
    let end = read_end(&archiver.archive, newest, &mark).await?;
    let end = end.ok_or(Discontinuity::Damaged)?;
    let opened = Changes::open(member, newest.timeline.cluster, end.tip.last, None).await;
    continue_chain(opened, end).await?;
    Ok(Some(Start {
        timeline: newest.timeline,
        session: timeline.sessions.last().map_or(1, |session| session + 1),
        end: Some(end),
        revision: end.tip.last,
        last_timeline: newest.timeline.number,
        mark,
    }))
}

/// The newest segment of the marked branch. Only a timeline without a mark depends on the names' order.
async fn find_tip(
    archive: &Archive,
    newest: Newest,
    marked: Option<SegmentName>,
) -> Result<Option<SegmentName>> {
    let Some(marked) = marked else {
        return Ok(newest.segment.filter(|tip| tip.last >= newest.base_revision));
    };
    let mut recent = Timeline::empty(newest.timeline);
    let parse = |name: &str, bytes| Some((SegmentName::parse(name)?, bytes));
    let after = revision_prefix(marked.last + 1);
    recent
        .segments
        .extend(archive.list(&recent.id.changes(), &after, parse).await?);
    Ok(Coverage::of(&recent).descendants(marked).last())
}

/// Returns `None` if a segment that it needs is lost.
async fn read_end(archive: &Archive, newest: Newest, mark: &Mark) -> Result<Option<ChainEnd>> {
    let marked = mark.tip();
    let Some(tip) = find_tip(archive, newest, marked).await? else {
        return Ok(None);
    };
    let mut end = ChainEnd {
        tip,
        fingerprint: NO_CHANGES,
        auth_changed_ms: marked
            .filter(|it| it.auth == tip.auth)
            .map_or(0, |_| mark.auth_changed_ms),
    };
    let mut name = tip;
    loop {
        let Some(segment) = if_intact(Segment::read(archive, newest.timeline, name).await)? else {
            return Ok(None);
        };
        if name.has_revisions() {
            let fingerprint = if_intact(segment.fingerprint(tip.last))?;
            return Ok(fingerprint.map(|fingerprint| ChainEnd { fingerprint, ..end }));
        }
        if name == tip {
            let changes = segment.batches().filter_map(|batch| batch.ok()?.response.auth);
            end.auth_changed_ms = changes.last().map_or(0, |auth| auth.changed_ms);
        }
        match segment
            .previous
            .filter(|previous| previous.position() < name.position())
        {
            Some(previous) => name = previous,
            // A chain of format 1 starts after its first revision. Revision 1 has no changes.
            None => return Ok((tip.last == 1).then_some(end)),
        }
    }
}

/// Returns the origin of a new timeline, unless the location is another cluster's. `why` is the reason for
/// leaving the cluster's previous timeline.
pub async fn find_origin(
    archiver: &Archiver,
    member: &dyn Member,
    id: TimelineId,
    why: Option<Discontinuity>,
) -> Result<(Origin, Location)> {
    let all = Location::load(&archiver.archive).await?;
    let mut location = all.clone();
    location.timelines.retain(|timeline| timeline.id != id);
    let Changes { revision, start, .. } = Changes::open(member, id.cluster, 0, None).await?;
    let search = ParentSearch {
        archive: &archiver.archive,
        member,
        cluster: id.cluster,
        revision,
        start: start.unwrap_or_default(),
        location: &location,
    };
    let newest = location.timelines.iter().map(|timeline| timeline.sequence).max();
    let origin = Origin {
        sequence: newest.unwrap_or(0).saturating_add(1),
        ..search.origin(why).await?
    };
    let new_cluster = NewCluster {
        cluster: id.cluster,
        origin: &origin,
        start: &search.start,
    };
    if !matches!(why, Some(Discontinuity::TakenOver)) {
        new_cluster.admit(archiver, &location).await?;
    }
    Ok((origin, all))
}

/// Writes the origin of a new timeline.
pub async fn start_timeline(
    archiver: &Archiver,
    member: &dyn Member,
    id: TimelineId,
    why: Option<Discontinuity>,
) -> Result<Start> {
    let (mut origin, location) = find_origin(archiver, member, id, why).await?;
    let now = Changes::open(member, id.cluster, 0, None).await?;
    origin.start_ms = now.time_ms().unwrap_or(archiver.cluster.now_ms());
    origin.start_revision = now.revision;
    // An earlier attempt may have stored the origin, which a write-once bucket does not replace.
    let has_origin = location.get(id).is_some_and(|timeline| timeline.origin.is_some());
    if let Err(error) = archiver.archive.put_record(&id.origin(), &origin).await
        && (!has_origin || error.is::<Transient>())
    {
        // The disk may be full of expired files.
        if let Some(parent) = origin.parent().filter(|parent| location.get(*parent).is_some()) {
            expiry::run(archiver, &location, parent, now.time_ms()).await?;
        }
        return Err(error);
    }
    let parent = &origin.parent;
    let branch_revision = origin.branch_revision;
    match why {
        Some(why) => {
            tracing::warn!(timeline = %id, %parent, branch_revision, "started a new timeline: {why}")
        }
        None if parent.is_empty() => tracing::info!(timeline = %id, "started a new timeline"),
        None => tracing::info!(timeline = %id, %parent, branch_revision, "started a new timeline"),
    }
    Ok(Start {
        timeline: id,
        session: 1,
        end: None,
        // The chain includes the current revision, so that it always has one to compare.
        revision: now.revision - 1,
        last_timeline: id.number,
        mark: Mark::default(),
    })
}

struct ParentSearch<'a> {
    archive: &'a Archive,
    member: &'a dyn Member,
    cluster: ClusterId,
    /// The cluster's current state.
    revision: i64,
    start: StreamStart,
    location: &'a Location,
}

impl ParentSearch<'_> {
    /// Returns the fields of the origin that describe the parent.
    async fn origin(&self, why: Option<Discontinuity>) -> Result<Origin> {
        let mut timelines = self.location.timelines.iter().rev();
        if let Some(previous) = timelines.clone().find(|it| it.id.cluster == self.cluster) {
            let newest = Coverage::of(previous).newest_revision();
            let common = self.last_common_revision(previous).await?;
            let is_rollback = matches!(why, Some(Discontinuity::RolledBack | Discontinuity::TakenOver))
                || newest > self.revision;
            return Ok(match common {
                Some(common) if is_rollback => child_of(previous, Cause::Rollback, common),
                // The cluster has nothing left to compare, so the branch is before its compacted revision.
                None if is_rollback => child_of(previous, Cause::Rollback, 0),
                common => child_of(previous, Cause::Unchecked, common.unwrap_or(newest)),
            });
        }
        // A cluster that kept its history through a recovery or a restore still has revisions of its parent.
        let declared = self.start.parent.as_ref();
        let restored_at = declared.map_or(0, |parent| parent.first_revision);
        for timeline in timelines.clone() {
            if let Some(common) = self
                .last_common_revision(timeline)
                .await?
                .filter(|it| *it > restored_at.max(1))
            {
                return Ok(child_of(timeline, Cause::Restore, common));
            }
        }
        let is_declared = |cluster: ClusterId| declared.is_some_and(|parent| parent.cluster_id == cluster.0);
        if let Some(parent) = timelines
            .clone()
            .find(|it| self.cluster.is_recovered_from(it.id.cluster) && !is_declared(it.id.cluster))
        {
            return Ok(child_of(parent, Cause::Restore, 0));
        }
        let is_source = |timeline: &&Timeline, source: &Parent| {
            let first = timeline.origin.as_ref().map_or(0, |origin| origin.first_revision);
            let has_revision = source.timeline == 0 && first <= source.revision;
            timeline.id.cluster.0 == source.cluster_id
                && (has_revision || timeline.id.number == source.timeline)
        };
        let Some(source) = declared else {
            return Ok(Origin {
                family: self.cluster.0,
                ..Origin::default()
            });
        };
        let parent = timelines.clone().find(|timeline| is_source(timeline, source));
        let is_relative = |id: u64| id == source.cluster_id || source.ancestor_ids.contains(&id);
        let relative = parent.or_else(|| timelines.find(|it| is_relative(it.id.cluster.0)));
        let named = TimelineId {
            cluster: ClusterId(source.cluster_id),
            number: source.timeline.max(1),
        };
        Ok(Origin {
            cause: Cause::Restore.into(),
            parent: parent.map_or(named, |parent| parent.id).to_string(),
            branch_revision: source.revision,
            first_revision: source.first_revision.max(source.revision + 1),
            family: relative.map_or(source.cluster_id, |relative| relative.family.0),
            restore_at: source.restore_at.clone(),
            ..Origin::default()
        })
    }

    /// Finds the newest revision that is the same in the cluster and in a timeline, by binary search.
    async fn last_common_revision(&self, timeline: &Timeline) -> Result<Option<i64>> {
        let mut segments = Coverage::of(timeline).history();
        let compacted = self.start.compact_revision;
        segments.retain(|it| it.has_revisions() && it.last >= compacted && it.first <= self.revision);
        let Some((oldest, newest)) = segments
            .first()
            .zip(segments.last())
            .filter(|_| timeline.key_mismatch.is_none())
        else {
            return Ok(None);
        };
        let mut candidates = oldest.first.max(compacted)..newest.last.min(self.revision) + 1;
        let mut common = None;
        while !candidates.is_empty() {
            let middle = candidates.start.midpoint(candidates.end - 1);
            // The middle may be in a hole.
            let segment = segments[segments.partition_point(|segment| segment.last < middle)];
            let revision = middle.max(segment.first);
            if revision < candidates.end && self.agrees(timeline.id, segment, revision).await? {
                common = Some(revision);
                candidates.start = revision + 1;
            } else {
                candidates.end = middle;
            }
        }
        Ok(common)
    }

    async fn agrees(&self, timeline: TimelineId, segment: SegmentName, revision: i64) -> Result<bool> {
        let archived = Segment::read(self.archive, timeline, segment).await;
        let Some(archived) = if_intact(archived.and_then(|segment| segment.fingerprint(revision)))? else {
            return Ok(false);
        };
        // An empty revision is evidence only within one cluster.
        let is_evidence = archived != NO_CHANGES || timeline.cluster == self.cluster;
        Ok(is_evidence && self.live_fingerprint(revision).await? == Some(archived))
    }

    /// Returns `None` if the revision is compacted.
    async fn live_fingerprint(&self, revision: i64) -> Result<Option<Digest>> {
        match Changes::open(self.member, self.cluster, revision, None).await {
            Err(error) if is_error(&error, Error::Compacted) => Ok(None),
            opened => Ok(Some(opened?.read_first(revision).await?.0)),
        }
    }
}

fn child_of(parent: &Timeline, cause: Cause, branch_revision: i64) -> Origin {
    Origin {
        cause: cause.into(),
        parent: parent.id.to_string(),
        branch_revision,
        first_revision: branch_revision + 1,
        family: parent.family.0,
        ..Origin::default()
    }
}
