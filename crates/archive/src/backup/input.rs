//! Opens a backup that may arrive through a pipe. Reading a database needs random access, so a pipe is copied to a
//! temporary file first.

use std::fs::File;
use std::io::{self, IsTerminal, Read, Seek, Write};
use std::os::fd::AsFd;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use pontoon_store::progress::Progress;

use super::{OpenError, packed};
use crate::read::temporary_file;

/// The header of every page size is within these bytes.
pub(super) const HEAD_BYTES: u64 = 128 << 10;

/// The path that means standard input. It is not opened by name, which fails for a socket, as under `ssh`.
pub const STDIN: &str = "/dev/stdin";

/// Opens a regular file. Copies any other to an unlinked file in `scratch`, and returns that.
pub fn open_input(path: &Path, scratch: &Path) -> Result<File> {
    let mut input = if path == Path::new(STDIN) {
        File::from(io::stdin().as_fd().try_clone_to_owned()?)
    } else {
        File::open(path)?
    };
    ensure!(
        !input.is_terminal(),
        "it is a terminal: name a file, or pipe the backup into the command"
    );
    if input.metadata()?.is_file() {
        return Ok(input);
    }
    let _progress = Progress::start("receiving the backup", 0);
    let mut head = Vec::new();
    (&mut input).take(HEAD_BYTES).read_to_end(&mut head)?;
    // Other input may never end, and would fill the disk.
    check_head(&head)?;
    let mut copy = temporary_file(scratch)?;
    let copied = copy
        .write_all(&head)
        .and_then(|()| io::copy(&mut input, &mut copy))
        .and_then(|_| copy.rewind());
    copied.with_context(|| format!("cannot copy it to a temporary file in {}", scratch.display()))?;
    Ok(copy)
}

/// Fails unless these first bytes are those of a database.
pub(super) fn check_head(head: &[u8]) -> Result<(), OpenError> {
    if head.is_empty() {
        return Err(OpenError::Empty);
    }
    packed::check(head)?;
    if !super::bolt::has_header(&bytes::Bytes::copy_from_slice(head))? {
        return Err(OpenError::NotADatabase);
    }
    Ok(())
}
