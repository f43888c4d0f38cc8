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
//! | Compare and swap | [`Txn`] |
//! | Receive every change | [`Client::watch_prefix`] |
//! | Keep a local copy of a prefix | [`Client::cache`] |
//! | Lock, or elect a leader | [`Client::mutex`], [`Client::election`] |
//! | Keep a lease alive | [`Client::session`] |
//!
//! These return an [`Error`]. A [`Client`] also has one method for each call of the etcd v3 API, which
//! accepts a protobuf message from [`pb`] and returns a [`ClientError`].
//!
//! # Failover and retries
//!
//! The client uses one endpoint at a time. It moves to another within about a second if that member crashes,
//! is paused or is partitioned.
//!
//! A call that failed to connect, or was rejected by a learner or by a member without a leader, had no effect
//! and is retried at another endpoint. If the endpoint failed later, the call may or may not have taken
//! effect, and only idempotent calls are retried:
//!
//! * reads;
//! * keep-alive: either way the lease has its full TTL;
//! * a grant with an ID chosen by the server: if the response is lost, an unused lease expires after its TTL;
//! * lock and campaign: a second request with the same lease finds its key in the queue;
//! * authenticate: a second token does no harm.
//!
//! All other calls fail with [`Error::OutcomeUnknown`], because a repeated put could overwrite a write that
//! happened in between. A call tries each endpoint; [`retry()`] keeps trying, with backoff.
//!
//! For calls that concern one member (status, defragment, hash, move leader), use [`Client::of`].

// Gives every `#[test]` a time limit.
#[cfg(test)]
#[macro_use]
extern crate pontoon_test;

mod auth;
mod cache;
mod calls;
mod client_error;
mod concurrency;
mod error;
mod failover;
mod follow;
mod http;
mod identity;
mod key_pager;
mod kv;
mod mirror;
mod options;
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
pub use pontoon_proto::pb::mvccpb::KeyValue;
pub use pontoon_proto::pb::mvccpb::event::EventType;
use pontoon_proto::poison::IgnorePoison;
pub use pontoon_proto::{pb, prefix_end};
pub use pontoon_transport::tls::{ClientTls, Files as TlsFiles};
use tokio::time::Instant;
use tonic::Request;
use tonic::metadata::AsciiMetadataValue;
pub use tonic::{Code, Status, Streaming};

pub use self::cache::Cache;
pub use self::client_error::ClientError;
pub use self::concurrency::{Election, Leadership, Mutex, MutexGuard};
pub use self::error::Error;
use self::failover::{Connection, Retry, Router};
pub use self::http::{Messages, Pages};
pub use self::identity::Identity;
pub use self::key_pager::KeyPager;
pub use self::mirror::Snapshot;
pub use self::options::Options;
pub use self::retry::retry;
pub use self::session::Session;
pub use self::txn::{Condition, Op, Operand, Txn, TxnOutcome};
pub use self::watch::{Event, Watch, WatchError, Watcher};

/// A client of a cluster. It is cheap to clone, and clones share the connection and the token.
#[derive(Clone)]
pub struct Client {
    router: Arc<Router>,
    login: Arc<std::sync::Mutex<auth::Login>>,
}

