//! Printing: responses to stdout, everything else to stderr.
//!
//! `println!` panics on a broken pipe (`pontoon watch … | head`). Here, a broken pipe ends the command
//! silently and successfully.

use std::io::{ErrorKind, Write};

use super::error::{CommandError, Exit};

/// Writes to stdout and flushes, so that a reader sees each event at once.
pub fn write(bytes: &[u8]) -> Result<(), CommandError> {
    let mut out = std::io::stdout().lock();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Err(CommandError::silent(Exit::Success)),
        Err(error) => Err(CommandError::new(Exit::Io, format!("cannot write: {error}"))),
    }
}

/// Prints a line to stdout.
pub fn line(line: impl AsRef<str>) -> Result<(), CommandError> {
    write(format!("{}\n", line.as_ref()).as_bytes())
}

/// Prints a line to stderr. An error is ignored: there is no other place to report it.
pub fn error_line(line: impl AsRef<str>) {
    let _ = writeln!(std::io::stderr(), "{}", line.as_ref());
}
