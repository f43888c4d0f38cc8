//! Printing: responses to stdout, everything else to stderr.
//!
//! Every command prints through this module, which gives all of them two properties:
//!
//! - A terminal receives no control characters other than newlines and tabs, so a stored key, value or name
//!   cannot send it commands. A pipe or a file receives the bytes unchanged.
//! - A failed write to stdout is an error. If the reader has closed the pipe (`pontoon watch … | head`), the
//!   command ends silently, with the exit code of a process that SIGPIPE has terminated.

use std::io::{self, ErrorKind, IsTerminal, Write};
use std::sync::OnceLock;

use rustix::fs::{OFlags, fcntl_getfl};
use rustix::io::Errno;

use super::error::{CommandError, Exit};
use super::shown::shown_lines;

type ErrorSink = Box<dyn Fn(&str) + Send + Sync>;

static ERROR_SINK: OnceLock<ErrorSink> = OnceLock::new();

/// Writes to stdout and flushes, so that a reader sees each event at once.
pub fn write(bytes: &[u8]) -> Result<(), CommandError> {
    check_stdout()?;
    write_to(io::stdout().lock(), bytes).map_err(write_error)
}

/// Fails unless stdout is open for writing. The standard library reports such a write as a success.
pub fn check_stdout() -> Result<(), CommandError> {
    match fcntl_getfl(io::stdout()) {
        Ok(flags) if flags.intersects(OFlags::WRONLY | OFlags::RDWR) => Ok(()),
        _ => Err(write_error(Errno::BADF.into())),
    }
}

/// Prints a line to stdout.
pub fn line(line: impl AsRef<str>) -> Result<(), CommandError> {
    write(format!("{}\n", line.as_ref()).as_bytes())
}

/// Prints a line to stderr. An error is ignored: there is no other place to report it.
pub fn error_line(line: impl AsRef<str>) {
    let line = format!("{}\n", line.as_ref());
    match ERROR_SINK.get() {
        Some(sink) => sink(&line),
        None => _ = write_to(io::stderr().lock(), line.as_bytes()),
    }
}

/// Makes [`error_line`] pass its lines to `sink`, unescaped. Servers use it to avoid waiting for stderr.
pub fn redirect_errors(sink: impl Fn(&str) + Send + Sync + 'static) {
    ERROR_SINK.get_or_init(|| Box::new(sink));
}

/// Writes whole lines to a stream, and escapes them if it is a terminal.
fn write_to(mut stream: impl Write + IsTerminal, bytes: &[u8]) -> io::Result<()> {
    if stream.is_terminal() {
        stream.write_all(shown_lines(bytes).as_bytes())?;
    } else {
        stream.write_all(bytes)?;
    }
    stream.flush()
}

/// The error of a command that cannot write to stdout.
pub fn write_error(error: io::Error) -> CommandError {
    match error.kind() {
        ErrorKind::BrokenPipe => CommandError::silent(Exit::ClosedPipe),
        _ => CommandError::new(Exit::Io, format!("cannot write: {error}")),
    }
}
