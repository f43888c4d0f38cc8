//! Reads what is left of a damaged block. Nothing is trusted unless a checksum confirms it.

use std::collections::BTreeSet;

use bytes::Bytes;
use pontoon_proto::pb::mvccpb::KeyValue;

use crate::mvcc::versions::block::{Block, BlockBuilder, EntryRef};
use crate::mvcc::versions::checksums::{self, Checksums};
use crate::mvcc::versions::entry::{Entry, Placeholder};
use crate::mvcc::{EncodedStamp, Revision, Version};
use crate::storage::DamagedBlock;

/// An entry that can still be parsed.
pub struct Remnant {
    pub entry: Entry,
    /// Whether it matches its fingerprint in the block.
    pub is_verified: bool,
}

pub fn remnants(remains: &Bytes) -> Vec<Remnant> {
    let Ok(block) = Block::parse(remains.clone()) else {
        return Vec::new();
    };
    let (fingerprints, _) = block.stored_checksums().unwrap_or_default();
    let parsed = block
        .refs()
        .enumerate()
        .filter_map(|(at, entry)| Some((at, entry.ok()?)));
    let remnant = |(at, entry): (usize, EntryRef<'_>)| Remnant {
        is_verified: fingerprints.get(at) == Some(&entry.checksums.fingerprint),
        entry: to_entry(&entry),
    };
    parsed.map(remnant).collect()
}

/// The versions that the damage has not touched.
pub fn intact_versions(remains: &Bytes) -> impl Iterator<Item = Version> + use<> {
    let verified = remnants(remains)
        .into_iter()
        .filter(|remnant| remnant.is_verified);
    verified.filter_map(|remnant| remnant.entry.into_version().ok())
}

/// Returns all entries, with a placeholder for each damaged value. Returns `None` if anything else may be
/// damaged, as it is then unknown which keys the block has changed.
pub fn with_placeholders(remains: &Bytes) -> Option<Vec<Entry>> {
    let block = Block::parse(remains.clone()).ok()?;
    let (fingerprints, expected) = block.stored_checksums()?;
    let mut entries = Vec::new();
    let mut original = Vec::new();
    for (entry, fingerprint) in block.refs().zip(fingerprints) {
        let entry = entry.ok()?;
        original.push(Checksums {
            fingerprint,
            ..entry.checksums
        });
        if entry.is_placeholder || entry.checksums.fingerprint == fingerprint {
            entries.push(to_entry(&entry));
        } else {
            let mut placeholder = Placeholder::of(&entry);
            placeholder.meta.fingerprint = fingerprint;
            entries.push(Entry::Damaged(placeholder));
        }
    }
    // A zeroed sector reads as a block without entries, whose checksum is 0.
    (!entries.is_empty() && checksums::of_block(&original) == expected).then_some(entries)
}

/// Builds the original block from some of the `candidates`, which are in revision order and follow the
/// previous block. The original's checksum proves that no version is missing, added or changed.
pub fn reconstruct(damaged: &DamagedBlock, candidates: &[&Version]) -> Option<Bytes> {
    // Another member may still have versions that this one has collected, so the block may be a subset of the
    // candidates. Its remains list its versions twice, and the damage may have spared either list.
    let block = Block::parse(damaged.remains.clone()).ok();
    let (fingerprints, _) = block
        .and_then(|block| block.stored_checksums())
        .unwrap_or_default();
    let fingerprints = BTreeSet::from_iter(fingerprints);
    let revisions: BTreeSet<Revision> = remnants(&damaged.remains)
        .iter()
        .map(|remnant| remnant.entry.revision())
        .collect();
    let selections: [&dyn Fn(&Version) -> bool; 3] = [
        &|_| true,
        &|version| revisions.contains(&version.revision),
        &|version| fingerprints.contains(&version.checksums().fingerprint),
    ];
    let length = damaged.length;
    for is_selected in selections {
        // Blocks from before 0.3.0 have no checksums, and the damage may hide which kind this was.
        for mut builder in [BlockBuilder::default(), BlockBuilder::without_checksums()] {
            let mut selected = candidates.iter().filter(|version| is_selected(version));
            while builder.encoded_len() < length
                && let Some(version) = selected.next()
            {
                builder.add(version);
            }
            let block = builder.take();
            if block.len() == length && crc32c::crc32c(&block) == damaged.crc {
                return Some(block);
            }
        }
    }
    None
}

/// Derives the tombstone flag and the mod revision, which the checksums do not cover.
fn to_entry(entry: &EntryRef<'_>) -> Entry {
    if entry.is_placeholder {
        return Entry::Damaged(Placeholder::of(entry));
    }
    let EntryRef { meta, pair, .. } = entry;
    Entry::Intact(Version {
        revision: meta.revision,
        tombstone: meta.is_tombstone(),
        kv: KeyValue {
            value: Bytes::copy_from_slice(pair.value),
            ..meta.without_value(&Bytes::copy_from_slice(pair.key))
        },
        stamp: (!pair.stamp.is_empty()).then(|| EncodedStamp::from_bytes(pair.stamp)),
    })
}
