//! An async client for Pontoon and etcd, with failover, resumable watches and sessions.
//!
//! A [`Client`] has one method for each call of the etcd v3 API. Requests and responses are the protobuf
//! messages in [`pb`]. The client uses one endpoint at a time, and fails over to the next when that endpoint
//! is unavailable. It connects on the first call:
//!
//! ```
//! use pontoon_client::pb::etcdserverpb::RangeRequest;
//! use pontoon_client::{Client, prefix_end};
//!
//! let client: Client = "127.0.0.1:2379,127.0.0.1:22379".parse()?;
//! assert_eq!(client.endpoints().len(), 2);
//!
//! // `client.range(request).await` reads all keys that start with `app/`.
//! let request = RangeRequest {
//!     key: "app/".into(),
//!     range_end: prefix_end(b"app/"),
//!     ..Default::default()
//! };
//! assert_eq!(request.range_end, "app0");
//! # Ok::<(), pontoon_client::ClientError>(())
//! ```
//!
//! See [`examples`] for complete programs, and [`Options`] for timeouts, credentials and TLS. A [`Watcher`]
//! resumes on another endpoint without losing events, and a [`Session`] keeps a lease alive.
//!
//! # Retries
//!
//! A call that failed to connect, or was rejected by a learner or by a member without a leader, had no effect
//! and is retried at another endpoint. If the endpoint failed later (UNAVAILABLE), the call may or may not
//! have taken effect, and only idempotent calls are retried:
//!
//! * reads;
//! * keep-alive: either way the lease has its full TTL;
//! * a grant with an ID chosen by the server: if the response is lost, an unused lease expires after its TTL;
//! * lock and campaign: a second request with the same lease finds its key in the queue;
//! * authenticate: a second token does no harm.
//!
//! All other calls return the error, and their outcome is unknown: a repeated put could overwrite a write
//! that happened in between. A call tries each endpoint once; [`retry()`] keeps trying, with backoff.
//!
//! For calls that concern one member (status, defragment, hash, move leader), use [`Client::of`].

// Gives every `#[test]` a time limit.
#[cfg(test)]
#[macro_use]
extern crate pontoon_test;

mod auth;
mod calls;
mod error;
#[cfg(any(doc, doctest))]
pub mod examples;
mod follow;
mod http;
mod identity;
mod key_pager;
mod options;
mod retry;
pub mod session;
pub mod watch;

use std::str::FromStr;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use pontoon_proto::poison::IgnorePoison;
pub use pontoon_proto::{pb, prefix_end};
use pontoon_transport::peer_channel::is_connect_error;
use pontoon_transport::root_cause::root_cause;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

pub use self::error::ClientError;
use self::error::{is_from_learner, is_without_leader};
pub use self::http::{Messages, Pages};
pub use self::identity::Identity;
pub use self::key_pager::KeyPager;
pub use self::options::Options;
pub use self::retry::retry;
pub use self::session::Session;
pub use self::watch::{WatchError, Watcher};

/// Whether a call may be retried when its outcome is unknown. See the module documentation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Retry {
    /// A second execution changes nothing.
    Idempotent,
    /// A second execution could change the result.
    Never,
}

/// A connection to a cluster. Its methods take `&self`, so tasks can share one client in an `Arc`.
pub struct Client {
    endpoints: Vec<String>,
    options: Options,
    connected: Mutex<Connected>,
    login: Mutex<auth::Login>,
}

