//! `FILE.pontoon-part`, which receives a backup and replaces `FILE` once it is complete.
//!
//! Only the process that holds the lock on the file at that path may rename or remove it. Otherwise one save
//! could verify its own file, and then rename the incomplete file of another save over the last good backup.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// A locked file, which is removed on drop unless it was renamed.
pub struct PartialFile {
    file: File,
    path: PathBuf,
}

impl PartialFile {
    /// Creates an empty file in place of any that an interrupted save has left.
    pub fn create(path: &Path) -> io::Result<PartialFile> {
        // A leftover may be a symlink or readable by others, so it is not reused: the backup holds all keys
        // and password hashes.
        if let Ok(leftover) = fs::symlink_metadata(path) {
            let open = || lock(File::options().write(true).open(path)?, path);
            let _lock = leftover.is_file().then(open).transpose()?;
            fs::remove_file(path)?;
        }
        let file = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path)?;
        Ok(PartialFile {
            file: lock(file, path)?,
            path: path.to_path_buf(),
        })
    }

    pub fn file(&self) -> &File {
        &self.file
    }

    /// Replaces `target`. The directory is synced, as a crash could otherwise undo the rename.
    pub fn rename(self, target: &Path) -> io::Result<()> {
        fs::rename(&self.path, target)?;
        let dir = target.parent().filter(|dir| !dir.is_empty());
        File::open(dir.unwrap_or(Path::new(".")))?.sync_all()
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        if is_at(&self.file, &self.path) {
            // If this fails, the next save removes the file.
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Locks the file that was opened at `path`. A file system without locks is accepted.
fn lock(file: File, path: &Path) -> io::Result<File> {
    if matches!(file.try_lock(), Err(TryLockError::WouldBlock)) || !is_at(&file, path) {
        return Err(io::Error::other(
            "another save is writing it: wait for that save, or use another file name",
        ));
    }
    Ok(file)
}

fn is_at(file: &File, path: &Path) -> bool {
    match (file.metadata(), fs::symlink_metadata(path)) {
        (Ok(open), Ok(named)) => (open.dev(), open.ino()) == (named.dev(), named.ino()),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn leftover_is_replaced_but_a_file_in_use_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("backup.part");
        let target = dir.path().join("backup");
        fs::write(&path, "leftover").unwrap();
        let first = PartialFile::create(&path).unwrap();
        first.file().write_all(b"first").unwrap();

        let error = PartialFile::create(&path).err().unwrap();
        assert!(error.to_string().contains("another save"), "{error}");
        first.rename(&target).unwrap();
        assert_eq!(fs::read(&target).unwrap(), b"first");

        std::os::unix::fs::symlink(&target, &path).unwrap();
        drop(PartialFile::create(&path).unwrap());
        assert!(!path.exists());
        assert_eq!(fs::read(&target).unwrap(), b"first");
    }
}
