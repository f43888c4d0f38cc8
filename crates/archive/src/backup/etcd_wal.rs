//! Reads etcd's WAL to find the member that wrote it, its last entry, its membership changes, and any writes
//! that are missing from the database.
//!
//! etcd writes to its WAL first, and to the database in batches. After a graceful shutdown the database is
//! complete. After a crash the WAL ends with writes that are missing from the database, and a restore must
//! not drop them.
//!
//! etcd 3.4 stores the applied index in its database only when keys, users or roles change. So even after a
//! graceful shutdown, a final lease grant or a delete that matched nothing looks like a missing write. A
//! later put resolves the ambiguity.
//!
//! ```text
//! file   = record …, then zeros           named SEQUENCE-INDEX.wal in hexadecimal; INDEX is its first entry
//! record = length i64 | protobuf | padding to 8 bytes
//! length = 56 bits, little-endian; if there is padding, the top byte is 0x80 + the padding length
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use pontoon_proto::message;
use prost::Message;
use prost::bytes::{Buf, Bytes};
use prost::encoding::{DecodeContext, decode_key, skip_field};

use super::etcd_member_change::Change;

// The record types of etcd's `wal` package.
const METADATA: i64 = 1;
const ENTRY: i64 = 2;
const CRC: i64 = 4;
const SNAPSHOT: i64 = 5;

/// Field numbers of the requests that authenticate, or read users and roles. etcd logs these requests too.
const AUTH_READS: [u32; 6] = [1012, 1013, 1102, 1106, 1107, 1202];

#[derive(Clone, PartialEq, prost::Message)]
struct Record {
    #[prost(int64, tag = "1")]
    kind: i64,
    /// CRC-32C of the data of all records so far.
    #[prost(uint32, tag = "2")]
    crc: u32,
    #[prost(bytes = "bytes", tag = "3")]
    data: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Metadata {
    #[prost(uint64, tag = "1")]
    member_id: u64,
    #[prost(uint64, tag = "2")]
    cluster_id: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Entry {
    /// 0 for a request. Other kinds are membership changes.
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(uint64, tag = "2")]
    term: u64,
    #[prost(uint64, tag = "3")]
    index: u64,
    #[prost(bytes = "bytes", tag = "4")]
    data: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
struct SnapshotRecord {
    #[prost(uint64, tag = "1")]
    index: u64,
    #[prost(uint64, tag = "2")]
    term: u64,
}

/// A position in etcd's log. A greater position is more up to date, as in a Raft election.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    pub term: u64,
    pub index: u64,
}

/// A summary of etcd's WAL. Committed and uncommitted entries are treated alike, because etcd does not always
/// store the commit index.
#[derive(Default)]
pub struct EtcdWal {
    pub member_id: u64,
    pub cluster_id: u64,
    /// The last entry, or the snapshot that replaced the log.
    pub last: Position,
    /// The log has every entry after this index.
    pub(super) complete_after: u64,
    /// The snapshots that the WAL refers to. etcd ignores other `.snap` files.
    pub(super) snapshots: BTreeSet<Position>,
    /// The membership changes, by log index.
    pub(super) changes: BTreeMap<u64, Change>,
    /// The last index that the database has applied.
    applied: u64,
    /// The indexes of the writes after `applied`.
    unapplied: BTreeSet<u64>,
}

impl EtcdWal {
    /// Reads the WAL of a database that has applied the entries up to `applied`.
    pub fn read(dir: &Path, applied: u64) -> io::Result<EtcdWal> {
        let mut wal = EtcdWal {
            applied,
            ..EtcdWal::default()
        };
        let files = segments(dir)?;
        for file in &files {
            let is_last = Some(file) == files.last();
            let bytes = std::fs::read(file)?.into();
            wal.read_segment(bytes, is_last)
                .map_err(|error| io::Error::other(message::etcd_wal_damaged(file.display(), error)))?;
        }
        Ok(wal)
    }

    /// Fails unless the database contains every write in the WAL.
    pub fn check_applied(&self) -> io::Result<()> {
        let problem = if self.applied > self.last.index {
            message::etcd_wal_too_short()
        } else if self.applied < self.complete_after {
            message::etcd_database_too_old()
        } else if !self.unapplied.is_empty() {
            message::etcd_writes_unapplied(self.unapplied.len())
        } else {
            return Ok(());
        };
        Err(io::Error::other(format!(
            "{problem}: start etcd again on all members, put any key, shut etcd down gracefully, and retry"
        )))
    }

