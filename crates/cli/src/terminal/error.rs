//! The error that ends a command, and the exit codes.

use std::fmt;
use std::process::ExitCode;

use pontoon_client::{ApiError, ClientError, Error, WatchError};
use pontoon_proto::message;

use super::program::Program;

/// How a command ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    Success,
    /// The server rejected the request, a check failed, or an error has no more specific code.
    Error,
    /// Connecting or authenticating failed.
    Connection,
    /// The same, in the cases where etcdctl also has a code for it.
    Login,
    /// The input on stdin is malformed.
    InvalidInput,
    /// An option has a value that is not supported.
    Unsupported,
    /// Interrupted by a signal, or a watch canceled by the server.
    Interrupted,
    /// Reading or writing a file or a pipe failed.
    Io,
    /// The reader of stdout has closed the pipe. Shells report this code for SIGPIPE.
    ClosedPipe,
    /// A certificate or a private key cannot be read.
    Certificate,
    /// `serve` only: the member was removed from its cluster, so it should not be restarted.
    Removed,
    /// A command or an option is unknown, or an option's value has the wrong type.
    BadOption,
    BadArguments,
}

impl Exit {
    pub fn code(self, program: Program) -> u8 {
        let (pontoon, etcd) = match self {
            Exit::Success => (0, 0),
            Exit::Error => (1, 1),
            Exit::Connection => (2, 1),
            Exit::Login => (2, 2),
            Exit::InvalidInput => (3, 3),
            Exit::Unsupported => (4, 4),
            Exit::Interrupted => (5, 5),
            Exit::Io => (6, 1),
            Exit::ClosedPipe => (141, 141),
            Exit::Certificate => (6, 128),
            Exit::Removed => (6, 0),
            Exit::BadOption if program == Program::Etcd => (128, 2),
            Exit::BadOption => (128, 1),
            Exit::BadArguments => (128, 128),
        };
        if program.is_etcds() { etcd } else { pontoon }
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> ExitCode {
        exit.code(Program::current()).into()
    }
}

/// The exit code of a command that has printed its result, which may be a failure.
pub(crate) fn failure_if(has_failed: bool) -> ExitCode {
    ExitCode::from(if has_failed { Exit::Error } else { Exit::Success })
}

#[derive(Debug)]
pub struct CommandError {
    /// Empty if nothing is to be printed.
    pub message: String,
    pub exit: Exit,
    /// The API error of the failed call, if this error was converted from a [`ClientError`].
    pub api_error: Option<ApiError>,
}

impl CommandError {
    /// The error of a call that etcd does not have.
    pub fn of_extension(error: ClientError, feature: &str) -> CommandError {
        if error.code() == Some(tonic::Code::Unimplemented) {
            return CommandError::unsupported(format!("{feature} needs a member of Pontoon"));
        }
        error.into()
    }

    pub fn new(exit: Exit, message: impl Into<String>) -> Self {
        CommandError {
            message: message.into(),
            exit,
            api_error: None,
        }
    }

    pub fn other(message: impl Into<String>) -> Self {
        CommandError::new(Exit::Error, message)
    }

    pub fn invalid_input(message: impl Into<String>) -> Self {
        CommandError::new(Exit::InvalidInput, message)
    }

    pub fn bad_arguments(message: impl Into<String>) -> Self {
        CommandError::new(Exit::BadArguments, message)
    }

    pub fn unsupported(message: impl Into<String>) -> Self {
        CommandError::new(Exit::Unsupported, message)
    }

    /// An exit code without a message, for errors that have already been printed.
    pub fn silent(exit: Exit) -> Self {
        CommandError::new(exit, "")
    }

    /// The error of work on files. A failed system call is no evidence that their contents are wrong.
    pub fn of_files(error: impl Into<anyhow::Error>) -> Self {
        let error = error.into();
        let mut causes = error
            .chain()
            .filter_map(|cause| cause.downcast_ref::<std::io::Error>());
        let is_io = causes.any(|cause| cause.raw_os_error().is_some());
        CommandError::new(if is_io { Exit::Io } else { Exit::Error }, format!("{error:#}"))
    }

    /// Changes the exit code under etcd's program names, for a command to which etcd gives a code of its own.
    #[must_use]
    pub fn in_etcd(self, exit: Exit) -> Self {
        let exit = if Program::current().is_etcds() {
            exit
        } else {
            self.exit
        };
        CommandError { exit, ..self }
    }

    /// For a command whose exit code 1 means that a key does not exist.
    #[must_use]
    pub fn unlike_missing_key(self) -> Self {
        let exit = if matches!(self.exit, Exit::Error | Exit::Connection) {
            Exit::Login
        } else {
            self.exit
        };
        CommandError { exit, ..self }
    }
}

impl fmt::Display for CommandError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for CommandError {}

impl From<ClientError> for CommandError {
    fn from(error: ClientError) -> Self {
        let exit = match error {
            ClientError::Unreachable { .. } | ClientError::Login(_) => Exit::Connection,
            _ if matches!(
                error.api_error(),
                Some(ApiError::InvalidAuthToken | ApiError::UserEmpty)
            ) =>
            {
                Exit::Connection
            }
            ClientError::Server(_) => Exit::Error,
            ClientError::Address(_) => {
                return CommandError::bad_arguments(format!("--endpoints: {error}")).in_etcd(Exit::Error);
            }
        };
        CommandError {
            api_error: error.api_error(),
            ..CommandError::new(exit, error.to_string())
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
