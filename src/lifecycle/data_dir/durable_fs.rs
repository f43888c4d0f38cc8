//! Helpers for directories that survive a machine crash, and that only one process uses at a time.

use std::fs::{DirBuilder, File, OpenOptions, Permissions, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use pontoon_store::threads;

/// Creates a directory and any missing parents. Only the owner may read it, as it holds keys, password hashes
/// and tokens.
pub(super) fn create_private_dir(path: &Path) -> io::Result<()> {
    if let Some(parent) = path.parent() {
        std::fs::create_dir_all(parent)?;
    }
    match DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists || !path.is_dir() => Err(error),
        _ => Ok(()),
    }
}

/// Like `create_private_dir`, but durable on return. If the directory vanished in a crash, the member would
/// forget its votes.
pub(super) fn create_dir_durably(path: &Path) -> io::Result<()> {
    let missing: Vec<&Path> = path.ancestors().take_while(|dir| !dir.exists()).collect();
    create_private_dir(path)?;
    for dir in missing {
        match dir.parent() {
            Some(parent) if !parent.is_empty() => sync_dir(parent)?,
            _ => sync_dir(Path::new("."))?,
        }
    }
    Ok(())
}

/// Makes the file names in a directory durable.
pub(super) fn sync_dir(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Removes group and other permissions from the directory's direct entries, which an older release or a
/// restored archive may have left.
pub(super) fn make_private(path: &Path) -> io::Result<()> {
    for entry in std::fs::read_dir(path)? {
        let entry = entry?;
        // This does not follow symlinks.
        let file = entry.metadata()?;
        let mode = file.permissions().mode();
        if !file.is_symlink() && mode & 0o077 != 0 {
            std::fs::set_permissions(entry.path(), Permissions::from_mode(mode & 0o700))?;
        }
    }
    Ok(())
}

/// Removes a directory. If `path` is a symlink to one, only empties it, as it may be the root of a file
/// system.
pub(super) fn remove_dir(path: &Path) -> io::Result<()> {
    if !path.is_symlink() {
        return ignore_missing(std::fs::remove_dir_all(path));
    }
    for entry in std::fs::read_dir(path)? {
        let entry = entry?;
        if entry.file_type()?.is_file() {
            std::fs::remove_file(entry.path())?;
        } else if path.ends_with("state") {
            // Only in `state`: other subdirectories, such as lost+found, do not belong to the member.
            std::fs::remove_dir_all(entry.path())?;
        }
    }
    sync_dir(path)
}

/// Renames a directory. overlayfs cannot do that for one in an image layer, so its files are linked into a new
/// directory instead. The old one is removed only when the new one is complete and durable.
pub(super) fn rename_dir(from: &Path, to: &Path) -> io::Result<()> {
    match std::fs::rename(from, to) {
        Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {}
        result => return result,
    }
    let partial = to.with_file_name("moving");
    ignore_missing(std::fs::remove_dir_all(&partial))?;
    link_all(from, &partial)?;
    std::fs::rename(&partial, to)?;
    sync_dir(to.parent().unwrap_or(to))?;
    std::fs::remove_dir_all(from)
}

fn link_all(from: &Path, to: &Path) -> io::Result<()> {
    create_private_dir(to)?;
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        let (source, target) = (entry.path(), to.join(entry.file_name()));
        if entry.file_type()?.is_dir() {
            link_all(&source, &target)?;
        } else if std::fs::hard_link(&source, &target).is_err() {
            std::fs::copy(&source, &target)?;
            File::open(&target)?.sync_all()?;
        }
    }
    sync_dir(to)
}

/// Ignores a "not found" error from a removal.
pub(super) fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// An exclusive lock on a data directory, released on drop.
pub(super) struct DirLock {
    root: PathBuf,
    files: Vec<File>,
}

impl DirLock {
    /// Creates a guard that holds no locks yet.
    pub fn new(root: &Path) -> DirLock {
        DirLock {
            root: root.to_path_buf(),
            files: Vec::new(),
        }
    }

    /// Locks the directory itself, so that the lock survives a script that removes `member/`.
    pub fn acquire(root: &Path) -> anyhow::Result<DirLock> {
        let dir = File::open(root).with_context(|| format!("cannot open --data-dir {}", root.display()))?;
        let mut lock = DirLock::new(root);
        // Not every file system can lock a directory, so only the lock file is mandatory.
        match dir.try_lock() {
            Err(TryLockError::WouldBlock) => bail!(lock.in_use()),
            _ => lock.files.push(dir),
        }
        Ok(lock)
    }

    /// Locks the file `lock` in `dir`, which also excludes Pontoon 0.1.0 and other NFS clients.
    pub fn add_lock_file(&mut self, dir: &Path) -> anyhow::Result<()> {
        let mut options = OpenOptions::new();
        let file = options
            .create(true)
            .truncate(false)
            .write(true)
            .open(dir.join("lock"));
        let file = file.with_context(|| format!("{}: check its permissions", cannot_write(&self.root)))?;
        let locked = file.try_lock();
        self.hold(file, locked)
    }

    /// Like [`DirLock::add_lock_file`], but writes nothing, so that it works on a read-only file system.
    pub fn share_lock_file(&mut self, dir: &Path) -> anyhow::Result<()> {
        let file = match File::open(dir.join("lock")) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            file => file.context("cannot lock --data-dir")?,
        };
        // On NFS, an exclusive lock needs a file that is open for writing.
        let locked = file.try_lock_shared();
        self.hold(file, locked)
    }

    fn hold(&mut self, file: File, locked: Result<(), TryLockError>) -> anyhow::Result<()> {
        match locked {
            Ok(()) => self.files.push(file),
            Err(TryLockError::WouldBlock) => bail!(self.in_use()),
            Err(TryLockError::Error(error)) => return Err(error).context("cannot lock --data-dir"),
        }
        Ok(())
    }

    fn in_use(&self) -> String {
        format!(
            "--data-dir {} is in use by another process: give each member its own",
            self.root.display()
        )
    }
}

/// Closing is not enough: a child process shares the lock from its fork until its exec.
impl Drop for DirLock {
    fn drop(&mut self) {
        for file in &self.files {
            // If this fails, closing the file still releases the lock.
            let _ = file.unlock();
        }
    }
}

/// Writes a file atomically and durably, through a temporary file with the suffix `.new`.
pub(super) fn replace_file(path: &Path, contents: &[u8]) -> io::Result<()> {
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".new");
    let mut new = File::create(&temporary)?;
    io::Write::write_all(&mut new, contents)?;
    new.sync_all()?;
    std::fs::rename(&temporary, path)?;
    sync_dir(path.parent().unwrap_or(path))
}

/// Like [`replace_file`], for JSON, and on a blocking thread.
pub(super) async fn replace_json(path: PathBuf, value: &impl serde::Serialize) -> io::Result<()> {
    let json = serde_json::to_vec(value)?;
    threads::spawn_blocking(move || replace_file(&path, &json)).await?
}

pub(super) fn cannot_write(path: &Path) -> String {
    format!("cannot write to --data-dir {}", path.display())
}
