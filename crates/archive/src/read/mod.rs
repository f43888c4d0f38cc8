//! Reads an archive. Everything here blocks, so it must run on a thread for blocking work.
//!
//! Files are downloaded a few at a time ahead of their use, because an extraction may need thousands of small
//! segments. Each file is verified completely before any of its contents are used.

pub mod checkpoint;
mod extract;
mod history;
mod output;
mod replay;
mod target;
mod users;
pub mod verify;

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use anyhow::{Context, Result};
use tokio::runtime::Handle;

pub use self::extract::Request;
pub use self::history::Query;
pub use self::output::Output;
pub use self::replay::{Digests, digest_of, live_keys};
pub use self::target::Target;
pub use self::users::Users;
use super::base::BaseReader;
use super::coverage::Coverage;
use super::damage::Damage;
use super::fingerprint::Digest;
use super::location::Location;
use super::names::{BaseName, SegmentName};
use super::segment::{Segment, StoredSegment};
use super::timeline::Timeline;
use super::{Archive, envelope};
use crate::backup::Backup;

/// Limits on the files that are downloaded ahead of their use.
const PREFETCH_FILES: usize = 16;
const PREFETCH_BYTES: u64 = 32 << 20;

/// Reads a location.
#[derive(Clone, Copy)]
pub struct Reader<'a> {
    pub archive: &'a Archive,
    pub location: &'a Location,
    /// Receives the current step, and the number of its finished and total files.
    pub progress: &'a dyn Fn(&str, usize, usize),
    /// The directory for temporary files.
    pub scratch: &'a Path,
}

/// Reads the files of one timeline.
struct TimelineReader<'a> {
    reader: Reader<'a>,
    timeline: &'a Timeline,
    coverage: Coverage<'a>,
}

impl<'a> Reader<'a> {
    fn of(self, timeline: &'a Timeline) -> Result<TimelineReader<'a>> {
        timeline.key_mismatch.clone().map_or(Ok(()), Err)?;
        Ok(TimelineReader {
            reader: self,
            timeline,
            coverage: Coverage::of(timeline),
        })
    }

    /// Returns files, given their paths and sizes.
    fn fetch(
        self,
        step: &'static str,
        files: Vec<(String, u64)>,
    ) -> impl Iterator<Item = Result<envelope::File>> {
        let total = files.len();
        let mut files = files.into_iter();
        let mut downloads = VecDeque::new();
        let mut pending_bytes = 0;
        (0..total).map(move |done| {
            (self.progress)(step, done, total);
            while downloads.len() < PREFETCH_FILES
                && pending_bytes < PREFETCH_BYTES
                && let Some((path, bytes)) = files.next()
            {
                let archive = self.archive.clone();
                downloads.push_back((tokio::spawn(async move { archive.read(&path).await }), bytes));
                pending_bytes += bytes;
            }
            let (download, bytes) = downloads.pop_front().expect("one download per file");
            pending_bytes -= bytes;
            Handle::current().block_on(download)?
        })
    }
}

impl TimelineReader<'_> {
    fn segments(
        &self,
        step: &'static str,
        names: Vec<SegmentName>,
    ) -> impl Iterator<Item = Result<StoredSegment>> {
        let timeline = self.timeline;
        let size = |name| timeline.segments.get(name).copied().unwrap_or(0);
        let files = names
            .iter()
            .map(|name| (name.path(timeline.id), size(name)))
            .collect();
        self.reader.fetch(step, files).zip(names).map(|(file, name)| {
            let segment = Segment::decode(timeline.id, name, file?)?;
            timeline.check_predecessor(&segment)?;
            Ok(segment)
        })
    }

    fn segment(&self, step: &'static str, name: SegmentName) -> Result<StoredSegment> {
        self.segments(step, vec![name])
            .next()
            .expect("one result per name")
    }

    /// Writes the backup that a base contains. Returns the checksums of its manifest and its parts.
    fn copy_base(&self, base: BaseName, out: &mut impl Write) -> Result<Vec<Digest>> {
        let timeline = self.timeline;
        let size = |file| timeline.base_files.get(&file).copied().unwrap_or(0);
        let files = [base.manifest()].into_iter().chain(timeline.parts(base));
        let files: Vec<(String, u64)> = files.map(|file| (file.path(timeline.id), size(file))).collect();
        let mut backup = BaseReader::new(timeline.id, base);
        let mut checksums = Vec::new();
        for (file, (path, _)) in self.reader.fetch("reading a base", files.clone()).zip(files) {
            let file = file?;
            if !checksums.is_empty() {
                backup.add(&path, &file.contents, out)?;
            }
            checksums.push(file.checksum);
        }
        backup.finish()?;
        Ok(checksums)
    }

    /// Downloads a base to a temporary file. Also returns the checksums of its files.
    fn open_base(&self, base: BaseName) -> Result<(Backup, Vec<Digest>)> {
        let mut file = temporary_file(self.reader.scratch)?;
        let checksums = self.copy_base(base, &mut file)?;
        let backup = Backup::from_file(file, true).map_err(|error| self.damaged(base, error))?;
        Ok((backup, checksums))
    }

    /// The error for a base whose backup is invalid.
    fn damaged(&self, base: BaseName, cause: impl std::fmt::Display) -> Damage {
        Damage::corrupt(&base.manifest().path(self.timeline.id), cause)
    }
}

/// Creates a file that is deleted when it is closed, so that no decrypted data is left behind.
pub(crate) fn temporary_file(directory: &Path) -> Result<File> {
    let path = directory.join(format!(".pontoon-{:016x}", rand::random::<u64>()));
    let create = || -> io::Result<File> {
        let file = File::options()
            .read(true)
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path)?;
        std::fs::remove_file(&path)?;
        Ok(file)
    };
    create().with_context(|| format!("cannot create a temporary file in {}", directory.display()))
}
