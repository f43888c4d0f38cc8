//! Writes files that hold private keys.

use std::fs::{DirBuilder, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;

use super::error::CommandError;

/// Creates a directory that only its owner can enter. Fails if it exists.
pub fn create_dir(path: &Path) -> Result<(), CommandError> {
    let created = DirBuilder::new().mode(0o700).create(path);
    created.map_err(|error| cannot_write(path, &error))
}

/// Creates a file that only its owner can read. Fails if it exists.
pub fn create(path: &Path, text: &str) -> Result<(), CommandError> {
    write_new(path, text, 0o600).map_err(|error| cannot_write(path, &error))
}

/// Like [`create`], for a script.
pub fn create_executable(path: &Path, text: &str) -> Result<(), CommandError> {
    write_new(path, text, 0o700).map_err(|error| cannot_write(path, &error))
}

/// Creates or replaces a file atomically, because a running program may reload it at any time.
pub fn replace(path: &Path, text: &str) -> Result<(), CommandError> {
    let temporary = path.with_added_extension(format!("{:08x}.part", rand::random::<u32>()));
    let replaced = write_new(&temporary, text, 0o600).and_then(|()| std::fs::rename(&temporary, path));
    replaced.map_err(|error| {
        let _ = std::fs::remove_file(&temporary);
        cannot_write(path, &error)
    })
}

fn write_new(path: &Path, text: &str, mode: u32) -> io::Result<()> {
    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(path)?;
    file.write_all(text.as_bytes())?;
    // The file may be the only copy of a key.
    file.sync_all()
}

fn cannot_write(path: &Path, error: &io::Error) -> CommandError {
    CommandError::other(format!("cannot write {}: {error}", path.display()))
}
