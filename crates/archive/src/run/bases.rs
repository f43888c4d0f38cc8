//! Takes a base.
//!
//! Its manifest is written only once the base is known to be good: the member that sent it has the same
//! history as the segments, and all parts have been read back. A failed attempt deletes its parts.

use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures::TryStreamExt;
use futures::future::OptionFuture;
use futures::stream::BoxStream;
use pontoon_proto::message;
use pontoon_proto::pb::etcdserverpb::SnapshotResponse;
use tokio::time::{Instant, sleep, timeout};

use super::cluster::{Changes, Member, read_current};
use super::ids::id_path;
use super::session::Session;
use super::{Settings, expiry, millis};
use crate::base::{BaseWriter, read_through};
use crate::coverage::Coverage;
use crate::files::READ_PATIENCE;
use crate::fingerprint::Digest;
use crate::names::{BaseName, ClusterId, SegmentName, auth_version, revision_prefix};
use crate::records::Manifest;
use crate::segment::{ChainEnd, Segment};
use crate::storage::Transient;
use crate::timeline::Timeline;

/// A base is taken when the segments since the last one are this many times larger than it, which bounds the
/// time of an extraction. Small bases count as [`MIN_BASE_BYTES`].
const SEGMENTS_PER_BASE: u64 = 4;
const MIN_BASE_BYTES: u64 = 16 << 20;
/// A very short `--keep` must not make an idle store take bases all the time.
const MIN_IDLE_AGE: Duration = Duration::from_secs(5);
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);
const PART_RETRY_DELAY: Duration = Duration::from_secs(2);
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Whether a timeline needs a new base. An idle one gets a second base, as one file could be damaged, and
/// further ones before a bucket's expiry rule deletes those two.
pub fn is_due(coverage: &Coverage<'_>, settings: Settings, now_ms: i64) -> bool {
    let Some(base) = coverage.newest_span().map(|span| span.base) else {
        return true;
    };
    let timeline = coverage.timeline;
    let parts = timeline
        .parts(base)
        .filter_map(|part| timeline.base_files.get(&part));
    let segments = timeline
        .segments
        .iter()
        .filter(|(segment, _)| segment.first > base.revision);
    let segment_bytes: u64 = segments.map(|(_, bytes)| bytes).sum();
    let is_large = segment_bytes >= SEGMENTS_PER_BASE * parts.sum::<u64>().max(MIN_BASE_BYTES);
    // A base from the future was named by a wrong clock.
    let age = Duration::from_millis(now_ms.abs_diff(base.time_ms));
    let has_changed = coverage.newest_revision() > base.revision;
    let is_useful = has_changed || coverage.spans.len() < 2 || age >= MIN_IDLE_AGE.max(settings.keep / 4);
    (has_changed && is_large) || (age >= settings.base_interval && is_useful)
}

/// The time of a revision, unless it is compacted, has no time, or cannot be read.
async fn time_of(member: &dyn Member, cluster: ClusterId, revision: i64) -> Option<i64> {
    let mut changes = Changes::open(member, cluster, revision, None).await.ok()?;
    // Responses without changes do not extend the wait.
    let opened = Instant::now();
    loop {
        if let Some(change) = changes.receive(opened).await.ok()?.changes.into_iter().next() {
            return Some(change.stamp?.time_ms);
        }
    }
}

pub async fn take(session: &Session, attempt: usize) -> Result<()> {
    let archiver = &session.archiver;
    let cluster = session.timeline.cluster;
    let started = Instant::now();
    let before = session.progress().borrow().end.context("no segment is stored")?;
    let member = archiver.cluster.member(attempt)?;
    // A backup is not linearizable. Without this read, it could be older than `before`.
    Changes::open(&*member, cluster, 0, None).await?;
    let mut backup = member.snapshot().await?;
    let first = receive(&mut backup).await?.context("the backup is empty")?;
    let revision = first.header.map_or(0, |header| header.revision);
    let (now, witness, fingerprint) = read_current(&*member, cluster).await?;
    ensure!(
        (before.tip.last..=witness).contains(&revision),
        "the backup is from another history"
    );
    let name = BaseName {
        revision,
        time_ms: now.time_ms().unwrap_or(archiver.cluster.now_ms()).max(0),
        random: archiver.cluster.random() as u32,
    };
    let named = Instant::now();
    let start = now.start.clone();
    drop(now);
    let auth = start.as_ref().and_then(|start| start.auth.as_ref());
    let auth = auth.map_or(0, |auth| auth_version(auth.revision, auth.enabled));

    let mut writer = BaseWriter::new(&archiver.archive, session.timeline, name);
    let store = async {
        upload(session, &mut writer, first, backup).await?;
        let patient = archiver.archive.clone().with_retries(READ_PATIENCE, |_| ());
        read_through(&patient, session.timeline, name, writer.parts()).await?;
        let anchor = find_anchor(session, before, revision, (witness, auth), fingerprint).await?;
        // A later compaction only makes this conservative.
        let first_revision = start.map_or(revision, |start| start.compact_revision.clamp(1, revision));
        let first_time = (first_revision < revision).then(|| time_of(&*member, cluster, first_revision + 1));
        let manifest = Manifest {
            parts: writer.parts(),
            first_revision,
            first_time_ms: OptionFuture::from(first_time).await.flatten().unwrap_or(0),
            anchor: anchor.to_string(),
            includes_anchor: anchor == before.tip,
            stored_ms: archiver
                .cluster
                .now_ms()
                .max(name.time_ms + millis(named.elapsed())),
        };
        // The next archiver may have stored a later base. A checkpoint would then report this one as forged.
        session
            .has_lock
            .subscribe()
            .wait_for(|has_lock| *has_lock)
            .await?;
        let path = name.manifest().path(session.timeline);
        archiver.archive.put_record(&path, &manifest).await
    };
    if let Err(error) = store.await {
        // A write of the manifest that failed may still have taken effect.
        let parts = (0..writer.parts()).map(|part| name.part(part).path(session.timeline));
        if archiver
            .archive
            .delete(&name.manifest().path(session.timeline))
            .await
            .is_ok()
        {
            // The monitor deletes whatever is left.
            let _ = expiry::delete(&archiver.archive, parts.collect()).await;
        }
        return Err(error);
    }
    tracing::info!(revision, took = ?started.elapsed(), "stored a base");
    // These files are needed for as long as the base is. A write-once bucket refuses, and keeps them anyway.
    let timeline = session.timeline;
    for path in [
        id_path(cluster, session.id),
        timeline.origin(),
        before.tip.path(timeline),
    ] {
        let _ = archiver.archive.touch(&path).await;
    }
    Ok(())
}

