//! Writes the backup file of an extraction.
//!
//! The database is built in an unlinked file, so an error or a kill leaves nothing behind. Only when it is
//! complete is it copied to its destination, which also computes the checksum.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufWriter, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use pontoon_proto::pb::pontoon::client::Parent;
use pontoon_proto::pb::pontoon::command::LeaseRecord;
use pontoon_store::mvcc::{NEVER_COMPACTED, Version};
use pontoon_store::storage::{Pair, keys};
use prost::Message;
use ring::digest;

use super::temporary_file;
use crate::backup::{Backup, BackupWriter, CHECKSUM, Layout, Origin, SECTOR};

/// The TTL in seconds of a lease that had ended before the archiver could read its TTL.
const UNKNOWN_LEASE_TTL: i64 = 60;
const BUFFER_BYTES: usize = 1 << 20;

/// A version for the backup, and the TTL of its lease if that is known.
pub struct Kept {
    pub version: Version,
    pub lease_ttl: Option<i64>,
}

pub struct Output {
    path: PathBuf,
}

impl Output {
    /// Rejects an existing file unless it is empty or a backup, so that a mistyped path destroys nothing.
    pub fn new(path: &Path) -> Result<Output> {
        if let Ok(found) = std::fs::metadata(path) {
            let has_checksum = found.len() % SECTOR == CHECKSUM as u64;
            let is_backup = || has_checksum && Backup::open(path, true).is_ok();
            ensure!(
                found.is_file() && (found.len() == 0 || is_backup()),
                "{} exists and is not a snapshot: choose another name, or delete it first",
                path.display()
            );
        }
        Ok(Output {
            path: std::fs::canonicalize(path).unwrap_or_else(|_| path.to_path_buf()),
        })
    }

    pub fn directory(&self) -> &Path {
        self.path
            .parent()
            .filter(|parent| !parent.is_empty())
            .unwrap_or(Path::new("."))
    }

    /// Copies a database to the destination, and returns the size of the backup in bytes. If this fails, the
    /// destination is unchanged.
    pub fn publish(&self, database: &File) -> Result<u64> {
        let copied = self.copy(database).and_then(|()| database.metadata());
        let metadata = copied.with_context(|| format!("cannot write {}", self.path.display()))?;
        Ok(metadata.len() + CHECKSUM as u64)
    }

    fn copy(&self, mut database: &File) -> io::Result<()> {
        let partial = self
            .directory()
            .join(format!(".pontoon-{:016x}.part", rand::random::<u64>()));
        // The backup holds all values and password hashes.
        let mut file = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&partial)?;
        let mut copy = || {
            let mut hash = digest::Context::new(&digest::SHA256);
            let mut buffer = vec![0; BUFFER_BYTES];
            database.rewind()?;
            while let length @ 1.. = database.read(&mut buffer)? {
                hash.update(&buffer[..length]);
                file.write_all(&buffer[..length])?;
            }
            file.write_all(hash.finish().as_ref())?;
            // Otherwise a crash could leave an incomplete backup under the final name.
            file.sync_all()?;
            std::fs::rename(&partial, &self.path)
        };
        copy().inspect_err(|_| drop(std::fs::remove_file(&partial)))?;
        // Otherwise a crash could lose a backup that has been reported as saved.
        File::open(self.directory())?.sync_all()
    }
}

/// Writes a database that is compacted at the revision of `source` to an unlinked file in `directory`.
pub fn write_database(
    directory: &Path,
    source: Parent,
    auth: &[Pair],
    versions: impl Iterator<Item = Result<Kept>>,
) -> Result<File> {
    let database = temporary_file(directory)?;
    let mut read_error = None;
    let versions = versions.map_while(|kept| kept.map_err(|error| read_error = Some(error)).ok());
    let written = write_buckets(&database, source, auth, versions);
    read_error.map_or(Ok(()), Err)?;
    written.with_context(|| format!("cannot write a temporary file in {}", directory.display()))?;
    Ok(database)
}

fn write_buckets(
    database: &File,
    source: Parent,
    auth: &[Pair],
    versions: impl Iterator<Item = Kept>,
) -> io::Result<()> {
    let mut out = BufWriter::with_capacity(BUFFER_BYTES, database);
    out.seek(SeekFrom::Start(Layout::HEADER_BYTES))?;
    let mut writer = BackupWriter::default();
    let mut leases: BTreeMap<Bytes, Option<i64>> = BTreeMap::new();
    for Kept { version, lease_ttl } in versions {
        if version.kv.lease != 0 {
            let ttl = leases.entry(keys::lease(version.kv.lease)).or_default();
            *ttl = lease_ttl.or(*ttl);
        }
        writer.add(&version)?;
        out.write_all(&writer.take())?;
    }
    let lease = |(key, ttl): (Bytes, Option<i64>)| {
        let record = LeaseRecord {
            ttl: ttl.unwrap_or(UNKNOWN_LEASE_TTL),
            ..LeaseRecord::default()
        };
        (key, record.encode_to_vec().into())
    };
    let records = Vec::from_iter(auth.iter().cloned().chain(leases.into_iter().map(lease)));
    let revision = source.revision;
    // Newer etcd releases reject a database without a term.
    let origin = Origin {
        source: Some(source),
        term: 1,
        index: 1,
        members: Vec::new(),
    };
    let compacted = if revision > 1 { revision } else { NEVER_COMPACTED };
    let layout = writer.finish(&records, compacted, &origin)?;
    out.write_all(&writer.take())?;
    out.rewind()?;
    out.write_all(&layout.header())?;
    out.flush()
}
