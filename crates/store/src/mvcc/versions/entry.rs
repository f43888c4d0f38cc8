//! The entries of a block: versions, and placeholders for versions that were damaged on disk.

use std::fmt;

use bytes::Bytes;

use super::version::Version;
use crate::mvcc::Revision;
use crate::mvcc::index::key_versions::VersionMeta;
use crate::storage::{Error, Result};

#[derive(Debug, Clone, PartialEq)]
pub enum Entry {
    Intact(Version),
    Damaged(Placeholder),
}

/// A version whose value and stamp are lost. It has everything that the index and the digest need.
#[derive(Debug, Clone, PartialEq)]
pub struct Placeholder {
    pub key: Bytes,
    pub meta: VersionMeta,
    /// The checksum of everything but the value, if only the value was damaged.
    pub outline: Option<u32>,
    /// The damaged value, if it could be read. It is never served, but may be the last trace of the data.
    pub remains: Bytes,
}

impl Entry {
    pub fn revision(&self) -> Revision {
        match self {
            Entry::Intact(version) => version.revision,
            Entry::Damaged(placeholder) => placeholder.meta.revision,
        }
    }

    /// The size of the key and the value.
    pub fn logical_bytes(&self) -> usize {
        match self {
            Entry::Intact(version) => version.kv.key.len() + version.kv.value.len(),
            Entry::Damaged(placeholder) => placeholder.key.len() + placeholder.remains.len(),
        }
    }

    pub fn is_damaged(&self) -> bool {
        matches!(self, Entry::Damaged(_))
    }

    pub fn into_version(self) -> Result<Version> {
        match self {
            Entry::Intact(version) => Ok(version),
            Entry::Damaged(placeholder) => Err(Error::DamagedVersion(placeholder.meta.revision.main)),
        }
    }
}

impl Placeholder {
    /// Whether the lost value was `value`, if the checksums can show that.
    pub fn had_value(&self, value: &[u8]) -> Option<bool> {
        Some(crc32c::crc32c_append(self.outline?, value) == self.meta.fingerprint)
    }

    /// Whether `copy` is the version that was lost. The fingerprint rules out the copy of a diverged member.
    pub fn is_for(&self, copy: &Version) -> bool {
        // A stored placeholder does not have the length of the lost value.
        let meta = VersionMeta {
            value_len: self.meta.value_len,
            ..VersionMeta::from(copy)
        };
        self.key == copy.kv.key && self.meta == meta
    }
}

/// The key and the revision, in printable ASCII of bounded length.
impl fmt::Display for Placeholder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const MAX_KEY_BYTES: usize = 256;
        let key = self.key[..self.key.len().min(MAX_KEY_BYTES)].escape_ascii();
        let rest = if self.key.len() > MAX_KEY_BYTES { "..." } else { "" };
        write!(f, "\"{key}\"{rest} at revision {}", self.meta.revision.main)
    }
}
