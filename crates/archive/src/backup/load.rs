//! Reads Pontoon backups, etcd snapshots, and the database file of an etcd data directory.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use bytes::Bytes;
use pontoon_proto::pb::mvccpb::KeyValue;
use pontoon_proto::pb::pontoon::client::Parent;
use pontoon_proto::pb::pontoon::command::{AuthStatus, LeaseRecord};
use pontoon_store::mvcc::{EncodedStamp, NEVER_COMPACTED, Revision, Version};
use pontoon_store::progress::Progress;
use pontoon_store::storage::keys;
use prost::Message;
use sha2::{Digest, Sha256};

use super::bolt::{Bucket, Database};
use super::packed::Packed;
use super::{
    AUTH, AUTH_ENABLED, AUTH_REVISION, CHECKSUM, CONSISTENT_INDEX, FINISHED, KEY, LEASE, Lease, META, ROLES,
    SCHEDULED, SECTOR, SOURCE, STAMPS, USERS, corrupt, input, parse_revision_key,
};

type Pair = (Bytes, Bytes);

/// The log index of a restored state. Leases that are granted later have a higher index.
pub const RESTORED_LOG_INDEX: u64 = 1;
/// Bytes read at a time to compute the checksum.
const CHUNK: usize = 1 << 20;

/// An error from opening a backup.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("it is empty")]
    Empty,
    #[error(transparent)]
    Packed(#[from] Packed),
    #[error(
        "it is not a backup, as it has no valid bbolt header; if it is compressed or encrypted, unpack it first"
    )]
    NotADatabase,
    /// The file is a whole database, but not a snapshot.
    #[error("it has no checksum, as is normal for a file copied from an etcd data directory")]
    NoChecksum,
    /// The contents do not match the checksum.
    #[error("its checksum is wrong: the file is damaged or truncated")]
    Checksum,
    /// The file cannot be read, or is not a valid database.
    #[error("{0}")]
    Io(#[from] io::Error),
}

/// The output of `snapshot status`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Status {
    /// CRC-32C of all names, keys and values, as etcd's tools compute it.
    pub hash: u32,
    pub revision: i64,
    /// Number of key-value pairs in all buckets.
    pub total_key: u64,
    /// Number of versions of keys, including deletions.
    pub versions: u64,
    /// Size of the database in bytes.
    pub total_size: u64,
}

/// Sums over the versions of a backup.
#[derive(Debug, Clone, Copy)]
pub struct Totals {
    /// The newest revision.
    pub revision: i64,
    pub versions: u64,
    /// The approximate size of the versions in a store.
    pub bytes: u64,
}

pub struct Backup {
    database: Database<(File, u64)>,
    buckets: BTreeMap<Bytes, Bucket>,
}

impl Backup {
    /// Opens a backup file. With `skip_hash_check`, the checksum is not verified and may be missing.
    pub fn open(path: &Path, skip_hash_check: bool) -> Result<Backup, OpenError> {
        Backup::from_file(File::open(path)?, skip_hash_check)
    }

    /// Like [`open`](Self::open), for a file that is already open.
    pub fn from_file(file: File, skip_hash_check: bool) -> Result<Backup, OpenError> {
        Ok(Backup::read_file(file, skip_hash_check, |_| Ok(()))?.0)
    }

    /// Like [`open`](Self::open), and runs `read` while another thread verifies the checksum.
    pub fn open_and_read<T>(
        path: &Path,
        skip_hash_check: bool,
        read: impl FnOnce(&Backup) -> io::Result<T>,
    ) -> Result<(Backup, T), OpenError> {
        Backup::read_file(File::open(path)?, skip_hash_check, read)
    }

    /// Like [`open_and_read`](Self::open_and_read), for a file that is already open.
    pub fn read_file<T>(
        file: File,
        skip_hash_check: bool,
        read: impl FnOnce(&Backup) -> io::Result<T>,
    ) -> Result<(Backup, T), OpenError> {
        let mut size = file.metadata()?.len();
        let mut head = vec![0; size.min(input::HEAD_BYTES) as usize];
        file.read_exact_at(&mut head, 0)?;
        input::check_head(&head)?;
        if size % SECTOR == CHECKSUM as u64 {
            size -= CHECKSUM as u64;
        } else if !skip_hash_check {
            // A truncated backup has no checksum either, and skipping the check would not help.
            Database::open((file, size))?;
            // Only a whole database without any trailer is a file from a data directory.
            let is_whole = size % SECTOR == 0;
            return Err(if is_whole {
                OpenError::NoChecksum
            } else {
                OpenError::Checksum
            });
        }
        let parse = || -> io::Result<(Backup, T)> {
            let database = Database::open((file.try_clone()?, size))?;
            let buckets = database.buckets()?.into_iter().collect();
            let backup = Backup { database, buckets };
            read(&backup).map(|result| (backup, result))
        };
        std::thread::scope(|scope| {
            let checksum = (!skip_hash_check).then(|| scope.spawn(|| verify_checksum(&file, size)));
            let parsed = parse();
            // A wrong checksum explains any other error.
            if let Some(checksum) = checksum {
                checksum.join().expect("hashing does not panic")?;
            }
            Ok(parsed?)
        })
    }