    fn read_segment(&mut self, mut file: Bytes, is_last: bool) -> io::Result<()> {
        let mut crc = 0;
        while file.len() >= 8 {
            let head = file.get_u64_le();
            let length = (head & 0x00ff_ffff_ffff_ffff) as usize;
            let padding = (head >> 56 & 7) as usize;
            let bytes = file.split_to(length.min(file.len()));
            file.advance(padding.min(file.len()));
            // A segment starts with the checksum of the segments before it.
            let is_valid = |record: &Record| {
                record.kind == CRC
                    || record.kind > 0 && record.crc == crc32c::crc32c_append(crc, &record.data)
            };
            let Some(record) = Record::decode(bytes).ok().filter(is_valid) else {
                // A crash can tear the last record, which was never acknowledged.
                if (head == 0 || is_last) && is_zeroed(&file) {
                    return Ok(());
                }
                return Err(io::Error::other("a record has a wrong checksum"));
            };
            crc = record.crc;
            match record.kind {
                METADATA => {
                    let metadata = Metadata::decode(record.data)?;
                    (self.member_id, self.cluster_id) = (metadata.member_id, metadata.cluster_id);
                }
                ENTRY => self.append(Entry::decode(record.data)?)?,
                SNAPSHOT => {
                    let SnapshotRecord { index, term } = SnapshotRecord::decode(record.data)?;
                    self.add_snapshot(Position { term, index });
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn append(&mut self, entry: Entry) -> io::Result<()> {
        let Entry { term, index, .. } = entry;
        if index.saturating_sub(1) > self.last.index {
            self.complete_after = index - 1;
        }
        // A new leader may overwrite the tail of the log.
        self.truncate(index);
        self.last = Position { term, index };
        let change = if entry.kind == 0 {
            if index > self.applied && is_write(&entry.data) {
                self.unapplied.insert(index);
            }
            Change::from_request(entry.data)
        } else {
            Some(Change::from_conf_change(entry.data)?)
        };
        self.changes.extend(change.map(|change| (index, change)));
        Ok(())
    }

    fn add_snapshot(&mut self, snapshot: Position) {
        self.snapshots.insert(snapshot);
        // The leader sent this snapshot to replace the log.
        if snapshot > self.last {
            self.truncate(0);
            self.last = snapshot;
            self.complete_after = snapshot.index;
        }
    }

    /// Drops the entries at and after `index`.
    fn truncate(&mut self, index: u64) {
        self.changes.split_off(&index);
        self.unapplied.split_off(&index);
    }
}

/// Returns the WAL directory, if `database` is the database file of an etcd data directory.
pub fn directory_for(database: &Path) -> Option<PathBuf> {
    let directory = database.parent()?;
    let is_etcd_layout = directory.ends_with("member/snap") && database.file_name()? == "db";
    is_etcd_layout
        .then(|| directory.with_file_name("wal"))
        .filter(|log| log.is_dir())
}

/// Whether a directory contains an etcd WAL.
pub fn exists(dir: &Path) -> bool {
    segments(dir).is_ok_and(|files| !files.is_empty())
}

/// The segment files, in order.
fn segments(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.ends_with(".wal") && name.contains('-') {
            files.push(entry.path());
        }
    }
    files.sort();
    Ok(files)
}

fn is_zeroed(bytes: &[u8]) -> bool {
    const ZEROS: [u8; 4096] = [0; 4096];
    bytes
        .chunks(ZEROS.len())
        .all(|chunk| *chunk == ZEROS[..chunk.len()])
}

/// Whether a request changes keys, leases, users or roles. The request type is determined by which field is
/// set.
fn is_write(mut request: &[u8]) -> bool {
    let mut does = Vec::new();
    while request.has_remaining() {
        let Ok((tag, wire_type)) = decode_key(&mut request) else {
            return true;
        };
        if skip_field(wire_type, tag, &mut request, DecodeContext::default()).is_err() {
            return true;
        }
        // Skip the request's id and header.
        if !matches!(tag, 1 | 100) {
            does.push(tag);
        }
    }
    // Field 3 is a range, 10 an alarm and 11 a lease checkpoint. Fields from 1300 up concern members and
    // their versions. A v2 API request has several fields set.
    matches!(does[..], [tag @ (4..=9 | 1000..=1299)] if !AUTH_READS.contains(&tag))
}

#[cfg(test)]
mod tests {
    use super::*;

    const PUT: u32 = 4;
    const RANGE: u32 = 3;

    fn segment(records: &[(i64, Vec<u8>)]) -> Vec<u8> {
        let mut file = Vec::new();
        let mut crc = 0;
        for (kind, data) in records {
            crc = crc32c::crc32c_append(crc, data);
            let record = Record {
                kind: *kind,
                crc,
                data: data.clone().into(),
            };
            let bytes = record.encode_to_vec();
            let padding = (8 - bytes.len() % 8) % 8;
            let flag = if padding > 0 { 0x80 | padding as u64 } else { 0 };
            let head = bytes.len() as u64 | flag << 56;
            file.extend([&head.to_le_bytes()[..], &bytes, &vec![0; padding]].concat());
        }
        file
    }

    /// Builds a request entry that has only the field with this number.
    fn request(index: u64, field: u32) -> Entry {
        let mut data = Vec::new();
        prost::encoding::bytes::encode(field, &vec![1_u8; 3], &mut data);
        Entry {
            kind: 0,
            term: 1,
            index,
            data: data.into(),
        }
    }

    fn entry(index: u64, field: u32) -> (i64, Vec<u8>) {
        (ENTRY, request(index, field).encode_to_vec())
    }

    fn read(segments: &[Vec<u8>], applied: u64) -> io::Result<EtcdWal> {
        let dir = tempfile::TempDir::new().unwrap();
        for (number, bytes) in segments.iter().enumerate() {
            let file = dir.path().join(format!("{number:016x}-{:016x}.wal", 0));
            std::fs::write(file, [&bytes[..], &[0; 100]].concat()).unwrap();
        }
        EtcdWal::read(dir.path(), applied)
    }

    #[test]
    fn writes_after_the_applied_index_are_counted() {
        let mut segments = vec![
            segment(&[entry(1, PUT), entry(2, PUT)]),
            segment(&[entry(3, PUT), entry(4, RANGE), entry(5, 1300)]),
            segment(&[entry(6, 1002), entry(7, PUT)]),
        ];
        let after = |segments: &[Vec<u8>], index| read(segments, index).unwrap().unapplied.len();
        assert_eq!(
            [0, 2, 3, 6, 7].map(|index| after(&segments, index)),
            [5, 3, 2, 1, 0]
        );
        // A new leader overwrote entry 6 and has no entry 7.
        segments.push(segment(&[entry(6, RANGE)]));
        assert_eq!([2, 3].map(|index| after(&segments, index)), [1, 0]);
    }

    #[test]
    fn applied_index_outside_the_wal_is_rejected() {
        let snapshot = SnapshotRecord { index: 9, term: 1 };
        let records = [
            entry(1, PUT),
            (SNAPSHOT, snapshot.encode_to_vec()),
            entry(10, RANGE),
        ];
        let check = |applied| read(&[segment(&records)], applied).unwrap().check_applied();
        assert!(check(9).is_ok() && check(10).is_ok());
        for (applied, reason) in [(1, "database is older"), (11, "WAL ends before")] {
            let error = check(applied).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn only_the_last_record_may_be_torn() {
        let whole = segment(&[entry(1, PUT), entry(2, PUT)]);
        let torn = whole[..whole.len() - 12].to_vec();
        assert_eq!(read(std::slice::from_ref(&torn), 0).unwrap().last.index, 1);
        assert!(read(&[torn, segment(&[entry(3, PUT)])], 0).is_err());
        let mut flipped = whole;
        flipped[20] ^= 1;
        assert!(read(&[flipped], 0).is_err());
    }

    #[test]
    fn authenticate_and_user_list_are_not_writes() {
        let login = 1012;
        let list = 1106;
        let add = 1100;
        assert_eq!(
            [login, list, add].map(|field| is_write(&request(1, field).data)),
            [false, false, true]
        );
    }

    #[test]
    fn v2_requests_are_not_writes() {
        let mut fields = request(1, 4).data.to_vec();
        assert!(is_write(&fields));
        prost::encoding::bytes::encode(2, &vec![0_u8; 3], &mut fields);
        assert!(!is_write(&fields));
    }

    #[test]
    fn wal_is_found_only_in_an_etcd_data_directory() {
        let dir = tempfile::TempDir::new().unwrap();
        std::fs::create_dir_all(dir.path().join("member/wal")).unwrap();
        let log = directory_for(&dir.path().join("member/snap/db"));
        assert_eq!(log, Some(dir.path().join("member/wal")));
        assert_eq!(directory_for(&dir.path().join("backup.db")), None);
    }

    #[test]
    fn damaged_segment_does_not_panic() {
        pontoon_test::fuzz::fuzz(&[segment(&[entry(5, RANGE), entry(6, PUT)])], |bytes| {
            let _ = EtcdWal::default().read_segment(Bytes::copy_from_slice(bytes), true);
        });
    }
}
