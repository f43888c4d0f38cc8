//! A client for any etcd v3 endpoint. The command line and the tests use it, and other programs may too.
//!
//! The client uses one endpoint at a time, and fails over to the next when that endpoint is unavailable.
//!
//! # Retries
//!
//! A call that failed to connect, or was rejected by a learner or by a member without a leader, had no effect
//! and is retried at another endpoint. If the endpoint failed later (UNAVAILABLE), the call may or may not
//! have taken effect, and only idempotent calls are retried:
//!
//! * reads;
//! * keep-alive: either way the lease has its full TTL;
//! * a grant with an id chosen by the server: if the response is lost, an unused lease expires after its TTL;
//! * lock and campaign: a second request with the same lease finds its key in the queue;
//! * authenticate: a second token does no harm.
//!
//! All other calls return the error, and their outcome is unknown: a repeated put could overwrite a write that happened in between. Calls
//! that concern one member (status, defragment, hash, move leader) should use a client with a single endpoint.
//!
//! Streams are resumed: see [`watch`] and [`session`].
//!
//! Submodules: [`calls`] (unary calls), [`watch`] (watches), [`session`] (lease keep-alive), [`http`] (plain
//! HTTP requests), [`auth`] (tokens), [`identity`] (public-key authentication), [`options`], [`error`] and
//! [`retry`](mod@retry).

mod auth;
mod calls;
mod error;
mod http;
mod identity;
mod options;
mod retry;
pub mod session;
pub mod watch;

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use pontoon_transport::root_cause::root_cause;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

pub use self::error::ClientError;
use self::error::{is_connect_failure, is_from_learner, is_without_leader};
pub use self::http::{Messages, Pages};
pub use self::identity::Identity;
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

/// The client.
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
    at: usize,
    channel: Option<Channel>,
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

    /// A client for a single endpoint, with the same options.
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
        limit: Option<Duration>,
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
        let mut left = self.endpoints.len();
        while left > 0 {
            let (at, channel) = self.connect().await?;
            let mut message = match self.request((at, &channel), request.clone()).await {
                Ok(message) => message,
                Err(error @ ClientError::Server(_)) => {
                    left -= 1;
                    last = Some(error);
                    continue;
                }
                Err(error) => return Err(error),
            };
            if let Some(limit) = limit {
                message.set_timeout(limit);
            }
            let started = Instant::now();
            let answer = call(channel, message).await;
            self.trace::<T>(at, started, answer.as_ref().err());
            match answer {
                Ok(response) => return Ok(response.into_inner()),
                Err(status) if !has_new_token && self.forget_stale_token(status.message()) => {
                    has_new_token = true;
                }
                Err(status) if is_connect_failure(&status) => {
                    self.skip_endpoint(at);
                    left -= 1;
                    last = Some(ClientError::unreachable(&self.endpoints[at], root_cause(&status)));
                }
                Err(status)
                    if is_from_learner(&status)
                        || is_without_leader(&status)
                        || (retry == Retry::Idempotent && status.code() == Code::Unavailable) =>
                {
                    self.skip_endpoint(at);
                    left -= 1;
                    last = Some(status.into());
                }
                Err(status) => {
                    // This call is not retryable or has timed out, but the next call should use another
                    // endpoint.
                    if is_silent(&status) || status.code() == Code::Unavailable {
                        self.skip_endpoint(at);
                    }
                    return Err(status.into());
                }
            }
        }
        Err(last.unwrap_or_else(|| ClientError::Address(String::new())))
    }

    /// Logs a call, for `--debug`.
    fn trace<T>(&self, at: usize, started: Instant, error: Option<&Status>) {
        let name = std::any::type_name::<T>();
        tracing::debug!(
            endpoint = self.endpoints[at],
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
        (at, channel): (usize, &Channel),
        message: T,
    ) -> Result<Request<T>, ClientError> {
        let mut request = Request::new(message);
        let token = self.token(channel).await;
        if let Err(ClientError::Server(_)) = &token {
            self.skip_endpoint(at);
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
                return Ok((connected.at, channel.clone()));
            }
            connected.at
        };
        let mut last = ClientError::Address(String::new());
        for step in 0..self.endpoints.len() {
            let at = (start + step) % self.endpoints.len();
            match self.dial(&self.endpoints[at]).await {
                Ok(channel) => {
                    let mut connected = lock(&self.connected);
                    *connected = Connected {
                        at,
                        channel: Some(channel.clone()),
                    };
                    return Ok((at, channel));
                }
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    /// Abandons an unavailable endpoint, so that the next call uses the following one.
    fn skip_endpoint(&self, at: usize) {
        let mut connected = lock(&self.connected);
        if connected.at == at {
            *connected = Connected {
                at: (at + 1) % self.endpoints.len(),
                channel: None,
            };
        }
    }

    async fn dial(&self, address: &str) -> Result<Channel, ClientError> {
        self.options.connect(address, None).await
    }
}

/// Whether the call timed out. tonic reports a timeout in two ways.
fn is_silent(status: &Status) -> bool {
    status.code() == Code::DeadlineExceeded || status.code() == Code::Cancelled
}

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(endpoints: &[&str]) -> Result<Client, ClientError> {
        let endpoints: Vec<String> = endpoints.iter().map(ToString::to_string).collect();
        Client::with(&endpoints, Options::default())
    }

    #[test]
    fn endpoints_parse_as_addresses() {
        let Ok(client) = client(&["127.0.0.1:1", " http://b:2", ""]) else {
            panic!("these are addresses")
        };
        assert_eq!(client.endpoints(), ["127.0.0.1:1", "http://b:2"]);
    }

    #[test]
    fn invalid_addresses_are_rejected() {
        for wrong in ["foo://bar", "", "a b"] {
            assert!(
                matches!(client(&[wrong]), Err(ClientError::Address(_))),
                "{wrong}"
            );
        }
        assert!(matches!(client(&[]), Err(ClientError::Address(_))));
    }

    #[test]
    fn failover_selects_the_next_endpoint() {
        let Ok(client) = client(&["a:1", "b:2", "c:3"]) else {
            panic!("these are addresses")
        };
        client.skip_endpoint(0);
        client.skip_endpoint(0);
        assert_eq!(lock(&client.connected).at, 1);
        client.skip_endpoint(1);
        client.skip_endpoint(2);
        assert_eq!(lock(&client.connected).at, 0);
    }
}
