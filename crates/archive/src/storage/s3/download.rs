//! Downloads an object over a link of any speed.
//!
//! `AWS_TIMEOUT` limits each request, and concurrent downloads share the link, so an object can need several
//! requests. Each one continues where the previous one stopped. Only a stall fails the download.

use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use futures::TryStreamExt;
use object_store::aws::AmazonS3;
use object_store::path::Path;
use object_store::{GetOptions, GetRange, GetResult, ObjectStore, ObjectStoreExt};
use tokio::time::{Instant, sleep};

use super::{RETRY_TIMEOUT, describe};
use crate::storage::Transient;

/// The pause after a request that received nothing.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Returns `None` if the object does not exist.
pub async fn download(store: &AmazonS3, path: &Path) -> Result<Option<Bytes>> {
    let first = match store.get(path).await {
        Ok(response) => response,
        Err(object_store::Error::NotFound { .. }) => return Ok(None),
        Err(error) => return Err(describe(error)),
    };
    let object = first.meta.clone();
    let mut contents = Vec::new();
    let mut result = append(first, &mut contents).await;
    let mut progressed = Instant::now();
    while let Err(error) = result
        && (contents.len() as u64) < object.size
    {
        if progressed.elapsed() >= RETRY_TIMEOUT {
            // The caller's retry starts from the beginning, which shows whether the error is permanent.
            return Err(Transient(describe(error).to_string()).into());
        }
        let received = contents.len();
        let rest = GetOptions::new().with_range(Some(GetRange::Offset(received as u64)));
        result = match store.get_opts(path, rest).await {
            Ok(response) if response.meta == object => append(response, &mut contents).await,
            Ok(_) => return Err(Transient("the file was replaced during its download".to_string()).into()),
            Err(error) => Err(error),
        };
        if contents.len() > received {
            progressed = Instant::now();
        } else {
            sleep(RETRY_DELAY).await;
        }
    }
    Ok(Some(contents.into()))
}

/// After an error, `contents` has the part of the body that arrived.
async fn append(response: GetResult, contents: &mut Vec<u8>) -> object_store::Result<()> {
    let mut chunks = response.into_stream();
    while let Some(chunk) = chunks.try_next().await? {
        contents.extend_from_slice(&chunk);
    }
    Ok(())
}
