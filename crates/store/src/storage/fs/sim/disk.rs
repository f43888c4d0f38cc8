//! The contents of a simulated disk, and the operations that change them.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

#[allow(missing_docs, reason = "the variants mirror the methods of `Fs` and `File`")]
#[derive(Debug, Clone)]
pub enum Op {
    /// Adds a name for a file, which is either new or already has another name.
    Create {
        file: usize,
        path: PathBuf,
    },
    Write {
        file: usize,
        offset: u64,
        data: Bytes,
    },
    Sync {
        file: usize,
    },
    /// A failed sync: the writes since the previous sync remain in the page cache, and no later sync persists
    /// them.
    FailedSync {
        file: usize,
    },
    Rename {
        from: PathBuf,
        to: PathBuf,
    },
    Remove {
        path: PathBuf,
    },
    SyncDir {
        dir: PathBuf,
    },
    /// A marker set by a test: everything before it was acknowledged.
    Mark {
        mark: u64,
    },
}

#[derive(Debug, Clone, Default)]
pub struct Disk {
    pub names: BTreeMap<PathBuf, usize>,
    /// Files by number; numbers are never reused.
    pub files: BTreeMap<usize, Arc<Vec<u8>>>,
}

impl Disk {
    pub(super) fn apply(&mut self, op: &Op) {
        match op {
            Op::Create { file, path } => {
                self.names.insert(path.clone(), *file);
                self.files.entry(*file).or_default();
            }
            Op::Write { file, offset, data } => self.write(*file, *offset as usize, data),
            Op::Rename { from, to } => {
                if let Some(file) = self.names.remove(from) {
                    self.names.insert(to.clone(), file);
                }
            }
            Op::Remove { path } => drop(self.names.remove(path)),
            Op::Sync { .. } | Op::FailedSync { .. } | Op::SyncDir { .. } | Op::Mark { .. } => {}
        }
    }

    pub(super) fn write(&mut self, file: usize, offset: usize, data: &[u8]) {
        let bytes = Arc::make_mut(self.files.entry(file).or_default());
        if bytes.len() < offset + data.len() {
            bytes.resize(offset + data.len(), 0);
        }
        bytes[offset..offset + data.len()].copy_from_slice(data);
    }

    pub(super) fn length(&self, file: usize) -> u64 {
        self.files.get(&file).map_or(0, |bytes| bytes.len() as u64)
    }

    pub(super) fn file_at(&self, path: &Path) -> io::Result<usize> {
        let not_found = || io::Error::new(io::ErrorKind::NotFound, path.display().to_string());
        self.names.get(path).copied().ok_or_else(not_found)
    }

    pub fn of(&self, path: &Path) -> Option<&Arc<Vec<u8>>> {
        self.files.get(self.names.get(path)?)
    }
}