    /// Returns the index of the last log entry applied to the database, or 0 if none is recorded.
    pub fn consistent_index(&self) -> io::Result<u64> {
        for pair in self.pairs(META)? {
            let (key, value) = pair?;
            if key == CONSISTENT_INDEX {
                return value[..].try_into().map(u64::from_be_bytes).map_err(corrupt);
            }
        }
        Ok(0)
    }

    /// Reads the whole file and summarizes it.
    pub fn status(&self) -> io::Result<Status> {
        let mut hash = 0;
        let mut revision = 0;
        let mut total_key = 0;
        let mut versions = 0;
        let progress = Progress::start("verifying the structure", self.database.size());
        for (name, bucket) in &self.buckets {
            hash = crc32c::crc32c_append(hash, name);
            for pair in self.database.pairs(bucket)? {
                let (key, value) = pair?;
                hash = crc32c::crc32c_append(crc32c::crc32c_append(hash, &key), &value);
                total_key += 1;
                progress.advance(key.len() + value.len());
                if name == KEY {
                    versions += 1;
                    revision = parse_revision_key(&key).map_or(revision, |(at, _)| at.main);
                }
            }
        }
        Ok(Status {
            hash,
            revision,
            total_key,
            versions,
            total_size: self.database.size(),
        })
    }

    /// Reads all versions, which also verifies them.
    pub fn totals(&self) -> io::Result<Totals> {
        // Compaction may have removed all versions of the newest revision.
        let mut totals = Totals {
            revision: self.compacted()?.max(1),
            versions: 0,
            bytes: 0,
        };
        for version in self.versions()? {
            let version = version?;
            totals.revision = totals.revision.max(version.revision.main);
            totals.versions += 1;
            totals.bytes += version.size() as u64;
        }
        Ok(totals)
    }

    /// Returns the compacted revision, or −1 before any compaction. Older revisions cannot be read. A
    /// compaction that was only scheduled is treated as finished.
    pub fn compacted(&self) -> io::Result<i64> {
        let mut compacted = NEVER_COMPACTED;
        for pair in self.pairs(META)? {
            let (key, value) = pair?;
            if key == SCHEDULED || key == FINISHED {
                // Unlike the revision of a version, the compacted revision can be 0.
                let main = value.first_chunk().map(|main| i64::from_be_bytes(*main));
                let main = main.filter(|main| *main == 0 || parse_revision_key(&value).is_some());
                compacted = compacted.max(main.ok_or_else(|| corrupt("the compacted revision is invalid"))?);
            }
        }
        Ok(compacted)
    }

    /// All versions of all keys, in revision order.
    pub fn versions(&self) -> io::Result<impl Iterator<Item = io::Result<Version>> + '_> {
        if !self.buckets.contains_key(KEY.as_bytes()) {
            return Err(corrupt("the key bucket is missing: this is not an etcd database"));
        }
        // `etcdutl snapshot restore --bump-revision` leaves a revision whose value is empty and has no key.
        let is_bump = |key: &Bytes| parse_revision_key(key).is_some_and(|(_, tombstone)| !tombstone);
        let pairs = self
            .pairs(KEY)?
            .filter(move |pair| !matches!(pair, Ok((key, value)) if value.is_empty() && is_bump(key)));
        let mut last = Revision::default();
        let mut stamps = Stamps {
            rest: self.pairs(STAMPS)?,
            current: (0, None),
        };
        let progress = Progress::start("reading the backup", self.database.size());
        Ok(pairs.map(move |pair| {
            let (key, value) = pair?;
            progress.advance(key.len() + value.len());
            let mut version = version(&key, value)?;
            version.stamp = stamps.of(version.revision.main)?;
            if version.revision > std::mem::replace(&mut last, version.revision) {
                Ok(version)
            } else {
                Err(corrupt("two versions have the same revision"))
            }
        }))
    }

    /// Whether any version records its time and author.
    pub fn has_stamps(&self) -> bool {
        self.buckets.contains_key(STAMPS.as_bytes())
    }

    /// The cluster that the backup was taken from, given the backup's newest revision. etcd keeps the bucket
    /// of a backup that it restored, so a source with another revision is outdated.
    pub fn source(&self, revision: i64) -> io::Result<Option<Parent>> {
        let pair = self.pairs(SOURCE)?.next().transpose()?;
        let source = pair.map(|(_, value)| Parent::decode(value).map_err(corrupt));
        Ok(source.transpose()?.filter(|source| source.revision == revision))
    }

    /// Leases, users and roles, as the state stores them (`storage/keys.rs`), in key order.
    pub fn unversioned_records(&self) -> io::Result<Vec<Pair>> {
        let mut records = self.auth()?;
        for (bucket, key) in [(ROLES, keys::role as fn(&str) -> Bytes), (USERS, keys::user)] {
            for pair in self.pairs(bucket)? {
                let (name, record) = pair?;
                let name = std::str::from_utf8(&name).map_err(corrupt)?;
                records.push((key(name), record));
            }
        }
        for pair in self.pairs(LEASE)? {
            records.push(lease(pair?.1)?);
        }
        records.sort();
        Ok(records)
    }

    /// Returns the auth status record, or nothing if no user was ever created.
    fn auth(&self) -> io::Result<Vec<Pair>> {
        let mut status = AuthStatus::default();
        for pair in self.pairs(AUTH)? {
            let (key, value) = pair?;
            if key == AUTH_ENABLED {
                status.enabled = value == [1][..];
            } else if key == AUTH_REVISION {
                let revision = value[..].try_into().map_err(corrupt)?;
                status.revision = u64::from_be_bytes(revision);
            }
        }
        let is_known = status != AuthStatus::default();
        let record = (keys::auth_status(), status.encode_to_vec().into());
        Ok(is_known.then_some(record).into_iter().collect())
    }

    /// Iterates over a bucket's key-value pairs. A missing bucket is treated as empty.
    pub(super) fn pairs(
        &self,
        name: &str,
    ) -> io::Result<impl Iterator<Item = io::Result<(Bytes, Bytes)>> + '_> {
        let pairs = self
            .buckets
            .get(name.as_bytes())
            .map(|bucket| self.database.pairs(bucket))
            .transpose()?;
        Ok(pairs.into_iter().flatten())
    }
}

