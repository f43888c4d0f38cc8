//! Detects a location whose archive is gone, such as the empty directory below a lost mount.
//!
//! Such a location looks new. An archiver that started over in it would report a healthy archive, while it
//! wrote to the wrong disk and the real archive fell behind. So the members record each location that has
//! held an archive, until it is retired. Backups and extracts carry that record to a restored cluster.

use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};

use anyhow::{Result, ensure};
use pontoon_store::threads;

use super::Archiver;
use super::cluster::report_to_all;
use super::ids::list_ids;
use crate::location::timeline_ids;
use crate::names::{BaseFile, ClusterId};

/// Ends the resolution of a loop of symlinks. Linux has the same limit.
const MAX_LINKS: usize = 40;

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
    let used = starts.into_iter().flat_map(|start| start.locations_with_files);
    let Some(used) = find_name(used.collect(), archiver.location.clone()).await? else {
        return Ok(());
    };
    let archive = &archiver.archive;
    for timeline in timeline_ids(archive).await? {
        let bases = archive
            .list(&timeline.bases(), "", |name, _| BaseFile::parse(name))
            .await?;
        if !bases.is_empty() || !list_ids(archive, timeline.cluster).await?.is_empty() {
            return Ok(());
        }
    }
    Err(Vanished(used).into())
}

/// Returns the name in `used` that stands for `location`.
async fn find_name(used: BTreeSet<String>, location: String) -> Result<Option<String>> {
    // As paths, `prefix` and `prefix/` are equal.
    let same = used.iter().find(|name| Path::new(name) == Path::new(&location));
    if same.is_some() || !Path::new(&location).is_absolute() {
        return Ok(same.cloned());
    }
    let find = move || {
        let directory = resolve(Path::new(&location), MAX_LINKS);
        let mut paths = used.into_iter().filter(|name| Path::new(name).is_absolute());
        paths.find(|name| resolve(Path::new(name), MAX_LINKS) == directory)
    };
    Ok(threads::spawn_blocking(find).await?)
}

/// Follows symlinks. Unlike `canonicalize`, it also works if the directory is missing, as below a lost mount.
fn resolve(path: &Path, max_links: usize) -> PathBuf {
    let mut resolved = PathBuf::new();
    for component in path.components() {
        if component == Component::ParentDir {
            resolved.pop();
            continue;
        }
        let next = resolved.join(component);
        resolved = match std::fs::read_link(&next) {
            Ok(target) if max_links > 0 => resolve(&resolved.join(target), max_links - 1),
            _ => next,
        };
    }
    resolved
}
