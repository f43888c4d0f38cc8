//! A small in-memory file system, for tests that fill a disk.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use tempfile::TempDir;

/// A tmpfs mount that is unmounted when dropped.
pub struct SmallDisk {
    path: PathBuf,
    /// The mount point, if it is a temporary directory that this disk owns.
    _dir: Option<TempDir>,
}

impl SmallDisk {
    /// Mounts a disk in a new temporary directory. Returns `None` if this process may not mount one.
    pub fn new(size: &str) -> Option<SmallDisk> {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut disk = SmallDisk::at(dir.path(), size)?;
        disk._dir = Some(dir);
        Some(disk)
    }

    /// Like `new`, at the given path.
    pub fn at(path: &Path, size: &str) -> Option<SmallDisk> {
        std::fs::create_dir_all(path).expect("a directory");
        let options = format!("size={size}");
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", &options, "tmpfs"]).arg(path);
        let is_mounted = mount
            .stderr(Stdio::null())
            .status()
            .is_ok_and(|status| status.success());
        is_mounted.then(|| SmallDisk {
            path: path.to_path_buf(),
            _dir: None,
        })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn grow(&self, size: &str) {
        let options = format!("remount,size={size}");
        let status = Command::new("mount")
            .args(["-o", &options])
            .arg(&self.path)
            .status();
        assert!(
            status.is_ok_and(|status| status.success()),
            "a mounted tmpfs can grow"
        );
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.path).status();
    }
}