/// Omits the token.
impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client")
            .field("endpoints", &self.endpoints())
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
        let endpoints: Vec<String> = endpoints
            .iter()
            .map(|endpoint| endpoint.trim().to_string())
            .filter(|endpoint| !endpoint.is_empty())
            .collect();
        for endpoint in &endpoints {
            options.address(endpoint)?;
        }
        if endpoints.is_empty() {
            return Err(ClientError::Address(String::new()));
        }
        Ok(Client {
            router: Arc::new(Router::new(endpoints, options)),
            login: Arc::default(),
        })
    }

    /// Creates a client for a single endpoint, with the same options and token.
    pub fn of(&self, endpoint: &str) -> Result<Client, ClientError> {
        let client = Client::with(&[endpoint.to_string()], self.options().clone())?;
        // A token is valid on every member.
        *lock(&client.login) = lock(&self.login).clone();
        Ok(client)
    }

    /// The endpoints, as they were given.
    pub fn endpoints(&self) -> &[String] {
        self.router.endpoints()
    }

    /// The index in [`endpoints`](Self::endpoints) of the one that calls use, if the client is connected.
    pub fn current_endpoint(&self) -> Option<usize> {
        self.router.current_index()
    }

    /// Abandons the current endpoint, so that the next call uses the following one.
    pub fn leave_endpoint(&self) {
        self.router.abandon_current();
    }

    /// Resolves when the client has left the current endpoint, which it probes meanwhile. A raw stream stays
    /// on its endpoint, so its reader can use this to detect a paused member.
    pub async fn endpoint_left(&self) {
        if let Ok(connection) = self.router.connection().await {
            connection.superseded().await;
        }
    }

    fn options(&self) -> &Options {
        self.router.options()
    }

    /// Makes a unary call, and retries it at other endpoints if that is safe.
    async fn call<T, U, F>(
        &self,
        retry: Retry,
        request: T,
        call: impl Fn(Arc<Connection>, Request<T>) -> F,
    ) -> Result<U, ClientError>
    where
        T: Clone,
        F: Future<Output = Result<tonic::Response<U>, Status>>,
    {
        self.call_within(Some(self.options().timeout), retry, request, call)
            .await
    }

    /// Makes a call with a token, and repeats it with a new token if that one is stale.
    async fn call_within<T, U, F>(
        &self,
        timeout: Option<Duration>,
        retry: Retry,
        request: T,
        call: impl Fn(Arc<Connection>, Request<T>) -> F,
    ) -> Result<U, ClientError>
    where
        T: Clone,
        F: Future<Output = Result<tonic::Response<U>, Status>>,
    {
        let send = |connection, token: Option<AsciiMetadataValue>| {
            let mut message = Request::new(request.clone());
            if let Some(token) = token {
                message.metadata_mut().insert("token", token);
            }
            if let Some(timeout) = timeout {
                message.set_timeout(timeout);
            }
            call(connection, message)
        };
        let send = &send;
        let mut has_new_token = false;
        loop {
            let token = &self.token_header().await?;
            let attempt = |connection: Arc<Connection>| async move {
                let rejection = match send(connection.clone(), token.clone()).await {
                    Err(status) if retry == Retry::Queued && self.forget_stale_token(status.message()) => {
                        status
                    }
                    result => return result,
                };
                // Ending the call would cancel its attempt on the previous member, which holds the position
                // in the queue.
                match Box::pin(self.token_header()).await {
                    Ok(token) => send(connection, token).await,
                    Err(error) if error.is_retryable() => Err(Status::unavailable(error.to_string())),
                    Err(_) => Err(rejection),
                }
            };
            let started = Instant::now();
            let result = self
                .router
                .dispatch(std::any::type_name::<T>(), retry, attempt)
                .await;
            let may_log_in = !has_new_token || retry.was_waiting(started.elapsed());
            match result {
                Err(ClientError::Server(status))
                    if may_log_in && self.forget_stale_token(status.message()) =>
                {
                    has_new_token = true
                }
                result => return result.map(tonic::Response::into_inner),
            }
        }
    }
}

fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().ignore_poison()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_parse_as_addresses() {
        let client: Client = "127.0.0.1:1, http://b:2,".parse().unwrap();
        assert_eq!(client.endpoints(), ["127.0.0.1:1", "http://b:2"]);
    }

    #[test]
    fn invalid_addresses_are_rejected() {
        for invalid in ["foo://bar", "", "a b"] {
            assert!(
                matches!(invalid.parse::<Client>(), Err(ClientError::Address(_))),
                "{invalid}"
            );
        }
        assert!(matches!(
            Client::with(&[], Options::default()),
            Err(ClientError::Address(_))
        ));
    }
}
