//! What the log of an etcd has that its database lacks.
//!
//! etcd writes to its log first, and to the database in batches. After a good stop the database has everything. After a
//! crash the end of the log has writes that the database file does not: a restore must not pass them over.
//!
//! etcd 3.4 notes the index in its database only when keys, users or roles change. So after a good stop a last grant of a
//! lease, or a delete of nothing, looks like such a write. A put behind it removes the doubt.
//!
//! ```text
//! file   = record …, then zeros           named SEQUENCE-INDEX.wal, hexadecimal; INDEX: that of its first entry
//! record = length i64 | protobuf | padding to 8 bytes
//! length = 56 bits, little-endian; the topmost byte is 0x80 + the length of the padding, if there is any
//! ```

use std::collections::BTreeMap;
use std::io;
use std::ops::Bound;
use std::path::{Path, PathBuf};

use prost::Message;
use prost::bytes::Buf;
use prost::encoding::{DecodeContext, decode_key, skip_field};

/// The type of a record with an entry.
const ENTRY: i64 = 2;
/// Fields of requests that log in, or read users and roles. They go through the log too.
const AUTH_READS: [u32; 6] = [1012, 1013, 1102, 1106, 1107, 1202];

#[derive(Clone, PartialEq, prost::Message)]
struct Record {
    #[prost(int64, tag = "1")]
    kind: i64,
    #[prost(bytes = "vec", tag = "3")]
    data: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Entry {
    /// 0 for a request; others change the membership.
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(uint64, tag = "3")]
    index: u64,
    #[prost(bytes = "vec", tag = "4")]
    data: Vec<u8>,
}

/// The directory of the log, if this is the database file of an etcd's data directory.
pub fn beside(database: &Path) -> Option<PathBuf> {
    let directory = database.parent()?;
    let is_etcds = directory.ends_with("member/snap") && database.file_name()? == "db";
    is_etcds
        .then(|| directory.with_file_name("wal"))
        .filter(|log| log.is_dir())
}

/// How many writes the log has after this index.
pub fn writes_after(log: &Path, index: u64) -> io::Result<usize> {
    let mut files: Vec<(u64, PathBuf)> = std::fs::read_dir(log)?
        .filter_map(|entry| {
            let path = entry.ok()?.path();
            let (_, first) = path
                .file_name()?
                .to_str()?
                .strip_suffix(".wal")?
                .split_once('-')?;
            Some((u64::from_str_radix(first, 16).ok()?, path))
        })
        .collect();
    files.sort();
    // Files before the last one that begins at or before the index have nothing newer.
    let first = files
        .iter()
        .rposition(|(first, _)| *first <= index.saturating_add(1))
        .unwrap_or(0);
    let mut writes = BTreeMap::new();
    for (_, path) in &files[first..] {
        for entry in entries(&std::fs::read(path)?) {
            // A new leader may overwrite the end.
            writes.split_off(&entry.index);
            writes.insert(entry.index, entry.kind == 0 && is_write(&entry.data));
        }
    }
    Ok(writes
        .range((Bound::Excluded(index), Bound::Unbounded))
        .filter(|(_, is_write)| **is_write)
        .count())
}

/// The entries in a file, up to its end or to a record that was cut off.
fn entries(mut file: &[u8]) -> Vec<Entry> {
    let mut entries = Vec::new();
    while file.len() >= 8 {
        let head = file.get_u64_le();
        let (length, padding) = ((head & 0x00ff_ffff_ffff_ffff) as usize, (head >> 56 & 7) as usize);
        if length == 0 || file.len() < length + padding {
            break;
        }
        let Ok(record) = Record::decode(&file[..length]) else {
            break;
        };
        file.advance(length + padding);
        if record.kind == ENTRY {
            entries.extend(Entry::decode(&record.data[..]).ok());
        }
    }
    entries
}

