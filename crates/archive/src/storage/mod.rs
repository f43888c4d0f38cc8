//! The storage of an archive's files. Paths are relative to the archive's root and use `/`.

mod directory;
#[cfg(feature = "s3")]
mod s3;

use std::sync::Arc;

use anyhow::{Result, bail};
use bytes::Bytes;

/// An error that may pass, such as a timeout or an overloaded server.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Transient(pub String);

pub struct ListedFile {
    /// The name within its directory.
    pub name: String,
    pub bytes: u64,
}

#[tonic::async_trait]
pub trait Storage: Send + Sync {
    /// Stores a file atomically. The file is durable when this returns.
    async fn put(&self, path: &str, contents: Bytes) -> Result<()>;

    /// Returns `None` if the file does not exist.
    async fn get(&self, path: &str) -> Result<Option<Bytes>>;

    /// Lists the files of a directory whose names sort after `after`, in any order.
    async fn list(&self, directory: &str, after: &str) -> Result<Vec<ListedFile>>;

    /// Lists the directories in the root.
    async fn directories(&self) -> Result<Vec<String>>;

    /// Succeeds if the file does not exist.
    async fn delete(&self, path: &str) -> Result<()>;

    /// Removes a timeline's directory if it holds no files. A bucket has no empty directories.
    async fn remove_if_empty(&self, _directory: &str) -> Result<()> {
        Ok(())
    }
}

/// The name under which the members list a location.
pub fn reported_name(location: &str) -> String {
    match std::path::absolute(location) {
        Ok(path) if !location.contains("://") => path.display().to_string(),
        _ => location.to_string(),
    }
}

/// Opens a directory or `s3://BUCKET/PREFIX`. With `instance_credentials`, a bucket may get its credentials
/// from the instance metadata service.
#[cfg_attr(not(feature = "s3"), expect(unused_variables))]
pub fn open(location: &str, instance_credentials: bool) -> Result<Arc<dyn Storage>> {
    match location.split_once("://") {
        None if location.is_empty() => bail!("the location is empty: use a directory or s3://BUCKET/PREFIX"),
        None if location.starts_with("s3:") => bail!("the location is invalid: expected s3://BUCKET/PREFIX"),
        None => Ok(Arc::new(directory::Directory::new(location.into()))),
        #[cfg(feature = "s3")]
        Some(("s3", address)) => Ok(Arc::new(s3::Bucket::open(address, instance_credentials)?)),
        #[cfg(not(feature = "s3"))]
        Some(("s3", _)) => {
            bail!("this build does not support S3: use a directory, or build with --features s3")
        }
        Some((scheme, _)) => bail!("{scheme}:// is not supported: use a directory or s3://BUCKET/PREFIX"),
    }
}
