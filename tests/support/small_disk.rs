//! A small in-memory file system, for tests that fill a disk.

use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

/// A tmpfs mount that is unmounted when dropped.
pub struct SmallDisk {
    path: PathBuf,
    /// The mount point, if it is a temporary directory that this disk owns.
    _dir: Option<TempDir>,
}

impl SmallDisk {
    /// Mounts a disk in a new temporary directory. Panics if this process is not allowed to mount.
    pub fn new(size: &str) -> SmallDisk {
        let dir = tempfile::tempdir().unwrap();
        let mut disk = SmallDisk::at(dir.path(), size);
        disk._dir = Some(dir);
        disk
    }

    /// Like `new`, at the given path.
    pub fn at(path: &Path, size: &str) -> SmallDisk {
        std::fs::create_dir_all(path).unwrap();
        let options = format!("size={size}");
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", &options, "tmpfs"]).arg(path);
        let output = mount.output().expect("this test needs mount");
        assert!(
            output.status.success(),
            "this test needs root to mount a tmpfs: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        SmallDisk {
            path: path.to_path_buf(),
            _dir: None,
        }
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
            "cannot resize the tmpfs"
        );
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.path).status();
    }
}