/// Whether a request changes keys, leases, users or roles. Which field it has says what it does.
fn is_write(mut request: &[u8]) -> bool {
    let mut does = Vec::new();
    while request.has_remaining() {
        let Ok((tag, wire_type)) = decode_key(&mut request) else {
            return true;
        };
        if skip_field(wire_type, tag, &mut request, DecodeContext::default()).is_err() {
            return true;
        }
        // Its id and its header.
        if !matches!(tag, 1 | 100) {
            does.push(tag);
        }
    }
    // 3 is a range, 10 an alarm, 11 a checkpoint of leases; from 1300 on it is about the members and their version. A
    // request of API v2 has many fields.
    matches!(does[..], [tag @ (4..=9 | 1000..=1299)] if !AUTH_READS.contains(&tag))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(entry: &Entry) -> Vec<u8> {
        let record = Record {
            kind: ENTRY,
            data: entry.encode_to_vec(),
        };
        let bytes = record.encode_to_vec();
        let padding = (8 - bytes.len() % 8) % 8;
        let flag = if padding > 0 { 0x80 | padding as u64 } else { 0 };
        let head = bytes.len() as u64 | flag << 56;
        [&head.to_le_bytes()[..], &bytes, &vec![0; padding]].concat()
    }

    /// A request with one field of this number.
    fn request(index: u64, field: u32) -> Entry {
        let mut data = Vec::new();
        prost::encoding::bytes::encode(field, &vec![0_u8; 3], &mut data);
        Entry { kind: 0, index, data }
    }

    #[test]
    fn writes_after_the_database_are_counted() {
        let dir = tempfile::TempDir::new().expect("a directory");
        let write = |name: &str, entries: &[Entry]| {
            let mut file: Vec<u8> = entries.iter().flat_map(record).collect();
            file.resize(file.len() + 100, 0);
            std::fs::write(dir.path().join(name), file).expect("written");
        };
        write(
            "0000000000000000-0000000000000000.wal",
            &[request(1, 4), request(2, 4)],
        );
        let later = [
            request(3, 4),
            request(4, 3),
            request(5, 1300),
            request(6, 1002),
            request(7, 4),
        ];
        write("0000000000000001-0000000000000003.wal", &later);
        let after = |index| writes_after(dir.path(), index).expect("read");
        assert_eq!(
            [after(0), after(2), after(3), after(6), after(7)],
            [5, 3, 2, 1, 0]
        );
        // A new leader had another entry for 6, and none for 7.
        write("0000000000000002-0000000000000006.wal", &[request(6, 3)]);
        assert_eq!([after(2), after(3)], [1, 0]);
    }

    #[test]
    fn logins_and_lists_of_users_are_no_writes() {
        let (login, list, add) = (1012, 1106, 1100);
        assert_eq!(
            [login, list, add].map(|field| is_write(&request(1, field).data)),
            [false, false, true]
        );
    }

    #[test]
    fn requests_of_api_v2_are_none_of_ours() {
        let mut fields = request(1, 4).data;
        assert!(is_write(&fields));
        prost::encoding::bytes::encode(2, &vec![0_u8; 3], &mut fields);
        assert!(!is_write(&fields));
    }

    #[test]
    fn only_a_data_directory_has_a_log_beside_the_database() {
        let dir = tempfile::TempDir::new().expect("a directory");
        std::fs::create_dir_all(dir.path().join("member/wal")).expect("made");
        let log = beside(&dir.path().join("member/snap/db"));
        assert_eq!(log, Some(dir.path().join("member/wal")));
        assert_eq!(beside(&dir.path().join("backup.db")), None);
    }

    #[test]
    fn a_damaged_log_is_read_as_far_as_it_goes() {
        let log = [record(&request(5, 3)), record(&request(6, 4))].concat();
        crate::fuzz::fuzz(&[log], |bytes| {
            for entry in entries(bytes) {
                let _ = is_write(&entry.data);
            }
        });
    }
}
