//! Reads with a limit, at a revision, or without values.

use crate::kv::Keys;
use crate::pb::etcdserverpb::RangeRequest;
use crate::pb::etcdserverpb::request_op::Request;
use crate::{Client, Error, KeyPager, KeyValue, Op};

impl Client {
    /// Executes a query in one request.
    pub async fn read(&self, query: Query) -> Result<Found, Error> {
        let response = self.range(query.0.clone()).await?;
        let current = response.header.unwrap_or_default().revision;
        Ok(Found {
            kvs: response.kvs,
            count: response.count,
            more: response.more,
            revision: if query.0.revision > 0 {
                query.0.revision
            } else {
                current
            },
        })
    }

    /// Executes a query in pages, which are all read at one revision. Its limit is the size of a page.
    pub async fn list(&self, query: Query) -> Result<KeyPager<'_>, Error> {
        Ok(KeyPager::open(self, query.0).await?)
    }
}

/// A read, for [`Client::read`], [`Client::list`] and transactions.
#[derive(Debug, Clone)]
#[must_use = "a query does nothing until it is executed"]
pub struct Query(RangeRequest);

impl Query {
    /// Selects a key.
    pub fn key(key: impl AsRef<[u8]>) -> Query {
        Query(Keys::one(key).get())
    }

    /// Selects all keys with a prefix, in key order.
    pub fn prefix(prefix: impl AsRef<[u8]>) -> Query {
        Query(Keys::prefix(prefix).get())
    }

    /// Returns at most this many keys. As in etcd, 0 means no limit.
    pub fn limit(mut self, limit: u32) -> Query {
        self.0.limit = limit.into();
        self
    }

    /// Reads the keys as they were at a revision. As in etcd, 0 means the current one.
    pub fn revision(mut self, revision: i64) -> Query {
        self.0.revision = revision;
        self
    }

    /// Leaves out the values.
    pub fn keys_only(mut self) -> Query {
        self.0.keys_only = true;
        self
    }
}

impl From<Query> for Op {
    fn from(query: Query) -> Op {
        Request::RequestRange(query.0).into()
    }
}

/// The result of a [`Query`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Found {
    /// The key-value pairs, in key order.
    pub kvs: Vec<KeyValue>,
    /// The number of selected keys, regardless of the limit.
    pub count: i64,
    /// Whether the limit has left keys out.
    pub more: bool,
    /// The revision at which the keys were read.
    pub revision: i64,
}
