//! The space of a simulated disk.
//!
//! As on a real file system, a file counts once however many names it has, and it keeps its space until it has
//! neither a name nor an open handle.

use std::collections::BTreeMap;
use std::io;

use super::disk::{Disk, Op};

#[derive(Default)]
pub(super) struct Space {
    /// The size of the disk. `None` means no limit.
    pub capacity: Option<u64>,
    /// The files that take space.
    files: BTreeMap<usize, Allocation>,
    /// The sum over `files`.
    used: u64,
    /// The sizes of the files that take space without having contents.
    placeholders: BTreeMap<usize, u64>,
}

#[derive(Default)]
struct Allocation {
    bytes: u64,
    /// The names and the open handles.
    references: usize,
}

impl Space {
    /// The space that `disk` takes after a crash, when no file is open.
    pub fn after_crash(&self, disk: &Disk) -> Space {
        let mut space = Space {
            capacity: self.capacity,
            ..Space::default()
        };
        for file in disk.names.values().copied() {
            space.hold(file);
            space.grow(file, disk.length(file));
            if let Some(bytes) = self.placeholders.get(&file) {
                space.grow_placeholder(file, *bytes);
            }
        }
        space
    }

    pub fn used(&self) -> u64 {
        self.used
    }

    /// Whether the disk has room for `file` to grow to `length`.
    pub fn has_room(&self, file: usize, length: u64) -> bool {
        let growth = length.saturating_sub(self.files[&file].bytes);
        growth == 0
            || self
                .capacity
                .is_none_or(|capacity| self.used + growth <= capacity)
    }

    pub fn free(&self) -> io::Result<u64> {
        let capacity = self.capacity.ok_or(io::ErrorKind::Unsupported)?;
        Ok(capacity.saturating_sub(self.used))
    }

    /// Accounts for an operation that is about to be applied to `disk`.
    pub fn apply(&mut self, op: &Op, disk: &Disk) {
        match op {
            Op::Create { file, .. } => self.hold(*file),
            Op::Write { file, offset, data } => self.grow(*file, offset + data.len() as u64),
            Op::Remove { path } | Op::Rename { to: path, .. } => {
                if let Some(file) = disk.names.get(path) {
                    self.release(*file);
                }
            }
            Op::Sync { .. } | Op::FailedSync { .. } | Op::SyncDir { .. } | Op::Mark { .. } => {}
        }
    }

    pub fn hold(&mut self, file: usize) {
        self.files.entry(file).or_default().references += 1;
    }

    pub fn release(&mut self, file: usize) {
        let allocation = self.allocation(file);
        allocation.references -= 1;
        if allocation.references == 0 {
            self.used -= allocation.bytes;
            self.files.remove(&file);
        }
    }

    pub fn grow_placeholder(&mut self, file: usize, length: u64) {
        self.grow(file, length);
        self.placeholders.insert(file, self.files[&file].bytes);
    }

    fn grow(&mut self, file: usize, length: u64) {
        let allocation = self.allocation(file);
        let growth = length.saturating_sub(allocation.bytes);
        allocation.bytes += growth;
        self.used += growth;
    }

    fn allocation(&mut self, file: usize) -> &mut Allocation {
        self.files
            .get_mut(&file)
            .expect("the file has a name or a handle")
    }
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;
    use std::path::Path;

    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use crate::storage::fs::{File, Fs, SimFs};

    fn write(fs: &SimFs, path: &str, bytes: usize) -> Box<dyn File> {
        let file = fs.create(Path::new(path)).unwrap();
        file.write_at(0, &vec![1; bytes]).unwrap();
        file
    }

    #[test]
    fn file_counts_once_until_its_last_name_and_handle_are_gone() {
        let fs = SimFs::default();
        let file = write(&fs, "a", 100);
        fs.link(Path::new("a"), Path::new("b")).unwrap();
        assert_eq!(fs.used(), 100);
        fs.remove(Path::new("a")).unwrap();
        write(&fs, "c", 7);
        fs.rename(Path::new("c"), Path::new("b")).unwrap();
        assert_eq!(fs.used(), 107);
        assert_eq!(fs.after_kill().used(), 7);
        drop(file);
        assert_eq!(fs.used(), 7);
    }

    #[test]
    fn write_past_the_capacity_fails_and_is_recorded() {
        let fs = SimFs::default();
        fs.set_capacity(Some(100));
        let file = write(&fs, "a", 100);
        file.write_at(99, &[2]).unwrap();
        assert_eq!(fs.overflow(), None);
        assert_eq!(
            file.write_at(100, &[2]).unwrap_err().kind(),
            ErrorKind::StorageFull
        );
        assert_eq!(fs.after_kill().overflow(), Some("a".into()));
    }

    #[test]
    fn placeholder_never_shrinks_and_survives_a_power_cut() {
        let fs = SimFs::default();
        fs.record();
        fs.set_capacity(Some(100));
        let path = Path::new("dir/db");
        fs.create(path).unwrap();
        fs.sync_dir(Path::new("dir")).unwrap();
        fs.grow_placeholder(path, 60).unwrap();
        fs.grow_placeholder(path, 10).unwrap();
        assert!(fs.grow_placeholder(path, 101).is_err());
        let fs = fs.after_power_cut(&mut StdRng::seed_from_u64(1));
        assert_eq!(fs.free_bytes(path).unwrap(), 40);
        fs.remove(path).unwrap();
        assert_eq!(fs.used(), 0);
    }
}
