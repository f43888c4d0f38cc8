//! Identifies the page cache of a volume. Writes that were not synced survive a process, but may not survive
//! a reboot, or a volume that fails and is mounted again.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;

/// A line that differs for each boot of the machine.
pub(super) fn boot_id() -> Option<String> {
    let id = if cfg!(target_os = "macos") {
        // Calling `sysctlbyname` would need `unsafe`.
        let output = Command::new("/usr/sbin/sysctl")
            .args(["-n", "kern.bootsessionuuid"])
            .output();
        String::from_utf8(output.ok().filter(|output| output.status.success())?.stdout).ok()
    } else {
        std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()
    };
    id.filter(|id| !id.trim().is_empty())
}

/// A text that changes if the file system of `path` is mounted again. If the system has no better ID, it is
/// the device number, and only the state's digest and checksums show a loss.
pub(super) fn mount_id(path: &Path) -> Option<String> {
    let device = std::fs::metadata(path).ok()?.dev();
    #[cfg(target_os = "linux")]
    if let Some(id) = linux::superblock_id(device).or_else(|| linux::mount_point_id(path)) {
        return Some(format!("device {device} {id}"));
    }
    Some(format!("device {device}"))
}

#[cfg(target_os = "linux")]
mod linux {
    use rustix::fs::{AtFlags, CWD, StatxFlags, major, minor, statx};

    use super::*;

    /// `STATX_MNT_ID_UNIQUE`, since Linux 6.8. Earlier kernels return an ID that they may reuse.
    const UNIQUE_MOUNT_ID: StatxFlags = StatxFlags::from_bits_retain(0x4000);

    /// These file systems create a directory in sysfs when a device is first mounted, and sysfs does not
    /// reuse inode numbers. A bind mount has the same ID, so a container that restarts keeps its state.
    pub fn superblock_id(device: u64) -> Option<String> {
        let link = std::fs::read_link(format!("/sys/dev/block/{}:{}", major(device), minor(device))).ok()?;
        let name = link.file_name()?;
        ["ext4", "xfs", "f2fs"].into_iter().find_map(|kind| {
            let dir = std::fs::metadata(Path::new("/sys/fs").join(kind).join(name)).ok()?;
            Some(format!("{kind} {}", dir.ino()))
        })
    }

    /// This also changes with each new container, which costs a needless rebuild.
    pub fn mount_point_id(path: &Path) -> Option<String> {
        let status = statx(CWD, path, AtFlags::empty(), StatxFlags::MNT_ID | UNIQUE_MOUNT_ID).ok()?;
        Some(format!("mount {}", status.stx_mnt_id))
    }
}
