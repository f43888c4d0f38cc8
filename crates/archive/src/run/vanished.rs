//! Detects a location whose archive is gone, such as the empty directory below a lost mount.
//!
//! Such a location looks new. An archiver that started over in it would report a healthy archive, while it
//! wrote to the wrong disk and the real archive fell behind. So the members record each location that has
//! held an archive, until it is retired.

use anyhow::{Result, ensure};

use super::Archiver;
use super::cluster::report_to_all;
use super::ids::list_ids;
use crate::location::timeline_ids;
use crate::names::{BaseFile, ClusterId};

#[derive(Debug, thiserror::Error)]
#[error(
    "the archive in {0} has vanished: mount its volume again, or check the location. To start a new archive there, \
     first run `pontoon archive retire {0}`. If this is another machine's directory, give it a path of its own"
)]
pub(super) struct Vanished(String);

/// Fails if the location has held an archive, and none of its timelines has an ID or a base. Segments prove
/// nothing, as an archiver may have stored some before it noticed the loss.
pub(super) async fn check(archiver: &Archiver, cluster: ClusterId) -> Result<()> {
    // The members are queried first, so that an archive that another archiver creates meanwhile is found.
    let starts = report_to_all(&*archiver.cluster, cluster.0, None).await;
    ensure!(!starts.is_empty(), "no member responded");
    // As paths, `dir` and `dir/` are equal.
    let mut used = starts.iter().flat_map(|start| &start.locations_with_files);
    let had_files = used.any(|used| std::path::Path::new(used) == std::path::Path::new(&archiver.location));
    if !had_files {
        return Ok(());
    }
    let archive = &archiver.archive;
    for timeline in timeline_ids(archive).await? {
        let bases = archive
            .list(&timeline.bases(), "", |name, _| BaseFile::parse(name))
            .await?;
        if !bases.is_empty() || !list_ids(archive, timeline.cluster).await?.is_empty() {
            return Ok(());
        }
    }
    Err(Vanished(archiver.location.clone()).into())
}
