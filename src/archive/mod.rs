//! The continuous archive: every revision of a cluster, in a directory or an S3 bucket.
//!
//! An archive consists of *bases*, which are ordinary backups, and *segments*, which hold the changes of
//! consecutive revisions. A revision can be restored if a base precedes it and segments cover every revision
//! in between:
//!
//! ```text
//! bases      B10                 B35             B80
//! segments     11-20 21-30 31-40 41-50    gap      81-90
//! periods    10 ===================== 50         80 === 90
//! ```
//!
//! Files are never modified, and their names contain everything that is needed to select them. A revision has
//! only one content, so overlapping segments are harmless, and correctness never depends on there being a
//! single archiver. The archiver is a client: members hold no bucket credentials and never wait for it.
//!
//! | module | purpose |
//! |---|---|
//! | [`storage`] | a directory or a bucket |
//! | [`envelope`] | the checksum and encryption of a file |
//! | [`names`], [`catalog`] | file names; the periods and gaps that they imply |
//! | [`segment`], [`base`] | the contents of the files |
//! | [`run`] | the archiver |
//! | [`read`] | extraction, verification and history |
//!
//! `docs/internals/archive-format.md` specifies the files.

mod base;
pub mod catalog;
mod envelope;
pub mod names;
pub mod read;
pub mod run;
mod segment;
mod storage;

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result};
use bytes::Bytes;

use self::catalog::Catalog;
use self::envelope::Key;
pub use self::envelope::KeyMismatch;
use self::names::ClusterId;
use self::storage::Storage;
use crate::tasks::threads;

/// An archive's storage and key. Cheap to clone.
#[derive(Clone)]
pub struct Archive {
    storage: Arc<dyn Storage>,
    key: Option<Key>,
}

impl Archive {
    /// Prepares access to a directory or to `s3://BUCKET/PREFIX`, without reading from it.
    pub fn open(location: &str, key_file: Option<&Path>, instance_credentials: bool) -> Result<Archive> {
        Ok(Archive {
            key: key_file.map(Key::read).transpose()?,
            storage: storage::open(location, instance_credentials)?,
        })
    }

    /// Lists the files of one cluster, or of all clusters. Fails if there are none.
    pub async fn catalogs(&self, cluster: Option<u64>) -> Result<Vec<Catalog>> {
        let clusters = match cluster {
            Some(cluster) => vec![ClusterId(cluster)],
            None => {
                let directories = self
                    .storage
                    .directories()
                    .await
                    .context("cannot list the archive")?;
                directories
                    .iter()
                    .filter_map(|name| ClusterId::parse(name))
                    .collect()
            }
        };
        let mut catalogs = Vec::new();
        for cluster in clusters {
            catalogs.push(Catalog::list(self, cluster).await?);
        }
        catalogs.retain(|catalog| !catalog.is_empty());
        catalogs.sort_by_key(Catalog::newest_time_ms);
        anyhow::ensure!(
            !catalogs.is_empty(),
            "no archive found: check the location{}",
            if cluster.is_some() { " and --cluster" } else { "" }
        );
        Ok(catalogs)
    }

    /// Parses the names in a directory that sort after `after`. Ignores other files.
    async fn list<T: Ord>(
        &self,
        directory: &str,
        after: &str,
        parse: impl Fn(&str, u64) -> Option<T>,
    ) -> Result<Vec<T>> {
        let files = self.storage.list(directory, after).await;
        let files = files.with_context(|| format!("cannot list {directory}"))?;
        let mut parsed: Vec<T> = files
            .iter()
            .filter_map(|file| parse(&file.name, file.bytes))
            .collect();
        parsed.sort();
        Ok(parsed)
    }

    /// Returns the verified and decrypted contents of a file.
    async fn read(&self, path: &str) -> Result<Bytes> {
        let file = self
            .storage
            .get(path)
            .await
            .with_context(|| format!("cannot read {path}"))?;
        let file = file.with_context(|| format!("{path} is missing"))?;
        threads::block_in_place(|| envelope::open(path, file, self.key.as_ref()))
    }

    /// Encrypts the contents of a file if there is a key, and adds the checksum.
    fn seal(&self, path: &str, contents: &[u8]) -> Bytes {
        envelope::seal(path, contents, self.key.as_ref())
    }

    /// Stores the output of [`seal`](Self::seal) durably.
    async fn put(&self, path: &str, sealed: Bytes) -> Result<()> {
        self.storage
            .put(path, sealed)
            .await
            .with_context(|| format!("cannot write {path}"))
    }

    async fn delete(&self, path: &str) -> Result<()> {
        self.storage
            .delete(path)
            .await
            .with_context(|| format!("cannot delete {path}"))
    }
}

/// The local time in milliseconds since the Unix epoch.
fn now_ms() -> i64 {
    jiff::Timestamp::now().as_millisecond()
}

fn format_time(time_ms: i64) -> String {
    jiff::Timestamp::from_millisecond(time_ms).map_or(time_ms.to_string(), |time| format!("{time:.3}"))
}
