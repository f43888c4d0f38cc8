//! A log file with rotation. A full file is renamed with a timestamp, and a new one is started. Rotated files
//! are compressed and removed in the background, as configured.

use std::fs::{File, OpenOptions, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use flate2::Compression;
use flate2::write::GzEncoder;
use parking_lot::Mutex;

use crate::config::Rotation;
use crate::process::umask;

/// A log file. Each write should be one line, so that no rotation splits it.
pub struct LogFile {
    path: PathBuf,
    rotation: Option<Rotation>,
    /// The most permissions that its files may have.
    max_mode: u32,
    /// `None` if the next write must open the file.
    current: Option<Current>,
    /// Held while rotated files are pruned.
    pruning: Arc<Mutex<()>>,
}

struct Current {
    file: File,
    bytes: u64,
    /// Its device and inode.
    id: (u64, u64),
}

impl Current {
    fn open(path: &Path, max_mode: u32) -> io::Result<Current> {
        if let Some(dir) = path.parent() {
            std::fs::create_dir_all(dir)?;
        }
        let file = open_shared(path, OpenOptions::new().append(true), max_mode)?;
        let metadata = file.metadata()?;
        Ok(Current {
            file,
            bytes: metadata.len(),
            id: (metadata.dev(), metadata.ino()),
        })
    }

    /// Appends all or nothing, because a JSON parser stops at a line that a full volume has truncated.
    fn append(&mut self, lines: &[u8]) -> io::Result<()> {
        let before = self.file.metadata()?.len();
        if let Err(error) = self.file.write_all(lines) {
            // A pipe cannot be truncated.
            let _ = self.file.set_len(before);
            return Err(error);
        }
        self.bytes += lines.len() as u64;
        Ok(())
    }

    /// Whether another process has moved or deleted the file, as logrotate does.
    fn has_left(&self, path: &Path) -> bool {
        match std::fs::metadata(path) {
            Ok(metadata) => (metadata.dev(), metadata.ino()) != self.id,
            Err(error) => error.kind() == ErrorKind::NotFound,
        }
    }
}

impl LogFile {
    /// Opens the file for appending, and creates it if necessary. Neither a full volume nor a named pipe
    /// without a reader prevents the start.
    pub fn open(path: &Path, rotation: Option<Rotation>, max_mode: u32) -> io::Result<LogFile> {
        let is_pipe = std::fs::metadata(path).is_ok_and(|file| file.file_type().is_fifo());
        let current = match (!is_pipe).then(|| Current::open(path, max_mode)).transpose() {
            Err(error) if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => None,
            opened => opened?,
        };
        Ok(LogFile {
            path: path.to_path_buf(),
            // A pipe or a device such as /dev/stdout must not be renamed.
            rotation: rotation
                .filter(|_| std::fs::symlink_metadata(path).map_or(true, |file| file.is_file())),
            max_mode,
            current,
            pruning: Arc::default(),
        })
    }

    fn begin_next(&self, rotation: &Rotation) -> io::Result<Current> {
        match std::fs::rename(&self.path, rotated_name(&self.path, SystemTime::now())) {
            // A missing file is not an error: another process has moved it.
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let next = Current::open(&self.path, self.max_mode)?;
        let path = self.path.clone();
        let rotation = rotation.clone();
        let pruning = self.pruning.clone();
        let max_mode = self.max_mode;
        let prune = move || {
            let _guard = pruning.lock();
            // Failures are retried at the next rotation.
            let _ = prune(&path, &rotation, max_mode, SystemTime::now());
        };
        let _ = std::thread::Builder::new()
            .name("log-files".to_string())
            .spawn(prune);
        Ok(next)
    }
}

impl Write for LogFile {
    /// Rotates the file first if the line does not fit.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut current = self
            .current
            .take()
            .filter(|current| !current.has_left(&self.path))
            .map_or_else(|| Current::open(&self.path, self.max_mode), Ok)?;
        if let Some(rotation) = &self.rotation
            && current.bytes > 0
            && current.bytes + line.len() as u64 > rotation.bytes
        {
            // If rotation fails, keep writing to the full file. The next line retries.
            current = self.begin_next(rotation).unwrap_or(current);
        }
        let current = self.current.insert(current);
        current.append(line)?;
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Opens or creates a file. A new one follows the inherited umask, so that a log collector can read it.
fn open_shared(path: &Path, options: &mut OpenOptions, max_mode: u32) -> io::Result<File> {
    let is_new = !path.exists();
    let file = options.create(true).mode(max_mode).open(path)?;
    let metadata = file.metadata()?;
    let mode = metadata.permissions().mode();
    // Some file systems have no permissions, and the file may have another owner.
    if is_new {
        let _ = umask::share_file(&file, max_mode);
    } else if metadata.is_file() && mode & 0o666 & !max_mode != 0 {
        let _ = file.set_permissions(Permissions::from_mode(mode & max_mode));
    }
    Ok(file)
}

/// `a.log` becomes `a-2026-01-02T03-04-05.678.log`, as in etcd.
fn rotated_name(path: &Path, time: SystemTime) -> PathBuf {
    let time = jiff::Timestamp::try_from(time).unwrap_or_default();
    let time = time.strftime("%Y-%m-%dT%H-%M-%S%.3f");
    let (stem, extension) = parts(path);
    path.with_file_name(format!("{stem}-{time}{extension}"))
}

/// The name without its extension, and the extension with its dot.
fn parts(path: &Path) -> (String, String) {
    let text = |part: Option<&std::ffi::OsStr>| part.unwrap_or_default().to_string_lossy().into_owned();
    let extension = match text(path.extension()) {
        extension if extension.is_empty() => extension,
        extension => format!(".{extension}"),
    };
    (text(path.file_stem()), extension)
}

/// Removes rotated files that exceed the count or age limit, and compresses the rest.
fn prune(path: &Path, rotation: &Rotation, max_mode: u32, now: SystemTime) -> io::Result<()> {
    for (newer, file) in rotated_files(path)?.into_iter().enumerate() {
        let age = now
            .duration_since(std::fs::metadata(&file)?.modified()?)
            .unwrap_or_default();
        let exceeds_count = rotation.keep.is_some_and(|keep| newer >= keep);
        if exceeds_count || rotation.keep_for.is_some_and(|limit| age > limit) {
            std::fs::remove_file(&file)?;
        } else if rotation.compress && file.extension().is_none_or(|extension| extension != "gz") {
            compress(&file, max_mode)?;
        }
    }
    Ok(())
}

/// Lists the rotated files, newest first.
fn rotated_files(path: &Path) -> io::Result<Vec<PathBuf>> {
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    let (stem, extension) = parts(path);
    let mut names = Vec::new();
    for entry in std::fs::read_dir(dir.unwrap_or(Path::new(".")))? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        let plain = name.strip_suffix(".gz").unwrap_or(&name);
        let time = plain
            .strip_prefix(&stem)
            .and_then(|rest| rest.strip_suffix(&extension));
        // Skip unrelated files that only share the name's prefix.
        if time.is_some_and(|time| time.len() == "-2026-01-02T03-04-05.678".len() && time.starts_with("-2")) {
            names.push(name);
        }
    }
    names.sort_unstable_by(|a, b| b.cmp(a));
    Ok(names.into_iter().map(|name| path.with_file_name(name)).collect())
}

fn compress(file: &Path, max_mode: u32) -> io::Result<()> {
    let mut name = file.as_os_str().to_os_string();
    name.push(".gz");
    let part = file.with_extension("part");
    let compressed = open_shared(&part, OpenOptions::new().write(true).truncate(true), max_mode)?;
    let mut encoder = GzEncoder::new(compressed, Compression::default());
    io::copy(&mut File::open(file)?, &mut encoder)?;
    encoder.finish()?;
    std::fs::rename(part, name)?;
    std::fs::remove_file(file)
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::time::Duration;

    use super::*;

    fn rotation(keep: usize, compress: bool) -> Rotation {
        Rotation {
            bytes: 10,
            keep_for: None,
            keep: Some(keep),
            compress,
        }
    }

    /// The sorted names of all files in the directory.
    fn names(dir: &Path) -> Vec<String> {
        let mut names: Vec<String> = std::fs::read_dir(dir)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().to_string_lossy().into_owned())
            .collect();
        names.sort();
        names
    }

    #[test]
    fn rotated_file_name_has_a_timestamp() {
        let time = SystemTime::UNIX_EPOCH + Duration::from_millis(1_234);
        assert_eq!(
            rotated_name(Path::new("/var/log/a.log"), time),
            Path::new("/var/log/a-1970-01-01T00-00-01.234.log")
        );
        assert_eq!(
            rotated_name(Path::new("a"), time),
            Path::new("a-1970-01-01T00-00-01.234")
        );
    }

    #[test]
    fn rotation_keeps_lines_whole_and_files_within_the_limit() {
        let dir = tempfile::TempDir::new().unwrap();
        let path = dir.path().join("a.log");
        let mut log = LogFile::open(&path, Some(rotation(9, false)), 0o666).unwrap();
        log.write_all(b"123456\n").unwrap();
        log.write_all(b"78\n").unwrap();
        assert_eq!(
            names(dir.path()),
            ["a.log"],
            "a file exactly at the limit is not rotated"
        );
        log.write_all(b"9\n").unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"9\n");
        assert_eq!(rotated_files(&path).unwrap().len(), 1);
        // A deleted file is recreated.
        std::fs::remove_file(&path).unwrap();
        log.write_all(b"123456789\n").unwrap();
        log.write_all(b"9\n").unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"9\n");
        // After a restart, lines are appended to the same file.
        let mut log = LogFile::open(&path, None, 0o666).unwrap();
        log.write_all(b"a line longer than ten bytes\n").unwrap();
        assert!(std::fs::read(&path).unwrap().starts_with(b"9\na line"));
    }

    #[test]
    fn moved_or_deleted_file_is_recreated() {
        let dir = tempfile::TempDir::new().unwrap();
        let path = dir.path().join("a.log");
        let mut log = LogFile::open(&path, None, 0o666).unwrap();
        std::fs::rename(&path, dir.path().join("a.log.1")).unwrap();
        log.write_all(b"1\n").unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"1\n");
        std::fs::remove_file(&path).unwrap();
        log.write_all(b"2\n").unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"2\n");
    }

    #[test]
    fn prune_keeps_and_compresses_the_newest_files() {
        let dir = tempfile::TempDir::new().unwrap();
        let path = dir.path().join("a.log");
        let at = |seconds: u64| SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000 + seconds);
        for seconds in 0..3 {
            std::fs::write(rotated_name(&path, at(seconds)), format!("{seconds}")).unwrap();
        }
        for other in ["a.log", "a-notes.log", "ab.log"] {
            std::fs::write(dir.path().join(other), "mine").unwrap();
        }
        prune(&path, &rotation(2, true), 0o666, SystemTime::now()).unwrap();
        let left = rotated_files(&path).unwrap();
        assert_eq!(left.len(), 2, "{left:?}");
        let mut newest = String::new();
        flate2::read::GzDecoder::new(File::open(&left[0]).unwrap())
            .read_to_string(&mut newest)
            .unwrap();
        assert_eq!(newest, "2");
        assert_eq!(names(dir.path()).len(), 5);
    }

    #[test]
    fn prune_removes_expired_files() {
        let dir = tempfile::TempDir::new().unwrap();
        let path = dir.path().join("a.log");
        std::fs::write(rotated_name(&path, SystemTime::now()), "old").unwrap();
        let rotation = Rotation {
            keep_for: Some(Duration::from_secs(60)),
            ..rotation(9, false)
        };
        prune(&path, &rotation, 0o666, SystemTime::now()).unwrap();
        assert_eq!(rotated_files(&path).unwrap().len(), 1);
        prune(
            &path,
            &rotation,
            0o666,
            SystemTime::now() + Duration::from_secs(61),
        )
        .unwrap();
        assert_eq!(rotated_files(&path).unwrap().len(), 0);
    }
}
