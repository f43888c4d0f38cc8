//! `archives.json`: the locations that archivers have registered, so that a restart does not hide a dead one.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use pontoon_proto::pb::pontoon::client::ArchiveReport;

use super::durable_fs::{ignore_missing, replace_json};
use crate::server::archives::Archives;

pub(super) const FILE: &str = "archives.json";
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Loads the file in the member's directory, and returns the task that keeps it up to date.
pub fn load(dir: &Path, archives: Arc<Archives>) -> impl Future<Output = ()> + use<> {
    let path = dir.join(FILE);
    let read = std::fs::read(&path).and_then(|json| {
        for (location, refused_id) in serde_json::from_slice::<BTreeMap<String, i64>>(&json)? {
            archives.record(
                0,
                ArchiveReport {
                    location,
                    refused_id,
                    ..ArchiveReport::default()
                },
            );
        }
        Ok(())
    });
    if let Err(error) = ignore_missing(read) {
        tracing::warn!(%error, "ignored {FILE}; running archivers register again");
    }
    let mut saved = archives.locations();
    async move {
        loop {
            let locations = archives.locations();
            if locations == saved {
                archives.recorded.notified().await;
            } else if let Err(error) = replace_json(path.clone(), &locations).await {
                tracing::warn!(%error, "failed to write {FILE}; retrying");
                tokio::time::sleep(RETRY_DELAY).await;
            } else {
                saved = locations;
            }
        }
    }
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
        ));
        let found = Vec::from_iter(archives.all().into_iter().map(|it| (it.location, it.refused)));
        assert_eq!(
            found,
            [
                ("/srv/archive".into(), false),
                ("s3://backups/orders".into(), true)
            ]
        );
    }
}
