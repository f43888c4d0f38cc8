//! Slow and hung disks for the members of `pontoon cluster`.
//!
//! Such a member runs on a [`FaultyFs`], which delays or blocks each sync of the log, the snapshots and the
//! value files. Reads and writes pass, as they would through the page cache. The storage engine does not use
//! [`Fs`], so its own flushes are not affected.
//!
//! The supervisor sends each new [`DiskState`] as a line of JSON to the member's stdin. There is no other way
//! to set it, so no client can inject a fault.

use std::io::{self, BufRead};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use pontoon_cli::tools::cluster::playground::{DiskMode, DiskState};
use pontoon_store::storage::fs::{File, Fs, RealFs};
use rustix::process::{Signal, getpid, kill_process};

/// Puts this process, a member, under the control of its supervisor. Returns the file system to run on.
///
/// The member shuts down when its stdin ends, which means that the supervisor has exited.
pub fn follow_supervisor() -> Arc<dyn Fs> {
    let gate = Arc::new(SyncGate::default());
    let fs = Arc::new(FaultyFs { gate: gate.clone() });
    std::thread::spawn(move || {
        // A read error counts as the end of the input.
        let lines = io::stdin().lock().lines().map_while(Result::ok);
        for state in lines.filter_map(|line| serde_json::from_str(&line).ok()) {
            gate.set(state);
        }
        // A graceful shutdown syncs the log, so it would never finish on a hung disk.
        gate.set(DiskState::default());
        let _ = kill_process(getpid(), Signal::TERM);
    });
    fs
}

/// Holds back syncs according to the current state.
#[derive(Default)]
struct SyncGate {
    state: Mutex<DiskState>,
    changed: Condvar,
}

impl SyncGate {
    fn set(&self, state: DiskState) {
        *self.state.lock() = state;
        self.changed.notify_all();
    }

    /// Blocks until a sync may proceed. A new state also applies to syncs that are already waiting.
    fn wait(&self) {
        let started = Instant::now();
        let mut state = self.state.lock();
        loop {
            let remaining = Duration::from_millis(state.ms).saturating_sub(started.elapsed());
            match state.mode {
                DiskMode::Hung => self.changed.wait(&mut state),
                DiskMode::Slow if !remaining.is_zero() => _ = self.changed.wait_for(&mut state, remaining),
                DiskMode::Ok | DiskMode::Slow => return,
            }
        }
    }
}

/// The real file system, with every sync behind a gate.
struct FaultyFs {
    gate: Arc<SyncGate>,
}

impl FaultyFs {
    fn wrap(&self, file: Box<dyn File>) -> Box<dyn File> {
        let gate = self.gate.clone();
        Box::new(FaultyFile { file, gate })
    }
}

impl Fs for FaultyFs {
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        // It syncs the parent directory.
        self.gate.wait();
        RealFs.create_dir_all(dir)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        RealFs.list(dir)
    }

    fn list_dirs(&self, dir: &Path) -> io::Result<Vec<String>> {
        RealFs.list_dirs(dir)
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn File>> {
        Ok(self.wrap(RealFs.create(path)?))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn File>> {
        Ok(self.wrap(RealFs.open(path)?))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        RealFs.rename(from, to)
    }

    fn link(&self, path: &Path, other: &Path) -> io::Result<()> {
        RealFs.link(path, other)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        RealFs.remove(path)
    }

    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        RealFs.remove_dir_all(dir)
    }

    fn exclusive_bytes(&self, path: &Path) -> io::Result<u64> {
        RealFs.exclusive_bytes(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.gate.wait();
        RealFs.sync_dir(dir)
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        RealFs.free_bytes(path)
    }
}

struct FaultyFile {
    file: Box<dyn File>,
    gate: Arc<SyncGate>,
}

impl File for FaultyFile {
    fn length(&self) -> io::Result<u64> {
        self.file.length()
    }

    fn read_at(&self, offset: u64, length: usize) -> io::Result<Bytes> {
        self.file.read_at(offset, length)
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.file.write_at(offset, data)
    }

    fn allocate(&self, length: u64) -> io::Result<()> {
        self.file.allocate(length)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.gate.wait();
        self.file.sync_data()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn syncs_are_delayed_or_blocked_until_the_disk_is_healed() {
        let dir = tempfile::tempdir().unwrap();
        let gate = Arc::new(SyncGate::default());
        let fs = FaultyFs { gate: gate.clone() };
        let file = fs.create(&dir.path().join("log")).unwrap();

        let mode = DiskMode::Slow;
        gate.set(DiskState { mode, ms: 40 });
        let started = Instant::now();
        file.sync_data().unwrap();
        fs.sync_dir(dir.path()).unwrap();
        assert!(started.elapsed() >= Duration::from_millis(80));

        let mode = DiskMode::Hung;
        gate.set(DiskState { mode, ms: 0 });
        file.write_at(0, b"entry").unwrap();
        let (sender, synced) = mpsc::channel();
        std::thread::spawn(move || sender.send(file.sync_data().is_ok()));
        assert!(synced.recv_timeout(Duration::from_millis(100)).is_err());
        gate.set(DiskState::default());
        assert_eq!(synced.recv_timeout(Duration::from_secs(20)), Ok(true));
    }
}