type Backup = BoxStream<'static, Result<SnapshotResponse>>;

async fn receive(backup: &mut Backup) -> Result<Option<SnapshotResponse>> {
    let chunk = timeout(CHUNK_TIMEOUT, backup.try_next()).await;
    chunk.with_context(message::archive_base_stalled)?
}

async fn upload(
    session: &Session,
    writer: &mut BaseWriter<'_>,
    first: SnapshotResponse,
    mut backup: Backup,
) -> Result<()> {
    let mut logged = Instant::now();
    let mut next = Some(first);
    while let Some(chunk) = next {
        if writer.is_part_full() {
            store_part(session, writer.take_part()?).await?;
        }
        writer.write(&chunk.blob)?;
        if logged.elapsed() >= LOG_INTERVAL {
            logged = Instant::now();
            tracing::info!(remaining_bytes = chunk.remaining_bytes, "uploading a base");
        }
        next = receive(&mut backup).await?;
    }
    ensure!(
        writer.is_complete(),
        "the backup from the member is incomplete or damaged"
    );
    store_part(session, writer.take_part()?).await
}

/// Outlasts a short outage, which would otherwise waste all earlier parts.
async fn store_part(session: &Session, (path, sealed): (String, Bytes)) -> Result<()> {
    let started = Instant::now();
    let mut failures = session.archiver.failure_log();
    loop {
        match session.archiver.archive.put(&path, sealed.clone()).await {
            Err(error) if error.is::<Transient>() && started.elapsed() < READ_PATIENCE => {
                failures.report("failed to store a part of a base", &error);
                sleep(PART_RETRY_DELAY).await;
            }
            result => return result,
        }
    }
}

/// Waits until the chain reaches `witness`, a revision and auth version that the member had after the backup.
/// Checks that they agree there, and returns the first segment from `before` on that reaches `revision`.
async fn find_anchor(
    session: &Session,
    before: ChainEnd,
    revision: i64,
    witness: (i64, u64),
    fingerprint: Digest,
) -> Result<SegmentName> {
    let archiver = &session.archiver;
    let mut progress = session.progress();
    let has_arrived = progress.wait_for(|progress| {
        let tip = progress.end.map(|end| end.tip);
        let has_arrived = tip.is_some_and(|tip| tip.last >= witness.0 && tip.auth >= witness.1);
        session.is_cut_wanted.store(!has_arrived, Ordering::Relaxed);
        has_arrived
    });
    let end = has_arrived.await?.end.context("no segment is stored")?;
    let mut recent = Timeline::empty(session.timeline);
    let parse = |name: &str, bytes| Some((SegmentName::parse(name)?, bytes));
    let after = revision_prefix(before.tip.first);
    recent
        .segments
        .extend(archiver.archive.list(&recent.id.changes(), &after, parse).await?);
    recent.segments.insert(before.tip, 0);
    let chain: Vec<SegmentName> = Coverage::of(&recent).ancestry(end.tip).collect();
    ensure!(chain.contains(&before.tip), "a recent segment is missing");
    let reaching = |revision| {
        let since = chain
            .iter()
            .filter(|segment| segment.position() >= before.tip.position());
        *since
            .rev()
            .find(|segment| segment.last >= revision)
            .unwrap_or(&end.tip)
    };
    let archived = match [before, end].iter().find(|end| end.tip.last == witness.0) {
        Some(end) => end.fingerprint,
        None => {
            let segment = Segment::read(&archiver.archive, session.timeline, reaching(witness.0));
            segment.await?.fingerprint(witness.0)?
        }
    };
    ensure!(archived == fingerprint, "the backup is from another history");
    Ok(reaching(revision))
}
