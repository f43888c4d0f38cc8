//! The error that ends a command: its message, and etcdctl's exit code for it.

use pontoon_client::{ApiError, ClientError, Error, WatchError};
use pontoon_proto::message;

/// etcdctl's exit codes.
pub mod exit {
    /// The server rejected the request, or an error has no more specific code.
    pub const ERROR: u8 = 1;
    /// Connecting or logging in failed.
    pub const BAD_CONNECTION: u8 = 2;
    /// The input on stdin is malformed.
    pub const INVALID_INPUT: u8 = 3;
    /// An option has a value that is not supported.
    pub const BAD_FEATURE: u8 = 4;
    /// Interrupted by a signal, or a watch canceled by the server.
    pub const INTERRUPTED: u8 = 5;
    /// Reading or writing a file or a pipe failed.
    pub const IO: u8 = 6;
    /// `serve` only: the member was removed from its cluster, so it should not be restarted.
    pub const REMOVED: u8 = 6;
    pub const BAD_ARGUMENTS: u8 = 128;
}

#[derive(Debug)]
pub struct CommandError {
    /// Empty if nothing is to be printed.
    pub message: String,
    /// See [`exit`].
    pub code: u8,
    /// The API error of the failed call, if this error was converted from a [`ClientError`].
    pub api_error: Option<ApiError>,
}

impl CommandError {
    /// The error of a call that etcd and releases before 0.4.0 do not have.
    pub fn of_extension(error: ClientError, feature: &str) -> CommandError {
        if error.code() == Some(tonic::Code::Unimplemented) {
            return CommandError::unsupported(format!("{feature} needs a member of Pontoon 0.4.0 or later"));
        }
        error.into()
    }

    pub fn new(code: u8, message: impl Into<String>) -> Self {
        CommandError {
            message: message.into(),
            code,
            api_error: None,
        }
    }

    pub fn other(message: impl Into<String>) -> Self {
        CommandError::new(exit::ERROR, message)
    }

    pub fn invalid_input(message: impl Into<String>) -> Self {
        CommandError::new(exit::INVALID_INPUT, message)
    }

    pub fn bad_arguments(message: impl Into<String>) -> Self {
        CommandError::new(exit::BAD_ARGUMENTS, message)
    }

    pub fn unsupported(message: impl Into<String>) -> Self {
        CommandError::new(exit::BAD_FEATURE, message)
    }

    /// An exit code without a message, for errors that have already been printed.
    pub fn silent(code: u8) -> Self {
        CommandError::new(code, "")
    }
}

impl From<ClientError> for CommandError {
    fn from(error: ClientError) -> Self {
        let code = match error {
            ClientError::Unreachable { .. } | ClientError::Login(_) => exit::BAD_CONNECTION,
            ClientError::Server(_) => exit::ERROR,
            ClientError::Address(_) => return CommandError::bad_arguments(format!("--endpoints: {error}")),
        };
        CommandError {
            api_error: error.api_error(),
            ..CommandError::new(code, error.to_string())
        }
    }
}

impl From<Error> for CommandError {
    fn from(error: Error) -> Self {
        match error {
            Error::Unavailable(error) | Error::OutcomeUnknown(error) | Error::Other(error) => error.into(),
            // This is etcdctl's text.
            Error::LockLost => CommandError::other(message::session_expired()),
            error => CommandError::other(error.to_string()),
        }
    }
}

impl From<WatchError> for CommandError {
    fn from(error: WatchError) -> Self {
        match error {
            WatchError::Client(error) => error.into(),
            ended => CommandError::other(ended.to_string()),
        }
    }
}
