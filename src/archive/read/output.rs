//! Writes the backup file of an extraction.
//!
//! The database is built in an unlinked file, so an error or a kill leaves nothing behind. Only when it is
//! complete is it copied to its destination, which also computes the checksum.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use pontoon_proto::pb::pontoon::command::LeaseRecord;
use prost::Message;
use ring::digest;

use super::temporary_file;
use crate::backup::{BackupWriter, CHECKSUM, Origin};
use crate::mvcc::{EncodedStamp, NEVER_COMPACTED, Version};
use crate::storage::{Pair, keys};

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
    /// Rejects anything but a regular file, so that a device or a pipe is never replaced.
    pub fn new(path: &Path) -> Result<Output> {
        let is_replaceable = std::fs::metadata(path).map_or(true, |found| found.is_file());
        ensure!(
            is_replaceable,
            "{} exists and is not a regular file",
            path.display()
        );
        Ok(Output {
            path: std::fs::canonicalize(path).unwrap_or_else(|_| path.to_path_buf()),
        })
    }

    pub fn directory(&self) -> &Path {
        self.path
            .parent()
            .filter(|parent| !parent.as_os_str().is_empty())
            .unwrap_or(Path::new("."))
    }

    /// Writes a backup that is compacted at `revision`, and returns its size in bytes.
    pub fn write(
        &self,
        revision: i64,
        auth: &[Pair],
        versions: impl Iterator<Item = Result<Kept>>,
    ) -> Result<u64> {
        let database = temporary_file(self.directory())?;
        let stamps = temporary_file(self.directory())?;
        let mut read_error = None;
        let versions = versions.map_while(|kept| kept.map_err(|error| read_error = Some(error)).ok());
        let written = write_database(&database, &stamps, revision, auth, versions);
        if let Some(error) = read_error {
            return Err(error);
        }
        let published = written.and_then(|bytes| self.publish(database).map(|()| bytes + CHECKSUM as u64));
        published.with_context(|| format!("cannot write {}", self.path.display()))
    }

    fn publish(&self, mut database: File) -> io::Result<()> {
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

/// The stamps follow the versions in a backup, so they are collected in the file `spool` meanwhile.
fn write_database(
    database: &File,
    mut spool: &File,
    revision: i64,
    auth: &[Pair],
    versions: impl Iterator<Item = Kept>,
) -> io::Result<u64> {
    let mut writer = BackupWriter::new(BufWriter::with_capacity(BUFFER_BYTES, database), auth)?;
    let mut stamps = BufWriter::new(spool);
    let mut stamped = 0;
    let mut leases: BTreeMap<Bytes, Option<i64>> = BTreeMap::new();
    writer.versions(versions.map(|Kept { version, lease_ttl }| {
        if version.kv.lease != 0 {
            let ttl = leases.entry(keys::lease(version.kv.lease)).or_default();
            *ttl = lease_ttl.or(*ttl);
        }
        if let Some(stamp) = version
            .stamp
            .as_ref()
            .filter(|_| version.revision.main != stamped)
        {
            stamped = version.revision.main;
            stamps.write_all(&stamped.to_be_bytes())?;
            stamps.write_all(&(stamp.as_bytes().len() as u64).to_be_bytes())?;
            stamps.write_all(stamp.as_bytes())?;
        }
        Ok(version)
    }))?;
    stamps.flush()?;
    spool.rewind()?;
    let mut spool = BufReader::new(spool);
    let stamps = std::iter::from_fn(|| read_stamp(&mut spool).transpose());
    let lease = |(key, ttl): (Bytes, Option<i64>)| {
        let record = LeaseRecord {
            ttl: ttl.unwrap_or(UNKNOWN_LEASE_TTL),
            ..LeaseRecord::default()
        };
        (key, record.encode_to_vec().into())
    };
    let leases: Vec<Pair> = leases.into_iter().map(lease).collect();
    // Newer etcd releases reject a database without a term.
    let origin = Origin {
        term: 1,
        index: 1,
        members: Vec::new(),
    };
    let compacted = if revision > 1 { revision } else { NEVER_COMPACTED };
    writer.finish(&leases, compacted, &origin, stamps)
}

fn read_stamp(spool: &mut impl BufRead) -> io::Result<Option<(i64, EncodedStamp)>> {
    if spool.fill_buf()?.is_empty() {
        return Ok(None);
    }
    let mut number = [0; 8];
    spool.read_exact(&mut number)?;
    let revision = i64::from_be_bytes(number);
    spool.read_exact(&mut number)?;
    let mut stamp = vec![0; u64::from_be_bytes(number) as usize];
    spool.read_exact(&mut stamp)?;
    Ok(Some((revision, EncodedStamp::from_bytes(&stamp))))
}
