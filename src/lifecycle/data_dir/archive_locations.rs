//! `archives.json`: the locations that archivers have registered, so that a restart does not hide a dead one.
//!
//! `archives-used.json` lists the locations that have held an archive. It is a separate file because releases
//! before 0.7.0 accept only numbers in the first one.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use pontoon_proto::pb::pontoon::client::ArchiveReport;
use serde::de::DeserializeOwned;

use super::durable_fs::{ignore_missing, replace_json};
use crate::server::archives::Archives;

pub(super) const FILE: &str = "archives.json";
pub(super) const USED_FILE: &str = "archives-used.json";
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Loads the files in the member's directory, and returns the task that keeps them up to date. `inherited` are the
/// used locations of the cluster that this one was restored from.
pub fn load(dir: &Path, archives: Arc<Archives>, inherited: Vec<String>) -> impl Future<Output = ()> + use<> {
    let used: BTreeSet<String> = read(dir, USED_FILE);
    archives.add_used(used.clone());
    // Only once, so that a location stays retired.
    if !dir.join(USED_FILE).exists() {
        archives.add_used(inherited);
    }
    for (location, refused_id) in read::<BTreeMap<String, i64>>(dir, FILE) {
        let report = ArchiveReport {
            location,
            refused_id,
            ..ArchiveReport::default()
        };
        archives.record(0, report);
    }
    let dir = dir.to_path_buf();
    let mut saved = (archives.locations(), used);
    async move {
        loop {
            let current = (archives.locations(), archives.locations_with_files());
            let write = async {
                replace_json(dir.join(FILE), &current.0).await?;
                replace_json(dir.join(USED_FILE), &current.1).await
            };
            if current == saved {
                archives.recorded.notified().await;
            } else if let Err(error) = write.await {
                tracing::warn!(%error, "failed to write {FILE}; retrying");
                tokio::time::sleep(RETRY_DELAY).await;
            } else {
                saved.clone_from(&current);
            }
        }
    }
}

fn read<T: DeserializeOwned + Default>(dir: &Path, name: &str) -> T {
    let read = std::fs::read(dir.join(name)).and_then(|json| Ok(serde_json::from_slice(&json)?));
    read.unwrap_or_else(|error| {
        if let Err(error) = ignore_missing(Err(error)) {
            tracing::warn!(%error, "ignored {name}; running archivers register again");
        }
        T::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    async fn stored_file_is_read() {
        let archives = Arc::<Archives>::default();
        drop(load(
            &Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures"),
            archives.clone(),
            vec!["/retired".to_string()],
        ));
        let found = Vec::from_iter(archives.all().into_iter().map(|it| (it.location, it.refused)));
        assert_eq!(
            found,
            [
                ("/srv/archive".into(), false),
                ("s3://backups/orders".into(), true)
            ]
        );
        assert_eq!(
            archives.locations_with_files(),
            BTreeSet::from(["/srv/archive".to_string()])
        );
    }
}
