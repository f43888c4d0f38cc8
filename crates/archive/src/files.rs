//! Reads and writes the files of an archive, and distinguishes damage from a failure to read.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use parking_lot::Mutex;
use pontoon_store::threads;
use tokio::time::{Instant, sleep};

use super::damage::Damage;
use super::envelope::{self, File, Key, Privacy};
use super::storage::{self, Storage, Transient};

/// How long a reader outlasts an outage of the bucket.
pub const READ_PATIENCE: Duration = Duration::from_secs(120);
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(250);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);

/// The context of an error from reading this file.
#[derive(Debug, thiserror::Error)]
#[error("cannot read {0}")]
pub struct Unreadable(pub String);

/// An archive's storage and key. Cheap to clone.
#[derive(Clone)]
pub struct Archive {
    storage: Arc<dyn Storage>,
    /// The [`reported_name`](storage::reported_name) of its location, if it was opened by one.
    pub(super) name: Option<String>,
    key: Option<Key>,
    retries: Option<Arc<Retries>>,
}

struct Retries {
    patience: Duration,
    /// Receives the first error of each outage.
    report: fn(&anyhow::Error),
    /// Shared by all reads, so that a long outage is waited out once and not for every file.
    failing_since: Mutex<Option<Instant>>,
}

impl Archive {
    /// Prepares access to a directory or to `s3://BUCKET/PREFIX`, without reading from it.
    pub fn open(location: &str, key_file: Option<&Path>, instance_credentials: bool) -> Result<Archive> {
        Ok(Archive {
            name: Some(storage::reported_name(location)),
            key: key_file.map(Key::read).transpose()?,
            ..Archive::unencrypted(storage::open(location, instance_credentials)?)
        })
    }

    pub fn unencrypted(storage: Arc<dyn Storage>) -> Archive {
        Archive {
            storage,
            name: None,
            key: None,
            retries: None,
        }
    }

    /// Repeats reads that fail with a transient error, for up to `patience`.
    pub fn with_retries(self, patience: Duration, report: fn(&anyhow::Error)) -> Archive {
        let retries = Retries {
            patience,
            report,
            failing_since: Mutex::default(),
        };
        Archive {
            retries: Some(Arc::new(retries)),
            ..self
        }
    }

    async fn retry<T, F: Future<Output = Result<T>>>(&self, attempt: impl Fn() -> F) -> Result<T> {
        let Some(retries) = &self.retries else {
            return attempt().await;
        };
        let failing_since = || retries.failing_since.lock();
        // A download over a slow link can take longer than `patience` before it first fails.
        let mut first_failure = None;
        let mut delay = FIRST_RETRY_DELAY;
        loop {
            let error = match attempt().await {
                Err(error) if error.is::<Transient>() => error,
                result => {
                    *failing_since() = None;
                    return result;
                }
            };
            let since = *failing_since().get_or_insert_with(|| {
                (retries.report)(&error);
                Instant::now()
            });
            let own = *first_failure.get_or_insert_with(Instant::now);
            if since.min(own).elapsed() >= retries.patience {
                return Err(error);
            }
            sleep(delay).await;
            delay = MAX_RETRY_DELAY.min(delay * 2);
        }
    }

    pub(super) async fn directories(&self) -> Result<Vec<String>> {
        let listed = self.retry(|| self.storage.directories()).await;
        listed.context("cannot list the archive")
    }

    /// Parses the names in a directory that sort after `after`. Ignores other files.
    pub(super) async fn list<T: Ord>(
        &self,
        directory: &str,
        after: &str,
        parse: impl Fn(&str, u64) -> Option<T>,
    ) -> Result<Vec<T>> {
        let files = self.retry(|| self.storage.list(directory, after)).await;
        let files = files.with_context(|| format!("cannot list {directory}"))?;
        let mut parsed: Vec<T> = files
            .iter()
            .filter_map(|file| parse(&file.name, file.bytes))
            .collect();
        parsed.sort();
        Ok(parsed)
    }

    /// Returns a file whose checksum is correct, without decrypting or authenticating it.
    pub(super) async fn download(&self, path: &str) -> Result<envelope::Checked> {
        let file = self.retry(|| self.storage.get(path)).await;
        let file = file.with_context(|| Unreadable(path.to_string()))?;
        let file = file.ok_or_else(|| Damage::Missing(path.to_string()))?;
        threads::block_in_place(|| envelope::check(path, file))
    }

    /// Decrypts or authenticates a downloaded file.
    pub(super) fn unseal(&self, path: &str, file: envelope::Checked) -> Result<File> {
        Ok(threads::block_in_place(|| file.open(path, self.key.as_ref()))?)
    }

    pub(super) async fn read(&self, path: &str) -> Result<File> {
        self.unseal(path, self.download(path).await?)
    }

    /// Encrypts or authenticates the contents of a file if there is a key, and adds the checksum.
    pub(super) fn seal(&self, path: &str, contents: &[u8], privacy: Privacy) -> Bytes {
        envelope::seal(path, contents, self.key.as_ref(), privacy)
    }

    /// Stores the output of [`seal`](Self::seal) durably.
    pub(super) async fn put(&self, path: &str, sealed: Bytes) -> Result<()> {
        let stored = self.storage.put(path, sealed.clone()).await;
        // A write-once bucket refuses the retry of an upload whose response was lost.
        if stored.as_ref().is_err_and(|error| !error.is::<Transient>())
            && self
                .storage
                .get(path)
                .await
                .is_ok_and(|found| found == Some(sealed))
        {
            return Ok(());
        }
        stored.with_context(|| format!("cannot write {path}"))
    }

    /// Stores an intact file again, unchanged, so that a bucket's expiry rule counts its age from now.
    pub(super) async fn touch(&self, path: &str) -> Result<()> {
        let file = self.storage.get(path).await?.unwrap_or_default();
        envelope::check(path, file.clone())?;
        self.storage.put(path, file).await
    }

    /// Stores a record that can be read without the key.
    pub(super) async fn put_record(&self, path: &str, record: &impl prost::Message) -> Result<()> {
        let sealed = self.seal(path, &record.encode_to_vec(), Privacy::Readable);
        self.put(path, sealed).await
    }

    pub(super) async fn delete(&self, path: &str) -> Result<()> {
        let deleted = self.storage.delete(path).await;
        deleted.with_context(|| format!("cannot delete {path}"))
    }

    pub(super) async fn remove_if_empty(&self, directory: &str) -> Result<()> {
        self.storage.remove_if_empty(directory).await
    }
}

/// Returns `None` for a file that is missing or damaged.
pub(super) fn if_intact<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.is::<Damage>() => Ok(None),
        result => result.map(Some),
    }
}
