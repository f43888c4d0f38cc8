//! Client errors.

use pontoon_proto::error::Error;
use pontoon_transport::root_cause::root_cause;
use tonic::{Code, Status};

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The connection failed, so nothing was sent.
    #[error("cannot reach {endpoint}: {cause}")]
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
    #[error("--endpoints: {0:?} is not an address such as 127.0.0.1:2379 or http://host:2379")]
    Address(String),
    /// The server rejected the credentials.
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

    pub(super) fn unreachable(endpoint: &str, cause: String) -> ClientError {
        let endpoint = endpoint.to_string();
        ClientError::Unreachable { endpoint, cause }
    }
}

impl From<Status> for ClientError {
    /// If the connection broke, the status holds the cause. A status without a message indicates that the
    /// endpoint is not a client port.
    fn from(status: Status) -> ClientError {
        let text = match std::error::Error::source(&status) {
            Some(_) => root_cause(&status),
            None if status.message().is_empty() => {
                format!(
                    "{}: check that this is a client port",
                    status.code().description()
                )
            }
            None => return ClientError::Server(status),
        };
        ClientError::Server(Status::new(status.code(), text))
    }
}

/// Whether a learner rejected a call without executing it. The code differs between etcd's releases, but the
/// text does not.
pub(super) fn is_from_learner(status: &Status) -> bool {
    status.message() == Error::LearnerNotSupported.text()
}

/// Whether the member rejected a call because it has no leader. Such a call had no effect.
pub(super) fn is_without_leader(status: &Status) -> bool {
    status.message() == Error::NoLeader.text()
}
