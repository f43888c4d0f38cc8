//! What a serving pod does to its volume: it records the cluster on the claim, and deletes data that it set
//! aside.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use pontoon_store::threads;
use tokio::time::sleep;

use super::Pod;
use crate::config::pod_ordinal;
use crate::lifecycle::data_dir::{aside, force_new_cluster};
use crate::lifecycle::decision::{Aside, may_delete};
use crate::raft::log::log_store::LogStore;
use crate::server::Server;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Only one in this many failures to record the cluster is logged.
const FAILURES_PER_WARNING: u64 = 60;

/// Records the cluster on a voter's claim, which outlives the volume's content. Retries until it succeeds.
pub async fn record_cluster(pod: Arc<Pod>, cluster: u64) {
    let is_voter = pod_ordinal(&pod.name, &pod.sets.voters).is_some();
    let Some(template) = pod.sets.claim_template.as_ref().filter(|_| is_voter) else {
        return;
    };
    let claim = format!("{template}-{}", pod.name);
    for failures in 0.. {
        match pod.api.record_cluster(&claim, cluster).await {
            Ok(()) => return,
            Err(problem) if failures % FAILURES_PER_WARNING == 0 => {
                tracing::warn!(%problem, "cannot record the cluster on the volume claim");
            }
            Err(_) => {}
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Deletes the old data in `--data-dir` that this member has caught up with, and logs the rest.
pub async fn delete_old_data(server: Server, root: PathBuf) {
    if aside::list(&root).is_ok_and(|old| old.is_empty()) {
        return;
    }
    while server.barrier().wait_linearizable().await.is_err() {
        sleep(RETRY_INTERVAL).await;
    }
    let deleted = threads::spawn_blocking(move || delete_obsolete(&server, &root)).await;
    if let Ok(Err(error)) = deleted {
        tracing::warn!(
            error = format!("{error:#}"),
            "cannot delete the data that was set aside"
        );
    }
}

fn delete_obsolete(server: &Server, root: &Path) -> anyhow::Result<()> {
    let cluster = server.replica().identity().cluster_id();
    for old in aside::list(root)? {
        let path = old.path.display();
        let aside = Aside {
            cluster: old.cluster_id,
            is_rolled_back: old.is_rolled_back,
            is_removed: server.reader().is_removed(old.member_id),
            is_contradicted: match force_new_cluster::last_entry(&old.path) {
                Some(entry) => contradicts(server.replica().log(), entry)?,
                None => false,
            },
        };
        if may_delete(&aside, cluster) {
            old.delete()?;
            tracing::info!(%path, "deleted the data of a removed member");
        } else {
            tracing::warn!(
                %path,
                cluster_id = format!("{:x}", old.cluster_id),
                "kept old data that may have writes that this cluster lacks: to free its space, replace the \
                 volume, but only while the other voters have a quorum"
            );
        }
    }
    Ok(())
}

/// Whether `log` is known to lack the entry with this term and index.
fn contradicts(log: &LogStore, (term, index): (u64, u64)) -> io::Result<bool> {
    Ok(match (log.log_id_at(index)?, log.last_log_id()?) {
        (Some(found), _) => found.leader_id.term != term,
        // The entry was purged, or is beyond the end.
        (None, last) => last.is_none_or(|last| last.index < index || last.leader_id.term < term),
    })
}
