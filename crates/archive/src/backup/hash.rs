//! Computes, from a backup, the checksums that members use to compare their keys and values.

use std::collections::{BTreeMap, HashMap};
use std::io;

use bytes::Bytes;
use pontoon_proto::error::Error;
use pontoon_store::mvcc::{VersionMeta, readable};
use prost::Message;
use sha2::{Digest, Sha256};

use super::Backup;

/// The HashKV response of a member that has the same data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KvHash {
    pub hash: u32,
    pub revision: i64,
    /// −1 before any compaction.
    pub compacted: i64,
}

/// The versions of a key, and the checksum and length of each.
#[derive(Default)]
struct Hashed {
    versions: Vec<VersionMeta>,
    sums: Vec<(u32, usize)>,
}

impl Backup {
    /// Computes a digest of the current keys, which is the same on all etcd members at the same revision. It
    /// excludes data that differs between healthy members: compaction progress, lease checkpoints, and the
    /// password salts of etcd 3.4.
    pub fn digest(&self) -> io::Result<u64> {
        let mut current: HashMap<[u8; 32], u32> = HashMap::new();
        for version in self.versions()? {
            let version = version?;
            let key = Sha256::digest(&version.kv.key).into();
            if version.tombstone {
                current.remove(&key);
            } else {
                current.insert(key, crc32c::crc32c(&version.kv.encode_to_vec()));
            }
        }
        Ok(current.into_values().map(u64::from).fold(0, u64::wrapping_add))
    }

    /// Computes the HashKV checksum at a revision, where 0 means the newest. Members hash in key order, but a
    /// backup is in revision order, so each version is hashed separately and the checksums are then combined.
    pub fn hash_kv(&self, revision: i64) -> io::Result<KvHash> {
        let compacted = self.compacted()?;
        let mut newest = compacted.max(1);
        let mut keys: BTreeMap<Bytes, Hashed> = BTreeMap::new();
        for version in self.versions()? {
            let version = version?;
            newest = newest.max(version.revision.main);
            if revision > 0 && version.revision.main > revision {
                continue;
            }
            let meta = VersionMeta::from(&version);
            let kv = version.kv;
            let sum = meta.add_to_checksum(0, &kv.key, &kv.value);
            let hashed = keys.entry(kv.key.clone()).or_default();
            hashed.versions.push(meta);
            hashed
                .sums
                .push((sum, VersionMeta::hashed_len(&kv.key, &kv.value)));
        }
        let revision = match revision {
            0 => newest,
            _ if revision > newest => return Err(io::Error::other(Error::FutureRevision.text())),
            _ if revision < compacted => return Err(io::Error::other(Error::Compacted.text())),
            _ => revision,
        };
        let sums = keys.values().flat_map(|hashed| {
            let unreadable = hashed.versions.len() - readable(&hashed.versions, compacted).len();
            &hashed.sums[unreadable..]
        });
        let hash = sums.fold(0, |hash, (sum, len)| crc32c::crc32c_combine(hash, *sum, *len));
        Ok(KvHash {
            // Members never report a hash of 0: see `api::maintenance`.
            hash: hash.max(1),
            revision,
            compacted,
        })
    }
}
