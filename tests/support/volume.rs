//! A volume of a fixed size for a member with a memory limit: an ext4 image on a loop device.
//!
//! A tmpfs would not do, because its files count against the cgroup of their writer and cannot be reclaimed.
//! For the same reason the test process allocates the whole image, which is usually on a tmpfs itself.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::fs::{FallocateFlags, fallocate};

/// A mounted image that is unmounted when dropped.
pub struct Volume {
    path: PathBuf,
}

impl Volume {
    /// Mounts an empty volume of this many MiB at `path`. Its image is a sibling of `path`.
    pub fn at(path: &Path, mib: u64) -> Volume {
        Volume::with_image(path, mib, &path.with_extension("img"))
    }

    /// Like [`Volume::at`], and creates the image at `image`.
    pub fn with_image(path: &Path, mib: u64, image: &Path) -> Volume {
        std::fs::create_dir_all(path).unwrap();
        let file = File::create(image).unwrap();
        file.set_len(mib << 20).unwrap();
        let format = ["-q", "-m0", "-b4096", "-N4096", "-O^has_journal"];
        run(Command::new("mkfs.ext4").args(format).arg(image));
        fallocate(&file, FallocateFlags::empty(), 0, mib << 20).expect("cannot allocate the image");
        run(Command::new("mount")
            .arg("-oloop,noinit_itable")
            .arg(image)
            .arg(path));
        let volume = Volume { path: path.into() };
        std::fs::remove_dir(path.join("lost+found")).unwrap();
        volume
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.path).status();
    }
}

fn run(command: &mut Command) {
    let output = command.output();
    assert!(
        output.as_ref().is_ok_and(|output| output.status.success()),
        "this test needs root, mkfs.ext4 and loop devices: {command:?}: {output:?}"
    );
}
