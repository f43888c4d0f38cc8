//! Power cuts for the members of a cluster.
//!
//! Each data directory is an ext4 image on a loop device. A cut kills the process, shuts the file system down
//! without flushing its journal, and mounts the image again. That discards everything that was not synced. It
//! does not model a device that reorders writes or loses its cache.
//!
//! The member sees a new boot ID when it restarts. A test fails without root, loop devices, `mkfs.ext4` or
//! `python3`, because killing a process alone cannot reveal a missing fsync.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use super::cluster::{Cluster, PATIENCE};

/// The image is sparse.
const IMAGE_BYTES: u64 = 2 << 30;
/// `loop` releases the device on unmount. `noauto_da_alloc` turns off the flushes by which ext4 hides a
/// missing fsync before a rename or after a truncation.
const MOUNT_OPTIONS: &str = "loop,noauto_da_alloc,noinit_itable";

/// Shuts down the file system at `argv[1]` for each line of input. It unmounts at EOF, which also occurs when
/// the test is killed. It is a Python program because an ioctl in Rust needs `unsafe`.
const SWITCH: &str = r#"
import fcntl, os, struct, subprocess, sys
FS_IOC_SHUTDOWN, NOLOGFLUSH = 0x8004587D, 2
path = sys.argv[1]
try:
    print(flush=True)
    for _ in sys.stdin:
        assert os.path.ismount(path), "refusing to shut down the parent file system"
        directory = os.open(path, os.O_RDONLY)
        fcntl.ioctl(directory, FS_IOC_SHUTDOWN, struct.pack("I", NOLOGFLUSH))
        os.close(directory)
        print(flush=True)
finally:
    if os.path.ismount(path):
        subprocess.run(["umount", "--lazy", path])
"#;

/// A cluster whose members can lose power. Dropping it kills them, and releases all mounts and loop devices.
pub struct PoweredCluster {
    /// One for each member. Declared first, so that they are unmounted before their directory is removed.
    disks: Vec<LoopDisk>,
    pub cluster: Cluster,
}

impl PoweredCluster {
    /// Starts a cluster, and waits until every member serves.
    pub async fn start(size: usize, flags: &[&str]) -> PoweredCluster {
        let mut powered = PoweredCluster::prepare(size, flags).await;
        powered.cluster.start_all().await;
        powered
    }

    /// Creates the disks, but starts no member.
    pub async fn prepare(size: usize, flags: &[&str]) -> PoweredCluster {
        let cluster = Cluster::prepare(size, flags).await;
        let disks = cluster
            .members
            .iter()
            .map(|member| LoopDisk::create(&member.data_dir()));
        let disks = disks
            .collect::<Result<_, _>>()
            .unwrap_or_else(|why| panic!("this test needs root, loop devices, mkfs.ext4 and python3: {why}"));
        PoweredCluster { disks, cluster }
    }

    /// Cuts the power of these members at the same moment. They stay down until they are spawned again.
    pub fn cut(&mut self, members: &[usize]) {
        // A member that kept running would see I/O errors and react to them, which a real cut never allows.
        // SIGKILL takes effect on all threads at once, unlike SIGSTOP, while system calls may still be in
        // progress at the shutdown.
        for &member in members {
            let id = self.cluster.members[member]
                .process_id()
                .expect("the member is not running");
            let pid = Pid::from_raw(id as i32).unwrap();
            kill_process(pid, Signal::KILL).unwrap();
        }
        for &member in members {
            self.disks[member].shut_down();
        }
        for &member in members {
            self.cluster.kill(member);
            self.disks[member].remount();
            change_boot_id(&self.cluster.members[member].data_dir());
        }
    }
}

impl Drop for PoweredCluster {
    fn drop(&mut self) {
        (0..self.cluster.members.len()).for_each(|member| self.cluster.kill(member));
    }
}

