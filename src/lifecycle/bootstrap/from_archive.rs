//! `--restore-from`: a new cluster starts with the data of an archive.
//!
//! Only the bootstrapping member restores, at the moment when it creates the cluster. So the setting can stay
//! in place: a member that loses its disk later rejoins as usual, and needs no access to the archive.

use std::path::PathBuf;

use crate::archive::Archive;
use crate::archive::read::{Reader, Target, revision_bump, select_cluster};
use crate::config::ArchiveSource;
use crate::lifecycle::data_dir::DataDir;
use crate::tasks::threads;

/// Extracts the archive into the data directory, and returns the file with the initial state.
pub(super) async fn extract(source: &ArchiveSource, data_dir: &DataDir) -> anyhow::Result<PathBuf> {
    let archive = Archive::open(
        &source.location,
        source.key_file.as_deref(),
        source.instance_credentials,
    )?;
    let catalogs = archive.catalogs(source.cluster).await?;
    let target = source.at_ms.map_or(Target::Latest, Target::Time);
    let reader = Reader {
        archive: &archive,
        catalog: select_cluster(&catalogs, target, "--restore-cluster")?,
        progress: &|_, _, _| {},
    };
    threads::block_in_place(|| {
        let backup = data_dir.empty_spool()?.join("restored.db");
        let extracted = reader.extract(target, &backup)?;
        let state = data_dir.prepare_restore(&backup, revision_bump(&catalogs, extracted.revision))?;
        data_dir.empty_spool()?;
        tracing::info!(
            revision = extracted.revision,
            keys = extracted.keys,
            "restored the archive"
        );
        Ok(state)
    })
}
