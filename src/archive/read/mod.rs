//! Reads an archive. Everything here blocks, so it must run on a thread for blocking work.
//!
//! Files are downloaded a few at a time ahead of their use, because an extraction may need thousands of small
//! segments. Each file is verified completely before any of its contents are used.

mod extract;
mod history;
mod output;
mod target;
mod verify;

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use flate2::bufread::GzDecoder;
use tokio::runtime::Handle;

pub use self::history::Query;
pub use self::target::{Target, revision_bump, select_cluster};
use super::Archive;
use super::base::{Manifest, TrailingChecksum};
use super::catalog::Catalog;
use super::names::{BaseName, SegmentName};
use super::segment::{Batch, Segment};
use crate::backup::Backup;

/// Limits on the files that are downloaded ahead of their use.
const PREFETCH_FILES: usize = 16;
const PREFETCH_BYTES: u64 = 32 << 20;

/// Reads the files of one cluster.
pub struct Reader<'a> {
    pub archive: &'a Archive,
    pub catalog: &'a Catalog,
    /// Receives the current step, and the number of its finished and total files.
    pub progress: &'a dyn Fn(&str, usize, usize),
}

impl Reader<'_> {
    /// Returns the contents of files, given their paths and sizes.
    fn fetch(&self, step: &'static str, files: Vec<(String, u64)>) -> impl Iterator<Item = Result<Bytes>> {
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

    fn segments(&self, step: &'static str, names: Vec<SegmentName>) -> impl Iterator<Item = Result<Segment>> {
        let size = |name| self.catalog.segments.get(name).copied().unwrap_or(0);
        let files = names.iter().map(|name| (self.path(*name), size(name))).collect();
        self.fetch(step, files).zip(names).map(|(contents, name)| {
            Segment::decode(name, contents?).with_context(|| format!("{} is damaged", self.path(name)))
        })
    }

    /// Calls `visit` for each batch of a segment.
    fn for_each_batch(&self, segment: Segment, mut visit: impl FnMut(Batch) -> Result<()>) -> Result<()> {
        self.batches(segment).try_for_each(|batch| visit(batch?))
    }

    fn batches(&self, segment: Segment) -> impl Iterator<Item = Result<Batch>> {
        let path = self.path(segment.name);
        segment
            .batches()
            .map(move |batch| batch.with_context(|| format!("{path} is damaged")))
    }

    fn path(&self, segment: SegmentName) -> String {
        segment.path(self.catalog.cluster)
    }

    /// Returns the segment's predecessor if that file does not exist.
    fn missing_predecessor(&self, segment: &Segment) -> Option<SegmentName> {
        segment
            .previous
            .filter(|previous| !self.catalog.segments.contains_key(previous))
    }

    /// Writes the backup that a base contains, and verifies its checksum.
    fn copy_base(&self, base: BaseName, out: &mut impl Write) -> Result<()> {
        let cluster = self.catalog.cluster;
        let manifest = Handle::current().block_on(Manifest::read(self.archive, cluster, base))?;
        let files = (0..manifest.parts).map(|part| {
            let path = base.part(part).path(cluster);
            let bytes = self.catalog.base_files.get(&base.part(part));
            Ok((
                path.clone(),
                *bytes.with_context(|| format!("{path} is missing"))?,
            ))
        });
        let mut checksum = TrailingChecksum::default();
        let mut buffer = vec![0; 1 << 20];
        for (contents, part) in self
            .fetch("reading a base", files.collect::<Result<_>>()?)
            .zip(0..)
        {
            let contents = contents?;
            let mut decoder = GzDecoder::new(&contents[..]);
            let damaged = || format!("{} is damaged", base.part(part).path(cluster));
            while let length @ 1.. = decoder.read(&mut buffer).with_context(damaged)? {
                checksum.write_all(&buffer[..length])?;
                out.write_all(&buffer[..length])
                    .context("cannot write a temporary file")?;
            }
        }
        let manifest = base.manifest().path(cluster);
        ensure!(
            checksum.is_valid(),
            "{manifest} is damaged: its parts do not form a backup"
        );
        Ok(())
    }

    /// Downloads a base to a temporary file in `directory`.
    fn open_base(&self, base: BaseName, directory: &Path) -> Result<Backup> {
        let mut file = temporary_file(directory)?;
        self.copy_base(base, &mut file)?;
        let backup = Backup::from_file(file, true);
        backup.with_context(|| format!("{} is damaged", base.manifest().path(self.catalog.cluster)))
    }
}

/// Creates a file that is deleted when it is closed, so that no decrypted data is left behind.
fn temporary_file(directory: &Path) -> Result<File> {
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
