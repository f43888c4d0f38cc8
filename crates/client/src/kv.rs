//! Short forms of the common reads and writes.

use bytes::Bytes;

use crate::pb::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, WatchCreateRequest};
use crate::{Client, Error, KeyValue, prefix_end};

impl Client {
    /// Reads a key.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<KeyValue>, Error> {
        Ok(self.range(Keys::one(key).get()).await?.kvs.pop())
    }

    /// Reads all keys with a prefix, in key order. [`list`](Self::list) reads large ranges in pages.
    pub async fn get_prefix(&self, prefix: impl AsRef<[u8]>) -> Result<Vec<KeyValue>, Error> {
        Ok(self.range(Keys::prefix(prefix).get()).await?.kvs)
    }

    /// Sets a key, and returns the revision of the write. This is the short form of [`put`](Self::put).
    pub async fn set(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<i64, Error> {
        let response = self.put(put_request(key, value, 0)).await?;
        Ok(response.header.unwrap_or_default().revision)
    }

    /// Deletes a key, and returns whether it existed.
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<bool, Error> {
        Ok(self.delete_range(Keys::one(key).delete()).await?.deleted > 0)
    }

    /// Deletes all keys with a prefix, and returns their number. The empty prefix is rejected with
    /// [`ApiError::EmptyKey`](crate::ApiError::EmptyKey).
    pub async fn delete_prefix(&self, prefix: impl AsRef<[u8]>) -> Result<i64, Error> {
        Ok(self.delete_range(delete_prefix_request(prefix)).await?.deleted)
    }
}

/// The keys that a request selects.
#[derive(Clone)]
pub(crate) struct Keys {
    key: Bytes,
    range_end: Bytes,
}

impl Keys {
    pub fn one(key: impl AsRef<[u8]>) -> Keys {
        Keys {
            key: bytes(key),
            range_end: Bytes::new(),
        }
    }

    pub fn prefix(prefix: impl AsRef<[u8]>) -> Keys {
        let prefix = prefix.as_ref();
        Keys {
            // The empty key is invalid, so the whole key space starts at the next one.
            key: bytes(if prefix.is_empty() { b"\0" } else { prefix }),
            range_end: prefix_end(prefix),
        }
    }

    pub fn get(self) -> RangeRequest {
        RangeRequest {
            key: self.key,
            range_end: self.range_end,
            ..RangeRequest::default()
        }
    }

    pub fn delete(self) -> DeleteRangeRequest {
        DeleteRangeRequest {
            key: self.key,
            range_end: self.range_end,
            ..DeleteRangeRequest::default()
        }
    }

    pub fn watch(self, start_revision: i64) -> WatchCreateRequest {
        WatchCreateRequest {
            key: self.key,
            range_end: self.range_end,
            start_revision,
            ..WatchCreateRequest::default()
        }
    }
}

/// An empty prefix is usually an unset variable, and would delete the whole store. It becomes the empty key
/// instead, which the server rejects, also in a transaction.
pub(crate) fn delete_prefix_request(prefix: impl AsRef<[u8]>) -> DeleteRangeRequest {
    if prefix.as_ref().is_empty() {
        Keys::one(prefix).delete()
    } else {
        Keys::prefix(prefix).delete()
    }
}

pub(crate) fn put_request(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, lease: i64) -> PutRequest {
    PutRequest {
        key: bytes(key),
        value: bytes(value),
        lease,
        ..PutRequest::default()
    }
}

pub(crate) fn bytes(bytes: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(bytes.as_ref())
}
