//! An archive in a local or mounted directory.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use pontoon_store::threads;

use super::{ListedFile, Storage};

/// The directory for files that are being written.
const TEMPORARY: &str = ".tmp";
/// A temporary file of this age was left behind by a crash.
const ABANDONED_AFTER: Duration = Duration::from_hours(1);

pub struct Directory {
    root: PathBuf,
    /// The highest [`Presence`] so far. A root that has vanished or become empty is probably a lost mount,
    /// and writing to it would fill the wrong disk.
    seen: Arc<AtomicU8>,
}

#[derive(Clone, Copy)]
enum Presence {
    Missing,
    Empty,
    HasEntries,
}

impl Presence {
    fn of(root: &Path) -> io::Result<Presence> {
        Ok(
            match if_found(fs::read_dir(root))?.map(|mut entries| entries.next()) {
                None => Presence::Missing,
                Some(None) => Presence::Empty,
                Some(Some(_)) => Presence::HasEntries,
            },
        )
    }
}

impl Directory {
    pub fn new(root: PathBuf) -> Directory {
        Directory {
            root,
            seen: Arc::default(),
        }
    }

    async fn with_path<T: Send + 'static>(
        &self,
        path: &str,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let root = self.root.clone();
        let path = root.join(path);
        let seen = self.seen.clone();
        let checked = move || {
            let before = seen.load(Ordering::SeqCst);
            let now = Presence::of(&root)? as u8;
            ensure!(
                now >= before,
                "the archive in {} has vanished: mount its volume again",
                root.display()
            );
            seen.fetch_max(now, Ordering::SeqCst);
            Ok(work(&path)?)
        };
        threads::spawn_blocking(checked).await?
    }
}

#[tonic::async_trait]
impl Storage for Directory {
    async fn put(&self, path: &str, contents: Bytes) -> Result<()> {
        self.with_path(path, move |path| write_durably(path, &contents))
            .await
    }

    async fn get(&self, path: &str) -> Result<Option<Bytes>> {
        let contents = self.with_path(path, |path| if_found(fs::read(path))).await?;
        Ok(contents.map(Bytes::from))
    }

    async fn list(&self, directory: &str, after: &str) -> Result<Vec<ListedFile>> {
        let after = after.to_string();
        self.with_path(directory, move |path| list(path, &after)).await
    }

    async fn directories(&self) -> Result<Vec<String>> {
        let entries = self.list("", "").await?;
        Ok(entries.into_iter().map(|entry| entry.name).collect())
    }

    /// Does not sync: if a crash brings the file back, it expires again.
    async fn delete(&self, path: &str) -> Result<()> {
        self.with_path(path, |path| if_found(fs::remove_file(path)).map(drop))
            .await
    }

    async fn remove_if_empty(&self, directory: &str) -> Result<()> {
        let remove = |path: &Path| {
            remove_abandoned(&path.join(TEMPORARY));
            let children = fs::read_dir(path).into_iter().flatten().flatten();
            for directory in children.map(|child| child.path()).chain([path.to_path_buf()]) {
                // This fails for a directory that has files.
                let _ = fs::remove_dir(directory);
            }
            Ok(())
        };
        self.with_path(directory, remove).await
    }
}

fn list(directory: &Path, after: &str) -> io::Result<Vec<ListedFile>> {
    let mut files = Vec::new();
    for entry in if_found(fs::read_dir(directory))?.into_iter().flatten() {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        // An archiver may have renamed or deleted the file meanwhile.
        if name.as_str() > after
            && let Some(metadata) = if_found(entry.metadata())?
        {
            files.push(ListedFile {
                name,
                bytes: metadata.len(),
            });
        }
    }
    Ok(files)
}

fn write_durably(path: &Path, contents: &[u8]) -> io::Result<()> {
    let directory = parent(path);
    create_durably(directory)?;
    let staging = parent(directory).join(TEMPORARY);
    create_durably(&staging)?;
    remove_abandoned(&staging);
    let temporary = staging.join(format!("{:016x}", rand::random::<u64>()));
    let write = || {
        // The files contain all values and password hashes.
        let mut file = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&temporary)?;
        file.write_all(contents)?;
        // Otherwise a crash could leave an incomplete file under the final name.
        file.sync_all()?;
        fs::rename(&temporary, path)
    };
    write().inspect_err(|_| drop(fs::remove_file(&temporary)))?;
    // Otherwise a crash could lose a file that has been reported as archived.
    File::open(directory)?.sync_all()
}

/// Errors are ignored, as the next write tries again.
fn remove_abandoned(staging: &Path) {
    for entry in fs::read_dir(staging).into_iter().flatten().flatten() {
        let modified = entry.metadata().and_then(|metadata| metadata.modified());
        if modified.is_ok_and(|time| time.elapsed().is_ok_and(|age| age > ABANDONED_AFTER)) {
            let _ = fs::remove_file(entry.path());
        }
    }
}

fn create_durably(directory: &Path) -> io::Result<()> {
    if directory.exists() || directory == parent(directory) {
        return Ok(());
    }
    create_durably(parent(directory))?;
    DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    // Otherwise a crash could lose the directory with all its files.
    File::open(parent(directory))?.sync_all()
}

fn parent(path: &Path) -> &Path {
    path.parent()
        .filter(|parent| !parent.is_empty())
        .unwrap_or(Path::new("."))
}

fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
