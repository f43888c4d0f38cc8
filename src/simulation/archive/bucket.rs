//! An in-memory bucket with latency, outages and uploads that hang.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use pontoon_archive::storage::{ListedFile, Storage, Transient};
use tokio::time::{Instant, sleep, sleep_until};

pub type Files = BTreeMap<String, Bytes>;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outage {
    /// Requests fail without an effect.
    Refused,
    /// Writes take effect, but their responses are lost.
    LostResponses,
    /// Writes take effect when the outage ends, even if their sender has gone.
    Hung,
}

/// One client's access to the bucket.
#[derive(Default)]
pub struct Bucket {
    files: Arc<Mutex<Files>>,
    latency: Duration,
    outage: Mutex<Option<(Outage, Instant)>>,
    /// Whether files can be neither replaced nor deleted.
    pub is_write_once: bool,
    /// The paths that this client has read, and those that it has written with the time of the last write.
    pub reads: Mutex<Vec<String>>,
    pub writes: Mutex<BTreeMap<String, Instant>>,
}

impl Bucket {
    /// Another client's access to the same files.
    pub fn share(&self, latency: Duration) -> Bucket {
        Bucket {
            files: self.files.clone(),
            latency,
            is_write_once: self.is_write_once,
            ..Bucket::default()
        }
    }

    /// A copy of the files as they are now.
    pub fn freeze(&self) -> Bucket {
        let frozen = Bucket::default();
        frozen.files().clone_from(&self.files());
        frozen
    }

    pub fn files(&self) -> MutexGuard<'_, Files> {
        self.files.lock()
    }

    pub fn fail(&self, outage: Outage, duration: Duration) {
        *self.outage.lock() = Some((outage, Instant::now() + duration));
    }

    async fn request(&self) -> Result<Option<(Outage, Instant)>> {
        if !self.latency.is_zero() {
            sleep(self.latency).await;
        }
        let outage = self.outage.lock().filter(|(_, end)| Instant::now() < *end);
        ensure!(
            !matches!(outage, Some((Outage::Refused, _))),
            Transient("refused".to_string())
        );
        Ok(outage)
    }
}

#[tonic::async_trait]
impl Storage for Bucket {
    async fn put(&self, path: &str, contents: Bytes) -> Result<()> {
        let outage = self.request().await?;
        ensure!(
            !(self.is_write_once && self.files().contains_key(path)),
            "the file is locked"
        );
        self.writes.lock().insert(path.to_string(), Instant::now());
        let files = self.files.clone();
        let path = path.to_string();
        let store = move || drop(files.lock().insert(path, contents));
        if let Some((Outage::Hung, end)) = outage {
            let late = async move {
                sleep_until(end).await;
                store();
            };
            return Ok(tokio::spawn(late).await?);
        }
        store();
        ensure!(outage.is_none(), Transient("no response".to_string()));
        Ok(())
    }

    async fn get(&self, path: &str) -> Result<Option<Bytes>> {
        self.request().await?;
        self.reads.lock().push(path.to_string());
        Ok(self.files().get(path).cloned())
    }

    async fn list(&self, directory: &str, after: &str) -> Result<Vec<ListedFile>> {
        self.request().await?;
        let prefix = format!("{directory}/");
        let files = self.files();
        let listed = files.range(prefix.clone()..).map_while(|(path, contents)| {
            Some(ListedFile {
                name: path.strip_prefix(&prefix)?.to_string(),
                bytes: contents.len() as u64,
            })
        });
        Ok(listed.filter(|file| file.name.as_str() > after).collect())
    }

    async fn directories(&self) -> Result<Vec<String>> {
        self.request().await?;
        let files = self.files();
        let names: BTreeSet<&str> = files.keys().filter_map(|path| path.split('/').next()).collect();
        Ok(names.into_iter().map(String::from).collect())
    }

    async fn delete(&self, path: &str) -> Result<()> {
        self.request().await?;
        ensure!(!self.is_write_once, "the file is locked");
        self.files().remove(path);
        Ok(())
    }
}
