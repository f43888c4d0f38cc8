//! The error of the calls that accept protobuf messages.

use std::error::Error as _;
use std::sync::Arc;

use pontoon_proto::error::Error;
use pontoon_proto::message;
use pontoon_transport::root_cause::root_cause;
use tonic::{Code, Status};

/// Why a call failed. Convert it into an [`Error`](crate::Error) to decide what to do next.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ClientError {
    /// The connection failed, so nothing was sent.
    #[error("{}", message::cannot_reach(.endpoint, .cause))]
    Unreachable {
        /// The endpoint tried last.
        endpoint: String,
        /// The cause of the failure.
        cause: String,
    },
    /// The server responded with an error.
    #[error("{}", .0.message())]
    Server(Status),
    /// An endpoint is not a valid address.
    #[error("{:?} {}", .0, address_problem(.0))]
    Address(String),
    /// Authentication failed, so nothing was sent. Either the server rejected the credentials or the
    /// certificate, or the client rejected the server.
    #[error("{}", .0.message())]
    Login(Status),
}

impl ClientError {
    /// The gRPC code, if a server responded.
    pub fn code(&self) -> Option<Code> {
        match self {
            ClientError::Server(status) | ClientError::Login(status) => Some(status.code()),
            _ => None,
        }
    }

    /// Whether a write failed in such a way that it may have been applied, or may be applied later.
    pub fn is_outcome_unknown(&self) -> bool {
        let ClientError::Server(status) = self else {
            return false;
        };
        status
            .source()
            .is_some_and(|source| source.is::<OutcomeUnknown>())
    }

    /// The API error, if a server responded with one.
    pub fn api_error(&self) -> Option<Error> {
        match self {
            ClientError::Server(status) | ClientError::Login(status) => Error::parse_reason(status.message()),
            _ => None,
        }
    }

    pub(super) fn outcome_unknown(status: Status) -> ClientError {
        let mut status = with_plain_message(status);
        status.set_source(Arc::new(OutcomeUnknown));
        ClientError::Server(status)
    }

    /// The error of a watch or a cache that has outlived its task.
    pub(super) fn runtime_stopped() -> ClientError {
        ClientError::Server(Status::aborted("the Tokio runtime has shut down"))
    }

    pub(super) fn unreachable(endpoint: &str, cause: String) -> ClientError {
        let endpoint = endpoint.to_string();
        ClientError::Unreachable { endpoint, cause }
    }

    /// Like [`unreachable`](Self::unreachable), for a cause that retrying cannot cure.
    pub(super) fn mismatch(endpoint: &str, cause: &str) -> ClientError {
        ClientError::Login(Status::unauthenticated(message::cannot_reach(endpoint, cause)))
    }
}

/// Marks the status of a write. A new variant of [`ClientError`] would break exhaustive matches.
#[derive(Debug, thiserror::Error)]
#[error("the outcome of the write is unknown")]
struct OutcomeUnknown;

impl From<Status> for ClientError {
    fn from(status: Status) -> ClientError {
        ClientError::Server(with_plain_message(status))
    }
}

/// If the connection broke, the status holds the cause. A status without a message indicates that the
/// endpoint is not a client port.
fn with_plain_message(status: Status) -> Status {
    let text = match status.source() {
        Some(source) if !source.is::<OutcomeUnknown>() => root_cause(&status),
        None if status.message().is_empty() => message::not_a_client_port(status.code().description()),
        _ => return status,
    };
    Status::new(status.code(), text)
}

/// The number, if an endpoint has one in place of its host, as in `22379` or Docker's `22379:2379`.
pub(crate) fn bare_port(endpoint: &str) -> Option<&str> {
    let rest = ["http://", "https://"]
        .iter()
        .find_map(|scheme| endpoint.strip_prefix(scheme));
    let rest = rest.unwrap_or(endpoint).trim().trim_end_matches('/');
    let host = rest.split_once(':').map_or(rest, |(host, _)| host);
    // `0:2379` is short for `0.0.0.0:2379`.
    let is_number = !host.is_empty() && host.bytes().all(|byte| byte.is_ascii_digit());
    (is_number && !rest.starts_with("0:")).then_some(host)
}

fn address_problem(endpoint: &str) -> String {
    match bare_port(endpoint) {
        Some(port) => format!("is a port without a host; use an address such as 127.0.0.1:{port}"),
        None => "is not an address such as 127.0.0.1:2379 or http://host:2379".to_string(),
    }
}
