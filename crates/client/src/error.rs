//! The errors of the high-level API, grouped by what the caller does next.

use crate::{ApiError, ClientError, WatchError};

/// Why an operation failed. [`ClientError`] and [`WatchError`] convert into it.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// No endpoint could serve the request. It changed nothing, and can be retried.
    #[error(transparent)]
    Unavailable(ClientError),
    /// A write may have been applied, or may be applied later. The client has not repeated it.
    #[error("the outcome of the write is unknown: {0}")]
    OutcomeUnknown(ClientError),
    /// The lock or the leadership was lost. A guarded write was not applied.
    #[error("the lock or leadership was lost")]
    LockLost,
    /// The cluster rejected the request, for example with [`ApiError::PermissionDenied`].
    #[error(transparent)]
    Rejected(ApiError),
    /// Any other permanent error, such as an invalid endpoint.
    #[error(transparent)]
    Other(ClientError),
}

impl From<ClientError> for Error {
    fn from(error: ClientError) -> Error {
        if error.is_outcome_unknown() {
            return Error::OutcomeUnknown(error);
        }
        match error.api_error() {
            // The Lock and Election services drop the codes of errors, so the text takes precedence.
            Some(known) if !is_temporary(known) => Error::Rejected(known),
            None if !error.is_retryable() => Error::Other(error),
            _ => Error::Unavailable(error),
        }
    }
}

impl From<WatchError> for Error {
    fn from(error: WatchError) -> Error {
        match error {
            WatchError::Compacted(_) => Error::Rejected(ApiError::Compacted),
            WatchError::Canceled(response) => {
                ClientError::Server(tonic::Status::aborted(response.cancel_reason)).into()
            }
            WatchError::Client(error) => error.into(),
        }
    }
}

fn is_temporary(error: ApiError) -> bool {
    error.code() == pontoon_proto::error::Code::Unavailable
        || matches!(error, ApiError::TooManyRequests | ApiError::LearnerNotSupported)
}
