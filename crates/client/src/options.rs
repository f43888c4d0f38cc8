//! Connection options and connection setup.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use pontoon_transport::address::Address;
use pontoon_transport::root_cause::root_cause;
use pontoon_transport::tls::{ClientStream, ClientTls, Files};
use pontoon_transport::{CoalescingWriter, tls};
use tonic::transport::{Channel, Endpoint};

use super::client_error::bare_port;
use super::{ClientError, Identity};

/// An etcd server closes the connection if it is pinged more often than this.
const MIN_KEEPALIVE: Duration = Duration::from_secs(10);

/// Longer timeouts would overflow the clock, or gRPC's header.
const MAX_TIMEOUT: Duration = Duration::from_hours(365 * 24);
/// HTTP/2's maximum. An unread stream holds 2 MiB of it, so a thousand of them do not block the connection.
const CONNECTION_WINDOW_BYTES: u32 = i32::MAX.unsigned_abs();

/// Timeouts, credentials and certificates of a client.
///
/// ```
/// use std::time::Duration;
///
/// use pontoon_client::{Client, Options};
///
/// let options = Options {
///     timeout: Duration::from_secs(2),
///     login: Some(("alice".into(), "secret".into())),
///     ..Options::default()
/// };
/// assert_eq!(options.url("127.0.0.1:2379"), "http://127.0.0.1:2379");
/// assert!(!format!("{options:?}").contains("secret"));
///
/// let client = Client::with(&["127.0.0.1:2379".into()], options)?;
/// assert_eq!(client.endpoints(), ["127.0.0.1:2379"]);
/// # Ok::<(), pontoon_client::ClientError>(())
/// ```
#[derive(Clone)]
pub struct Options {
    /// Timeout for each attempt to connect.
    pub dial_timeout: Duration,
    /// Timeout for a whole call, with all its attempts, logins and reconnections.
    pub timeout: Duration,
    /// Idle time before a keepalive ping is sent. At least ten seconds.
    pub keepalive_time: Duration,
    /// Timeout for the response to a keepalive ping.
    pub keepalive_timeout: Duration,
    /// Name and password.
    pub login: Option<(String, String)>,
    /// A user and its key, instead of a password.
    pub identity: Option<Identity>,
    /// Certificates for `https://` endpoints, instead of the system's CAs. If set, an address without a scheme
    /// means `https://`.
    pub tls: Option<Arc<ClientTls>>,
}

/// Omits the password.
impl std::fmt::Debug for Options {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Options")
            .field("dial_timeout", &self.dial_timeout)
            .field("timeout", &self.timeout)
            .field("keepalive_time", &self.keepalive_time)
            .field("keepalive_timeout", &self.keepalive_timeout)
            .field("login", &self.login.as_ref().map(|(name, _)| name))
            .field("identity", &self.identity)
            .field("tls", &self.tls)
            .finish()
    }
}

impl Options {
    /// Whether credentials are configured.
    pub(super) fn has_login(&self) -> bool {
        self.login.is_some() || self.identity.is_some()
    }

    pub(super) fn with_finite_timeouts(self) -> Options {
        Options {
            dial_timeout: self.dial_timeout.min(MAX_TIMEOUT),
            timeout: self.timeout.min(MAX_TIMEOUT),
            keepalive_time: self.keepalive_time.min(MAX_TIMEOUT),
            keepalive_timeout: self.keepalive_timeout.min(MAX_TIMEOUT),
            ..self
        }
    }

    pub(super) fn tls_for(&self, address: &Address) -> Option<Arc<ClientTls>> {
        let system = || ClientTls::new(Files::default()).ok().map(Arc::new);
        address.is_encrypted.then(|| self.tls.clone().or_else(system))?
    }

    /// The URL of an endpoint that may be given without a scheme.
    pub fn url(&self, endpoint: &str) -> String {
        // gRPC also accepts this form without slashes.
        if let Some(path) = endpoint
            .strip_prefix("unix:")
            .filter(|path| !path.starts_with("//"))
        {
            return format!("unix://{path}");
        }
        let (scheme, address) = match (endpoint.split_once("://"), &self.tls) {
            (Some((scheme, address)), _) => (scheme, address),
            (None, Some(_)) => ("https", endpoint),
            (None, None) => ("http", endpoint),
        };
        // `:2379` refers to localhost.
        let host = if address.starts_with(':') { "127.0.0.1" } else { "" };
        format!("{scheme}://{host}{address}")
    }

    /// Parses an endpoint into an address.
    pub fn address(&self, endpoint: &str) -> Result<Address, ClientError> {
        // The resolver would take a bare number for an IPv4 address.
        let address = Address::parse(&self.url(endpoint)).ok();
        (address.filter(|_| bare_port(endpoint).is_none()))
            .ok_or_else(|| ClientError::Address(endpoint.to_string()))
    }

    /// Opens a gRPC channel to an endpoint. `limit` is a timeout for each call, enforced only by the client.
    pub async fn connect(&self, address: &str, limit: Option<Duration>) -> Result<Channel, ClientError> {
        let target = self.address(address)?;
        let mut endpoint = self.endpoint(&target);
        if let Some(limit) = limit {
            endpoint = endpoint.timeout(limit);
        }
        let tls = self.tls_for(&target);
        let connected = self.with_dial_timeout(address, tls::connected_to(target, &endpoint, tls));
        let connected = connected.await?;
        connected.map_err(|error| ClientError::unreachable(address, root_cause(&error)))
    }

    pub(super) fn endpoint(&self, target: &Address) -> Endpoint {
        Endpoint::from(target.origin())
            .connect_timeout(self.dial_timeout)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .http2_keep_alive_interval(self.probe_interval())
            .keep_alive_timeout(self.keepalive_timeout)
    }

    /// Opens a connection without HTTP/2, for callers that bring their own implementation.
    pub async fn dial(&self, address: &str) -> Result<CoalescingWriter<ClientStream>, ClientError> {
        let target = self.address(address)?;
        let dialed = tls::dial_address(&target, self.tls_for(&target));
        match self.with_dial_timeout(address, dialed).await? {
            Ok(stream) => Ok(CoalescingWriter::new(stream)),
            // rustls reports every rejected handshake in this way.
            Err(error) if error.kind() == ErrorKind::InvalidData => {
                Err(ClientError::mismatch(address, &root_cause(&error)))
            }
            Err(error) => Err(ClientError::unreachable(address, root_cause(&error))),
        }
    }

    /// The keepalive interval for idle connections.
    pub fn probe_interval(&self) -> Duration {
        self.keepalive_time.max(MIN_KEEPALIVE)
    }

    /// Applies the dial timeout to the whole attempt, including name resolution and handshake.
    async fn with_dial_timeout<T>(
        &self,
        address: &str,
        dial: impl Future<Output = T>,
    ) -> Result<T, ClientError> {
        let timeout = self.dial_timeout;
        let timed_out = |_| ClientError::unreachable(address, format!("no connection within {timeout:?}"));
        tokio::time::timeout(timeout, dial).await.map_err(timed_out)
    }
}

impl Default for Options {
    fn default() -> Options {
        Options {
            dial_timeout: Duration::from_millis(800),
            timeout: Duration::from_secs(10),
            keepalive_time: MIN_KEEPALIVE,
            keepalive_timeout: Duration::from_secs(6),
            login: None,
            identity: None,
            tls: None,
        }
    }
}
