//! Keeps the backup of one cluster from being applied to another by mistake.

use crate::terminal::error::CommandError;

/// The `--cluster-id` that confirms a cluster.
pub fn parse_cluster_id(text: &str) -> Result<u64, std::num::ParseIntError> {
    u64::from_str_radix(text, 16)
}

/// Describes the mismatch, unless the backup is known to be from the cluster. A backup of etcd names no source.
pub fn mismatch(source: Option<u64>, cluster_id: u64) -> Option<String> {
    let origin = match source {
        Some(source) if source == cluster_id => return None,
        Some(source) => format!("the backup is from cluster {source:016x}, but"),
        None => "the backup does not name its cluster, and".to_string(),
    };
    Some(format!(
        "{origin} the endpoints belong to cluster {cluster_id:016x}"
    ))
}

/// The error for `--yes` after a [`mismatch`], unless `--cluster-id` is given.
pub fn unconfirmed(mismatch: &str, cluster_id: u64) -> CommandError {
    CommandError::other(format!(
        "{mismatch}, so nothing was written: check --endpoints and --from, or confirm them with \
         --cluster-id={cluster_id:x}"
    ))
}
