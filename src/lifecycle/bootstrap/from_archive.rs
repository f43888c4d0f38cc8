//! `--restore-from`: a new cluster starts with the data of an archive.
//!
//! Only the bootstrapping member restores, at the moment when it creates the cluster. So the setting can stay
//! in place: a member that loses its disk later rejoins as usual, and needs no access to the archive.
//!
//! Nobody watches this restore. A time or a cluster that was set for an earlier one would discard every write
//! since, so that needs a confirmation. It names the cluster to discard, and so cannot apply a second time.

use std::path::PathBuf;

use anyhow::ensure;
use pontoon_archive::files::READ_PATIENCE;
use pontoon_archive::location::Location;
use pontoon_archive::names::{Selector, TimelineId};
use pontoon_archive::read::{Output, Reader, Request, Target};
use pontoon_archive::timeline::Timeline;
use pontoon_archive::{Archive, format_time, now_ms};
use pontoon_store::threads;

use crate::config::ArchiveSource;
use crate::lifecycle::data_dir::DataDir;

/// Extracts the archive into the data directory, and returns the file with the initial state.
pub(super) async fn extract(source: &ArchiveSource, data_dir: &DataDir) -> anyhow::Result<PathBuf> {
    let archive = Archive::open(
        &source.location,
        source.key_file.as_deref(),
        source.instance_credentials,
    )?;
    let report = |error: &anyhow::Error| {
        tracing::warn!(
            error = format!("{error:#}"),
            "failed to read the archive; retrying"
        )
    };
    let archive = archive.with_retries(READ_PATIENCE, report);
    let location = Location::load(&archive).await?;
    threads::block_in_place(|| {
        let spool = data_dir.empty_spool()?;
        let reader = Reader {
            archive: &archive,
            location: &location,
            progress: &|_, _, _| {},
            scratch: &spool,
        };
        let extracted = reader.extract(&Request {
            target: source.at_ms.map_or(Target::Latest, Target::Time),
            cluster: source.cluster.map(|it| Selector::new(it.id, it.timeline)),
            cluster_flag: "--restore-cluster",
            restore_at: Some(&source.at_text),
            now_ms: now_ms(),
        })?;
        check_descendants(&location, extracted.timeline, source)?;
        let backup = spool.join("restored.db");
        Output::new(&backup)?.publish(&extracted.database)?;
        let state = data_dir.prepare_restore(&backup, location.newest_revision().unwrap_or(0))?;
        data_dir.empty_spool()?;
        for warning in extracted.warnings() {
            tracing::warn!(warning, "restored the archive with a warning");
        }
        tracing::info!(
            timeline = %extracted.timeline,
            revision = extracted.revision,
            time = %format_time(extracted.data_ms),
            keys = extracted.keys,
            "restored the archive"
        );
        Ok(state)
    })
}

fn check_descendants(
    location: &Location,
    restored: TimelineId,
    source: &ArchiveSource,
) -> anyhow::Result<()> {
    let Some(restored) = location.get(restored) else {
        return Ok(());
    };
    let is_rival = |timeline: &Timeline| location.rivals(timeline).any(|rival| rival.id == restored.id);
    let family = location
        .family(restored.family)
        .filter(|timeline| !is_rival(timeline));
    let newest = family.clone().next_back().unwrap_or(restored).id.cluster;
    // A time such as `15m` selects another point at every start.
    let has_same_setting = |timeline: &Timeline| {
        let origin = timeline.origin.as_ref();
        source.at_ms.is_some() && origin.is_some_and(|origin| origin.restore_at == source.at_text)
    };
    let is_repeated = newest != restored.id.cluster || family.clone().any(has_same_setting);
    ensure!(
        !is_repeated || source.discard == Some(newest.0),
        "the store was already restored, and continued as cluster {newest}: remove --restore-at and \
         --restore-cluster to restore its newest data, or confirm the loss of its writes with --restore-discard \
         {newest}"
    );
    Ok(())
}
