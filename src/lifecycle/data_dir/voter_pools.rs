//! `voter-pools.json`: the [memory pools](crate::raft::resources::capacity) of the other voters, so that a restart does
//! not lift the limit of one that is down. It is not replicated, because that would need a feature level.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::watch;

use super::durable_fs::replace_json;
use crate::raft::resources::capacity::Pools;

pub(super) const FILE: &str = "voter-pools.json";
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Reads the file in the member's directory. Without it, a voter's pool is unknown until that voter responds.
pub fn load(dir: &Path) -> Pools {
    let read = std::fs::read(dir.join(FILE)).and_then(|json| Ok(serde_json::from_slice(&json)?));
    read.unwrap_or_else(|error| {
        if error.kind() != io::ErrorKind::NotFound {
            tracing::warn!(%error, "ignored {FILE}; running voters report their memory again");
        }
        Pools::new()
    })
}

/// Keeps the file up to date. Runs until it is aborted.
pub async fn store(dir: PathBuf, mut pools: watch::Receiver<Pools>) {
    let mut saved = load(&dir);
    while let Ok(current) = pools
        .wait_for(|pools| *pools != saved)
        .await
        .map(|pools| pools.clone())
    {
        match replace_json(dir.join(FILE), &current).await {
            Ok(()) => saved = current,
            Err(error) => {
                tracing::warn!(%error, "failed to write {FILE}; retrying");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_pools_are_read() {
        let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures");
        assert_eq!(load(&fixtures), Pools::from([(7, 30 << 20), (u64::MAX, 1 << 30)]));
    }
}
