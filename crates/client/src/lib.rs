//! An async client for Pontoon and etcd, with failover, watches, caches, mutexes and elections.
//!
//! ```no_run
//! use pontoon_client::{Client, Error};
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), Error> {
//! let client: Client = "127.0.0.1:2379,127.0.0.1:22379,127.0.0.1:32379".parse()?;
//! client.set("app/color", "blue").await?;
//!
//! let guard = client.mutex("locks/app").lock().await?;
//! // This write is applied only if the lock is still held.
//! guard.set("app/color", "green").await?;
//! guard.unlock().await?;
//! # Ok(())
//! # }
//! ```
//!
//! | task | API |
//! |---|---|
//! | Set timeouts, credentials and TLS | [`Options`] |
//! | Read and write keys | [`Client::get`], [`Client::set`], [`Client::delete`] |
//! | Read at a revision, in pages, or only keys | [`Query`] |
//! | Compare and swap | [`Txn`] |
//! | Receive every change | [`Client::watch_prefix`] |
//! | Keep a local copy of a prefix | [`Client::cache`] |
//! | Lock, or elect a leader | [`Client::mutex`], [`Client::election`] |
//! | Keep a lease alive | [`Client::session`] |
//! | Confine an application to a prefix | [`Client::namespace`] |
//! | Follow changes of the members | [`Client::set_endpoints`], [`Client::follow_members`] |
//!
//! These return an [`Error`]. A [`Client`] also has one method for each call of the etcd v3 API, which
//! accepts a protobuf message from [`pb`] and returns a [`ClientError`].
//!
//! # Failover and retries
//!
//! The client uses one endpoint at a time. It moves to another within about a second if that member crashes,
//! is paused or is partitioned.
//!
//! [`Options::timeout`] limits each call as a whole. A call that failed to connect, or was rejected by a member
//! without a leader, had no effect and is retried until then. If the endpoint failed later, the call may or
//! may not have taken effect, and only idempotent calls are retried:
//!
//! * reads;
//! * keep-alive: either way the lease has its full TTL;
//! * a grant with an ID chosen by the server: if the response is lost, an unused lease expires after its TTL;
//! * lock and campaign: a second request with the same lease finds its key in the queue;
//! * authenticate: a second token does no harm.
//!
//! All other calls fail with [`Error::OutcomeUnknown`], because a repeated put could overwrite a write that
//! happened in between. [`retry()`] keeps trying beyond the timeout.
//!
//! For calls that concern one member (status, defragment, hash, move leader), use [`Client::of`].

// Gives every `#[test]` a time limit.
#[cfg(test)]
#[macro_use]
extern crate pontoon_test;

mod auth;
mod cache;
mod call;
mod calls;
mod client_error;
#[doc(hidden)]
pub mod clock;
mod concurrency;
mod endpoints;
mod error;
mod failover;
mod follow;
mod http;
mod identity;
mod key_pager;
mod kv;
mod mirror;
mod namespace;
mod options;
mod query;
mod retry;
pub mod session;
mod txn;
pub mod watch;

/// Compiles the examples in the guide.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/operating/applications.md")]
mod guide {}

use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

pub use bytes::Bytes;
pub use futures::{Stream, StreamExt};
pub use pontoon_proto::error::Error as ApiError;
pub use pontoon_proto::label::{InvalidLabel, Label};
pub use pontoon_proto::pb::mvccpb::KeyValue;
pub use pontoon_proto::pb::mvccpb::event::EventType;
pub use pontoon_proto::{pb, prefix_end};
pub use pontoon_transport::tls::{ClientTls, Files as TlsFiles, Pem as TlsPem};
pub use tonic::{Code, Status, Streaming};

pub use self::cache::Cache;
pub use self::client_error::ClientError;
pub use self::concurrency::{Election, Leadership, Mutex, MutexGuard};
pub use self::endpoints::MemberFollower;
pub use self::error::Error;
use self::failover::Router;
pub use self::http::{Messages, Pages};
pub use self::identity::Identity;
pub use self::key_pager::KeyPager;
pub use self::mirror::Snapshot;
use self::namespace::Namespace;
pub use self::options::Options;
pub use self::query::{Found, Query};
pub use self::retry::retry;
pub use self::session::Session;
pub use self::txn::{Condition, Op, Operand, Txn, TxnOutcome};
pub use self::watch::{Event, Watch, WatchError, Watcher};

/// A client of a cluster. It is cheap to clone, and clones share the connection and the token.
#[derive(Clone)]
pub struct Client {
    router: Arc<Router>,
    auth: Arc<parking_lot::Mutex<auth::State>>,
    watch_streams: Arc<watch::Streams>,
    checkpoints: Arc<cache::Checkpoints>,
    namespace: Namespace,
    label: Option<tonic::metadata::AsciiMetadataValue>,
    fails_fast: bool,
}

/// Omits the token.
impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client")
            .field("endpoints", &self.current_endpoints())
            .finish_non_exhaustive()
    }
}

