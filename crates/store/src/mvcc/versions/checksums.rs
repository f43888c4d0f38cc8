//! The checksums of one version. They are the same on every member, however it packs its blocks.

use crc32c::{crc32c, crc32c_append};

use super::pair::KeyValueRef;
use crate::mvcc::Revision;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Checksums {
    /// Covers everything except the value.
    pub outline: u32,
    /// Covers the whole version.
    pub fingerprint: u32,
}

impl Checksums {
    pub fn of(revision: Revision, pair: &KeyValueRef<'_>) -> Checksums {
        let numbers = [
            pair.key.len() as i64,
            pair.stamp.len() as i64,
            revision.main,
            i64::from(revision.sub),
            pair.create_revision,
            pair.version,
            pair.lease,
        ];
        let head = crc32c(numbers.map(i64::to_le_bytes).as_flattened());
        let outline = [pair.key, pair.stamp].into_iter().fold(head, crc32c_append);
        Checksums {
            outline,
            fingerprint: crc32c_append(outline, pair.value),
        }
    }
}

/// Combines the checksums of a block's versions.
pub fn of_block(versions: &[Checksums]) -> u32 {
    let encode = |version: &Checksums| [version.outline, version.fingerprint].map(u32::to_le_bytes);
    let encoded: Vec<_> = versions.iter().map(encode).collect();
    crc32c(encoded.as_flattened().as_flattened())
}
