//! A version with its value.

use bytes::Bytes;
use pontoon_proto::pb::mvccpb::KeyValue;

use super::checksums::Checksums;
use super::pair::KeyValueRef;
use super::stamp::EncodedStamp;
use crate::mvcc::index::key_versions::VersionMeta;
use crate::mvcc::revision::Revision;

/// The size of a version's revision and flags in a block.
pub(super) const HEADER_LEN: usize = 13;

/// One state of one key.
#[derive(Debug, Clone, PartialEq)]
pub struct Version {
    pub revision: Revision,
    /// If true, only the key and the mod revision of `kv` are set.
    pub tombstone: bool,
    pub kv: KeyValue,
    /// Unset if the version was written by etcd or before feature level 4.
    pub stamp: Option<EncodedStamp>,
}

impl Version {
    pub fn tombstone(revision: Revision, key: Bytes, stamp: Option<EncodedStamp>) -> Version {
        Version {
            revision,
            tombstone: true,
            kv: KeyValue {
                key,
                mod_revision: revision.main,
                ..KeyValue::default()
            },
            stamp,
        }
    }

    /// The approximate encoded size in a block, in bytes.
    pub fn size(&self) -> usize {
        HEADER_LEN + 40 + self.stamp_len() + self.kv.key.len() + self.kv.value.len()
    }

    pub fn stamp_len(&self) -> usize {
        self.stamp.as_ref().map_or(0, |stamp| stamp.as_bytes().len())
    }

    pub fn checksums(&self) -> Checksums {
        let stamp = self.stamp.as_ref().map_or(&[][..], EncodedStamp::as_bytes);
        Checksums::of(self.revision, &KeyValueRef::of(&self.kv, stamp))
    }
}

impl From<&Version> for VersionMeta {
    fn from(version: &Version) -> VersionMeta {
        if version.tombstone {
            return VersionMeta::tombstone(version.revision);
        }
        let pair = KeyValueRef::of(&version.kv, &[]);
        VersionMeta::of(version.revision, &pair, version.checksums().fingerprint)
    }
}