/// Parses a comma-separated list of endpoints, and uses the default [`Options`].
impl FromStr for Client {
    type Err = ClientError;

    fn from_str(endpoints: &str) -> Result<Client, ClientError> {
        let endpoints: Vec<String> = endpoints.split(',').map(str::to_string).collect();
        Client::with(&endpoints, Options::default())
    }
}

impl Client {
    /// Creates a client for endpoints given as URLs or `host:port`. It connects on the first call.
    pub fn new(
        endpoints: &[String],
        dial_timeout: Duration,
        timeout: Duration,
    ) -> Result<Client, ClientError> {
        let options = Options {
            dial_timeout,
            timeout,
            ..Options::default()
        };
        Client::with(endpoints, options)
    }

    /// Like [`new`](Self::new), with all options. Empty endpoints, as from a trailing comma, are ignored.
    pub fn with(endpoints: &[String], options: Options) -> Result<Client, ClientError> {
        let endpoints = endpoints::validate(endpoints, &options)?;
        Ok(Client {
            router: Arc::new(Router::new(endpoints, options.with_finite_timeouts())),
            auth: Arc::default(),
            watch_streams: Arc::default(),
            checkpoints: Arc::default(),
            namespace: Namespace::default(),
            label: None,
            fails_fast: false,
        })
    }

    /// Creates a client for a single endpoint, with the same settings and token.
    pub fn of(&self, endpoint: &str) -> Result<Client, ClientError> {
        let client = Client {
            namespace: self.namespace.clone(),
            label: self.label.clone(),
            fails_fast: self.fails_fast,
            ..Client::with(&[endpoint.to_string()], self.options().clone())?
        };
        if let Some(id) = self.router.target().cluster_id {
            client.require_cluster(id);
        }
        // A token is valid on every member.
        client.auth.lock().login = self.auth.lock().login.clone();
        Ok(client)
    }

    /// Makes calls fail as soon as they have tried every endpoint, instead of waiting for one until their
    /// timeout. This suits health checks.
    #[must_use]
    pub fn fail_fast(self) -> Client {
        Client {
            fails_fast: true,
            ..self
        }
    }

    /// Returns a client on the same connection whose writes have a label, so that `pontoon revert --label` can undo
    /// exactly those. etcd ignores the label.
    ///
    /// ```
    /// let client: pontoon_client::Client = "127.0.0.1:2379".parse()?;
    /// let deployment = client.with_label(&"deploy-42".parse()?);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[must_use]
    pub fn with_label(&self, label: &Label) -> Client {
        Client {
            label: Some(label.as_str().parse().expect("a label is printable ASCII")),
            ..self.clone()
        }
    }

    fn options(&self) -> &Options {
        self.router.options()
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn endpoints_parse_as_addresses() {
        let client: Client = "127.0.0.1:1, http://b:2,".parse().unwrap();
        assert_eq!(client.endpoints(), ["127.0.0.1:1", "http://b:2"]);
    }

    #[test]
    fn invalid_addresses_are_rejected() {
        for invalid in ["foo://bar", "", "a b"] {
            assert_matches!(
                invalid.parse::<Client>(),
                Err(ClientError::Address(_)),
                "{invalid}"
            );
        }
        assert_matches!(
            Client::with(&[], Options::default()),
            Err(ClientError::Address(_))
        );
    }
}