/// A member compares the kernel's boot ID with the one that it stored. Only the stored one can be changed.
fn change_boot_id(data_dir: &Path) {
    let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
    let marker = data_dir.join("member/pontoon/running");
    if std::fs::read_to_string(&marker).is_ok_and(|stored| stored.starts_with(&boot_id)) {
        let mut file = File::create(marker).unwrap();
        let written = file.write_all(b"00000000-0000-4000-8000-000000000000\n");
        written.and_then(|()| file.sync_all()).unwrap();
    }
}

/// A mounted image. It is unmounted when dropped.
struct LoopDisk {
    image: PathBuf,
    path: PathBuf,
    /// Runs [`SWITCH`].
    switch: Child,
    confirmations: BufReader<ChildStdout>,
}

impl LoopDisk {
    /// Mounts a new, empty file system at `path`, or returns why this machine cannot.
    fn create(path: &Path) -> Result<LoopDisk, String> {
        let image = path.with_extension("img");
        std::fs::create_dir(path).unwrap();
        let sized = File::create(&image).and_then(|file| file.set_len(IMAGE_BYTES));
        sized.unwrap();
        run(Command::new("mkfs.ext4")
            .args(["-q", "-F", "-E", "lazy_journal_init=1"])
            .arg(&image))?;
        let mut python = Command::new("python3");
        python.args(["-c", SWITCH]).arg(path);
        // In its own process group it survives Ctrl-C, and can clean up.
        python
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .process_group(0);
        let mut switch = python.spawn().map_err(|error| format!("python3: {error}"))?;
        let mut disk = LoopDisk {
            confirmations: BufReader::new(switch.stdout.take().unwrap()),
            image,
            path: path.to_path_buf(),
            switch,
        };
        if !disk.is_confirmed() {
            return Err("python3 exited".to_string());
        }
        disk.mount()?;
        std::fs::remove_dir(path.join("lost+found")).unwrap();
        disk.check_that_cuts_lose_data();
        Ok(disk)
    }

    /// Without this check, a kernel that flushed on shutdown would make every test pass.
    fn check_that_cuts_lose_data(&mut self) {
        let probe = self.path.join("probe");
        let mut file = File::create(&probe).unwrap();
        let written = file.write_all(b"synced").and_then(|()| file.sync_all());
        written.and_then(|()| file.write_all(b", not synced")).unwrap();
        drop(file);
        self.shut_down();
        self.remount();
        assert_eq!(std::fs::read(&probe).expect("the probe was synced"), b"synced");
        std::fs::remove_file(probe).unwrap();
        File::open(&self.path).and_then(|dir| dir.sync_all()).unwrap();
    }

    fn is_confirmed(&mut self) -> bool {
        self.confirmations
            .read_line(&mut String::new())
            .is_ok_and(|read| read > 0)
    }

    fn shut_down(&mut self) {
        let requests = self.switch.stdin.as_mut().unwrap();
        let is_done = requests.write_all(b"\n").is_ok() && self.is_confirmed();
        assert!(is_done, "cannot shut down {}", self.path.display());
    }

    fn mount(&self) -> Result<(), String> {
        run(Command::new("mount")
            .args(["-t", "ext4", "-o", MOUNT_OPTIONS])
            .args([&self.image, &self.path]))
    }

    fn remount(&self) {
        let began = Instant::now();
        // A process that another test has just forked may still hold one of our files open.
        while let Err(why) = run(Command::new("umount").arg(&self.path)) {
            assert!(began.elapsed() < PATIENCE, "{why}");
            std::thread::sleep(Duration::from_millis(10));
        }
        // A mount namespace that another process has just created has a copy of the mount, which keeps the file
        // system shut down. Removing the mount point detaches such copies.
        std::fs::remove_dir(&self.path).unwrap();
        std::fs::create_dir(&self.path).unwrap();
        self.mount().unwrap();
    }
}

impl Drop for LoopDisk {
    fn drop(&mut self) {
        // `wait` closes the script's stdin first, which makes it unmount.
        let _ = self.switch.wait();
    }
}

fn run(command: &mut Command) -> Result<(), String> {
    match command.stdin(Stdio::null()).output() {
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => Err(format!(
            "{command:?}: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        )),
        Err(error) => Err(format!("{command:?}: {error}")),
    }
}
