//! `--restore-from`: a new cluster starts with the data of an archive.
//!
//! Only the bootstrapping member restores, and only after all other initial members have reported that they
//! have no cluster. So the setting can stay in place: a member that loses its disk later rejoins as usual,
//! and needs no access to the archive.

use std::time::Duration;

use anyhow::Context;

use super::config::BootstrapConfig;
use super::discover::identify;
use super::status::StartupReporter;
use crate::archive::Archive;
use crate::archive::read::{Reader, Target, revision_bump, select_cluster};
use crate::config::ArchiveSource;
use crate::lifecycle::data_dir::DataDir;
use crate::raft::network::Peers;
use crate::tasks::threads;

const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Restores the archive into the data directory if this member is about to bootstrap a cluster. It must be
/// called before Raft is opened.
pub async fn restore_if_new(
    source: &ArchiveSource,
    data_dir: &DataDir,
    config: &BootstrapConfig,
    peers: &Peers,
) -> anyhow::Result<()> {
    if data_dir.cluster_id()? != 0 || data_dir.restore_origin().is_some() || config.only_joins() {
        return Ok(());
    }
    // An earlier attempt may have been interrupted.
    data_dir.discard_pending_restore()?;
    let mut reporter = StartupReporter::new(&config.status);
    loop {
        match will_bootstrap(config, peers).await {
            Ok(true) => break,
            Ok(false) => return Ok(()),
            Err(problem) => reporter.report(&problem),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    reporter.report("restoring the archive");
    let restored = restore(source, data_dir).await;
    restored.with_context(|| format!("--restore-from {}", source.location))
}

/// Whether this member is the first by name, and no other one has a cluster.
async fn will_bootstrap(config: &BootstrapConfig, peers: &Peers) -> Result<bool, String> {
    let config = config.current().await?;
    if config.members.keys().next() != Some(&config.peer_info.name) {
        return Ok(false);
    }
    let mut result = Ok(true);
    for (name, urls) in config.members.iter().skip(1) {
        let replies = urls.iter().map(|url| Box::pin(identify(peers, &config, url)));
        match futures::future::select_ok(replies).await {
            Ok((reply, _)) if reply.cluster_id != 0 => return Ok(false),
            Ok(_) => {}
            Err(_) => {
                result = Err(format!(
                    "waiting for {name}: the archive is restored once all initial members are reachable"
                ))
            }
        }
    }
    result
}

async fn restore(source: &ArchiveSource, data_dir: &DataDir) -> anyhow::Result<()> {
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
        // The member empties this directory again when it opens.
        let backup = data_dir.empty_spool()?.join("restored.db");
        let extracted = reader.extract(target, &backup)?;
        data_dir.restore(&backup, revision_bump(&catalogs, extracted.revision))?;
        tracing::info!(
            revision = extracted.revision,
            keys = extracted.keys,
            "restored the archive"
        );
        Ok(())
    })
}
