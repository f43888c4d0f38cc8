//! Distinguishes a read that returned wrong data from one that returned nothing.

use std::io::{self, ErrorKind};
use std::path::Path;

use rustix::io::Errno;

/// The evidence that a failed read provides about its file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadFailure {
    /// The file is missing or too short, or its bytes were read and are wrong.
    Damaged,
    /// The device returned an error. The bytes may be intact, so only a complete copy may replace them.
    Unreadable,
    /// The failure has nothing to do with the contents, such as a lack of descriptors or permissions.
    Other,
}

/// Preserves [`ReadFailure::Unreadable`], which has no [`ErrorKind`], in an error with another message.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct DeviceError(String);

impl ReadFailure {
    pub fn of(error: &io::Error) -> ReadFailure {
        let is_wrapped = error.get_ref().is_some_and(|inner| inner.is::<DeviceError>());
        match error.kind() {
            ErrorKind::InvalidData | ErrorKind::UnexpectedEof | ErrorKind::NotFound => ReadFailure::Damaged,
            _ if is_wrapped || Errno::from_io_error(error) == Some(Errno::IO) => ReadFailure::Unreadable,
            _ => ReadFailure::Other,
        }
    }
}

pub fn is_damage(error: &io::Error) -> bool {
    ReadFailure::of(error) == ReadFailure::Damaged
}

/// Returns `None` for damage, and passes on every other error.
pub fn unless_damaged<T>(read: io::Result<T>) -> io::Result<Option<T>> {
    match read {
        Err(error) if is_damage(&error) => Ok(None),
        read => read.map(Some),
    }
}

/// Adds the file name to an error, without changing its [`ReadFailure`].
pub fn in_file(path: &Path, error: &io::Error) -> io::Error {
    let text = format!("{}: {error}", path.display());
    match ReadFailure::of(error) {
        ReadFailure::Unreadable => io::Error::other(DeviceError(text)),
        ReadFailure::Damaged | ReadFailure::Other => io::Error::new(error.kind(), text),
    }
}
