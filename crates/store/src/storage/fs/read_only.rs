//! A read-only view of the file system, so that tools can inspect a data directory using code that normally
//! writes to it.

use std::io;
use std::path::Path;

use bytes::Bytes;
use parking_lot::Mutex;

use super::{File, Fs, RealFile, RealFs};

/// The real file system, read-only. Writes are ignored, and new files exist only in memory until they are
/// closed.
#[derive(Debug, Clone, Copy, Default)]
pub struct ReadOnlyFs;

impl Fs for ReadOnlyFs {
    fn create_dir_all(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        match RealFs.list(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            listed => listed,
        }
    }

    fn list_dirs(&self, dir: &Path) -> io::Result<Vec<String>> {
        RealFs.list_dirs(dir)
    }

    fn create(&self, _: &Path) -> io::Result<Box<dyn File>> {
        Ok(Box::new(MemoryFile::default()))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn File>> {
        Ok(Box::new(ReadOnlyFile(RealFile(std::fs::File::open(path)?))))
    }

    fn rename(&self, _: &Path, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn link(&self, _: &Path, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn remove(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn remove_dir_all(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn exclusive_bytes(&self, path: &Path) -> io::Result<u64> {
        RealFs.exclusive_bytes(path)
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        RealFs.free_bytes(path)
    }
}

struct ReadOnlyFile(RealFile);

impl File for ReadOnlyFile {
    fn length(&self) -> io::Result<u64> {
        self.0.length()
    }

    fn read_at(&self, offset: u64, length: usize) -> io::Result<Bytes> {
        self.0.read_at(offset, length)
    }

    fn write_at(&self, _: u64, _: &[u8]) -> io::Result<()> {
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }
}

#[derive(Default)]
struct MemoryFile(Mutex<Vec<u8>>);

impl File for MemoryFile {
    fn length(&self) -> io::Result<u64> {
        Ok(self.0.lock().len() as u64)
    }

    fn read_at(&self, offset: u64, length: usize) -> io::Result<Bytes> {
        let data = self.0.lock();
        let range = usize::try_from(offset)
            .ok()
            .and_then(|from| data.get(from..)?.get(..length));
        range
            .map(Bytes::copy_from_slice)
            .ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut data = self.0.lock();
        let from = usize::try_from(offset).map_err(io::Error::other)?;
        let end = from + bytes.len();
        if data.len() < end {
            data.resize(end, 0);
        }
        data[from..end].copy_from_slice(bytes);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_read_and_never_changed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        std::fs::write(&path, "as it was").unwrap();
        let file = ReadOnlyFs.open(&path).unwrap();
        file.write_at(0, b"changed").unwrap();
        assert_eq!(file.read_at(3, 6).unwrap(), "it was");
        ReadOnlyFs.remove(&path).unwrap();
        let new = ReadOnlyFs.create(&dir.path().join("new")).unwrap();
        new.write_at(2, b"xy").unwrap();
        assert_eq!(new.read_at(0, 4).unwrap(), &b"\0\0xy"[..]);
        assert!(new.read_at(3, 2).is_err());
        assert_eq!(ReadOnlyFs.list(dir.path()).unwrap(), ["file"]);
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "as it was");
    }
}