/// Looks up the stamps of ascending revisions. Either side may have gaps: etcd adds no stamps to a database
/// that it restored, and its compactions remove none.
struct Stamps<I> {
    rest: I,
    /// The last main revision that was read, and its stamp.
    current: (i64, Option<EncodedStamp>),
}

impl<I: Iterator<Item = io::Result<Pair>>> Stamps<I> {
    fn of(&mut self, main: i64) -> io::Result<Option<EncodedStamp>> {
        while self.current.0 < main {
            let Some((key, value)) = self.rest.next().transpose()? else {
                self.current = (i64::MAX, None);
                break;
            };
            let stamp = EncodedStamp::from_bytes(&value);
            stamp.decode().map_err(corrupt)?;
            self.current = (
                key[..].try_into().map(i64::from_be_bytes).map_err(corrupt)?,
                Some(stamp),
            );
        }
        Ok(self.current.1.clone().filter(|_| self.current.0 == main))
    }
}

/// Verifies the checksum that follows the first `size` bytes.
fn verify_checksum(file: &File, size: u64) -> Result<(), OpenError> {
    let mut hash = Sha256::new();
    let mut chunk = vec![0; CHUNK];
    let mut offset = 0;
    let progress = Progress::start("verifying the checksum", size);
    while offset < size {
        let length = (size - offset).min(CHUNK as u64) as usize;
        file.read_exact_at(&mut chunk[..length], offset)?;
        hash.update(&chunk[..length]);
        offset += length as u64;
        progress.advance(length);
    }
    let mut expected = [0; CHECKSUM];
    file.read_exact_at(&mut expected, size)?;
    if hash.finalize()[..] == expected {
        Ok(())
    } else {
        Err(OpenError::Checksum)
    }
}

fn lease(value: Bytes) -> io::Result<Pair> {
    let lease = Lease::decode(value).map_err(corrupt)?;
    if lease.id == 0 || lease.ttl <= 0 || lease.remaining_ttl < 0 {
        return Err(corrupt("a lease has no id or no TTL"));
    }
    let record = LeaseRecord {
        ttl: lease.ttl,
        remaining: lease.remaining_ttl,
        granted_at: RESTORED_LOG_INDEX,
    };
    Ok((keys::lease(lease.id), record.encode_to_vec().into()))
}

fn version(key: &Bytes, value: Bytes) -> io::Result<Version> {
    let (revision, tombstone) =
        parse_revision_key(key).ok_or_else(|| corrupt("a version has no revision"))?;
    let mut kv = KeyValue::decode(value).map_err(corrupt)?;
    if tombstone {
        // etcd stores only the key.
        kv = KeyValue {
            key: kv.key,
            mod_revision: revision.main,
            ..KeyValue::default()
        };
    }
    let is_consistent = tombstone
        || kv.mod_revision == revision.main
            && (1..=revision.main).contains(&kv.create_revision)
            && kv.version > 0;
    if is_consistent && !kv.key.is_empty() {
        Ok(Version {
            revision,
            tombstone,
            kv,
            stamp: None,
        })
    } else {
        Err(corrupt(format_args!(
            "the version at revision {}.{} is inconsistent",
            revision.main, revision.sub
        )))
    }
}