/// The connection in use.
#[derive(Default)]
struct Connected {
    /// Index of the endpoint in use, or of the first one to try.
    index: usize,
    channel: Option<Channel>,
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
            endpoints,
            options,
            connected: Mutex::default(),
            login: Mutex::default(),
        })
    }

    /// Creates a client for a single endpoint, with the same options and token.
    pub fn of(&self, endpoint: &str) -> Result<Client, ClientError> {
        let client = Client::with(&[endpoint.to_string()], self.options.clone())?;
        // A token is valid on every member.
        *lock(&client.login) = lock(&self.login).clone();
        Ok(client)
    }

    /// The endpoints, as they were given.
    pub fn endpoints(&self) -> &[String] {
        &self.endpoints
    }

    /// Makes a unary call, and retries it at other endpoints if that is safe.
    async fn call<T, U, F>(
        &self,
        retry: Retry,
        request: T,
        call: impl Fn(Channel, Request<T>) -> F,
    ) -> Result<U, ClientError>
    where
        T: Clone,
        F: Future<Output = Result<tonic::Response<U>, Status>>,
    {
        self.call_within(Some(self.options.timeout), retry, request, call)
            .await
    }

    /// Makes a call that blocks on other clients and therefore has no timeout.
    async fn call_without_timeout<T, U, F>(
        &self,
        request: T,
        call: impl Fn(Channel, Request<T>) -> F,
    ) -> Result<U, ClientError>
    where
        T: Clone,
        F: Future<Output = Result<tonic::Response<U>, Status>>,
    {
        self.call_within(None, Retry::Idempotent, request, call).await
    }

    async fn call_within<T, U, F>(
        &self,
        timeout: Option<Duration>,
        retry: Retry,
        request: T,
        call: impl Fn(Channel, Request<T>) -> F,
    ) -> Result<U, ClientError>
    where
        T: Clone,
        F: Future<Output = Result<tonic::Response<U>, Status>>,
    {
        let mut last = None;
        let mut has_new_token = false;
        let mut attempts_left = self.endpoints.len();
        while attempts_left > 0 {
            let (index, channel) = self.connect().await?;
            let mut message = match self.request((index, &channel), request.clone()).await {
                Ok(message) => message,
                Err(error @ ClientError::Server(_)) => {
                    attempts_left -= 1;
                    last = Some(error);
                    continue;
                }
                Err(error) => return Err(error),
            };
            if let Some(timeout) = timeout {
                message.set_timeout(timeout);
            }
            let started = Instant::now();
            let result = call(channel, message).await;
            self.trace::<T>(index, started, result.as_ref().err());
            match result {
                Ok(response) => return Ok(response.into_inner()),
                Err(status) if !has_new_token && self.forget_stale_token(status.message()) => {
                    has_new_token = true;
                }
                Err(status) if is_connect_error(&status) => {
                    self.skip_endpoint(index);
                    attempts_left -= 1;
                    last = Some(ClientError::unreachable(
                        &self.endpoints[index],
                        root_cause(&status),
                    ));
                }
                Err(status)
                    if is_from_learner(&status)
                        || is_without_leader(&status)
                        || (retry == Retry::Idempotent && status.code() == Code::Unavailable) =>
                {
                    self.skip_endpoint(index);
                    attempts_left -= 1;
                    last = Some(status.into());
                }
                Err(status) => {
                    // This call is not retryable or has timed out, but the next call should use another
                    // endpoint.
                    if is_timeout(&status) || status.code() == Code::Unavailable {
                        self.skip_endpoint(index);
                    }
                    return Err(status.into());
                }
            }
        }
        Err(last.unwrap_or_else(|| ClientError::Address(String::new())))
    }

    /// Logs a call, for `--debug`.
    fn trace<T>(&self, index: usize, started: Instant, error: Option<&Status>) {
        let name = std::any::type_name::<T>();
        tracing::debug!(
            endpoint = self.endpoints[index],
            request = name.rsplit("::").next().unwrap_or(name),
            took = ?started.elapsed(),
            error = error.map(|status| format!("{:?}: {}", status.code(), status.message())),
            "called"
        );
    }

    /// Creates a request, with a token if the client has credentials. If the endpoint cannot issue a token,
    /// for example because it has no leader, nothing is sent and the next call uses another endpoint.
    async fn request<T>(
        &self,
        (index, channel): (usize, &Channel),
        message: T,
    ) -> Result<Request<T>, ClientError> {
        let mut request = Request::new(message);
        let token = self.token(channel).await;
        if let Err(ClientError::Server(_)) = &token {
            self.skip_endpoint(index);
        }
        if let Some(token) = token? {
            let value = MetadataValue::try_from(token)
                .map_err(|_| Status::internal("the server's token is not printable"))?;
            request.metadata_mut().insert("token", value);
        }
        Ok(request)
    }

    /// The current connection, or a new one to the first reachable endpoint.
    async fn connect(&self) -> Result<(usize, Channel), ClientError> {
        let start = {
            let connected = lock(&self.connected);
            if let Some(channel) = &connected.channel {
                return Ok((connected.index, channel.clone()));
            }
            connected.index
        };
        let mut last = ClientError::Address(String::new());
        for step in 0..self.endpoints.len() {
            let index = (start + step) % self.endpoints.len();
            match self.dial(&self.endpoints[index]).await {
                Ok(channel) => {
                    let mut connected = lock(&self.connected);
                    *connected = Connected {
                        index,
                        channel: Some(channel.clone()),
                    };
                    return Ok((index, channel));
                }
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    /// Abandons an unavailable endpoint, so that the next call uses the following one.
    fn skip_endpoint(&self, index: usize) {
        let mut connected = lock(&self.connected);
        if connected.index == index {
            *connected = Connected {
                index: (index + 1) % self.endpoints.len(),
                channel: None,
            };
        }
    }

    async fn dial(&self, address: &str) -> Result<Channel, ClientError> {
        self.options.connect(address, None).await
    }
}

/// Whether the call timed out. tonic reports a timeout in two ways.
fn is_timeout(status: &Status) -> bool {
    status.code() == Code::DeadlineExceeded || status.code() == Code::Cancelled
}

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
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

    #[test]
    fn failover_selects_the_next_endpoint() {
        let client: Client = "a:1,b:2,c:3".parse().unwrap();
        client.skip_endpoint(0);
        client.skip_endpoint(0);
        assert_eq!(lock(&client.connected).index, 1);
        client.skip_endpoint(1);
        client.skip_endpoint(2);
        assert_eq!(lock(&client.connected).index, 0);
    }
}
