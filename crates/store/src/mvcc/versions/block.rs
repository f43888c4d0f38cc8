//! Versions, and the blocks that they are stored in on disk.
//!
//! A version is one state of one key: the key-value pair of a put, or a tombstone. Versions are immutable and
//! arrive in revision order, so they are packed into blocks. An insert into the engine costs the same
//! regardless of its size, so one insert per hundred versions makes the engine's cost per put negligible. A
//! block is keyed by the revision of its first version.
//!
//! ```text
//! block     = count u32 | offset u32 × count | checksums | version × count      (little-endian)
//! offset    = distance from the end of the offsets
//! checksums = fingerprint u32 × count | CRC-32C of (outline u32 | fingerprint u32) × count
//! version   = main i64 | sub u32 | flags u8 | stamp, if flagged | KeyValue, protobuf, to the next offset
//! stamp     = length varint | Stamp, protobuf
//! ```
//!
//! The engine verifies each block as a whole. The stored [`Checksums`] are read only if that fails, to find
//! out which versions are damaged. Releases up to 0.2.0 do not write them, and skip them because of the
//! offsets.
//!
//! A [`Placeholder`] has its fingerprint and its outline in place of the stamp. A zero byte precedes its
//! `KeyValue`, so that no release can mistake it for a version.

use std::ops::RangeInclusive;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use pontoon_proto::pb::mvccpb::KeyValue;
use prost::Message;
use prost::encoding::{decode_varint, encode_varint};

use super::checksums::{self, Checksums};
use super::entry::{Entry, Placeholder};
use super::pair::{self, KeyValueRef};
use super::stamp::EncodedStamp;
use super::version::{HEADER_LEN, Version};
use crate::mvcc::index::key_versions::VersionMeta;
use crate::mvcc::revision::Revision;
use crate::storage::{Error, Result};

/// Target size of a block in bytes: a trade-off between the cost of a put and the cost of reading one
/// version.
const BLOCK_BYTES: usize = 6 << 10;
/// The approximate size of a tombstone in a block, without its key and its stamp.
pub const TOMBSTONE_BYTES: usize = 30;
const TOMBSTONE_FLAG: u8 = 1;
/// Since feature level 4.
const STAMP_FLAG: u8 = 2;
const PLACEHOLDER_FLAG: u8 = 4;

impl Placeholder {
    pub fn of(entry: &EntryRef<'_>) -> Placeholder {
        Placeholder {
            key: Bytes::copy_from_slice(entry.pair.key),
            meta: entry.meta,
            outline: entry.original_outline(),
            remains: Bytes::copy_from_slice(entry.pair.value),
        }
    }
}

/// An encoded version, split into its parts.
struct Parts<'a> {
    revision: Revision,
    flags: u8,
    stamp: Option<&'a [u8]>,
    pair: &'a [u8],
}

impl<'a> Parts<'a> {
    fn of(version: &'a [u8]) -> Result<Parts<'a>> {
        let (mut header, mut rest) = version.split_at_checked(HEADER_LEN).ok_or_else(truncated)?;
        let main = header.get_i64_le();
        let sub = header.get_u32_le();
        let flags = header.get_u8();
        let mut stamp = None;
        if flags & STAMP_FLAG != 0 {
            let length = decode_varint(&mut rest).map_err(|_| truncated())?;
            let length = usize::try_from(length).map_err(|_| truncated())?;
            stamp = Some(rest.split_off(..length).ok_or_else(truncated)?);
        }
        if flags & PLACEHOLDER_FLAG != 0 {
            rest = rest.strip_prefix(&[0]).ok_or_else(truncated)?;
        }
        Ok(Parts {
            revision: Revision { main, sub },
            flags,
            stamp,
            pair: rest,
        })
    }

    fn to_ref(&self) -> Result<EntryRef<'a>> {
        let pair = pair::decode_ref(self.pair)
            .ok_or_else(|| Error::corrupt("a version has no valid key-value pair"))?;
        let stamp = self.stamp.unwrap_or_default();
        let pair = KeyValueRef { stamp, ..pair };
        let is_placeholder = self.flags & PLACEHOLDER_FLAG != 0;
        let checksums = Checksums::of(self.revision, &pair);
        let fingerprint = if is_placeholder {
            u32::from_le_bytes(*stamp.first_chunk().ok_or_else(truncated)?)
        } else {
            checksums.fingerprint
        };
        Ok(EntryRef {
            meta: VersionMeta::of(self.revision, &pair, fingerprint),
            pair,
            is_placeholder,
            checksums,
        })
    }
}

/// An entry that borrows from its block.
pub struct EntryRef<'a> {
    pub meta: VersionMeta,
    pub pair: KeyValueRef<'a>,
    pub is_placeholder: bool,
    /// Computed from the bytes as they are now.
    pub checksums: Checksums,
}

impl EntryRef<'_> {
    /// The outline of the version that this entry is, or stands for.
    pub(super) fn original_outline(&self) -> Option<u32> {
        if self.is_placeholder {
            self.pair.stamp.get(4..)?.try_get_u32_le().ok()
        } else {
            Some(self.checksums.outline)
        }
    }
}

/// A version as its block stores it.
pub struct EncodedVersion<'a> {
    pub revision: Revision,
    pub is_tombstone: bool,
    pub stamp: Option<&'a [u8]>,
    /// A `KeyValue` in protobuf.
    pub pair: &'a [u8],
}

/// An [`Entry`] whose version is not decoded.
pub enum EncodedEntry<'a> {
    Intact(EncodedVersion<'a>),
    Damaged(Box<Placeholder>),
}

/// The position of a put in its block.
pub struct PlacedPut {
    pub revision: Revision,
    /// The offset of its stamp, which its key-value pair follows.
    pub offset: usize,
    pub stamp_len: usize,
    pub is_placeholder: bool,
}

/// Encodes entries, which are in revision order, as one block.
pub fn encode(entries: &[Entry]) -> Bytes {
    let mut builder = BlockBuilder::default();
    for entry in entries {
        match entry {
            Entry::Intact(version) => builder.add(version),
            Entry::Damaged(placeholder) => builder.add_placeholder(placeholder),
        }
    }
    builder.take()
}

/// Builds blocks, reusing its buffers.
#[derive(Debug, Default)]
pub struct BlockBuilder {
    offsets: Vec<u32>,
    checksums: Vec<Checksums>,
    omits_checksums: bool,
    body: BytesMut,
    first: Option<Revision>,
}

impl BlockBuilder {
    /// Builds blocks as releases up to 0.2.0 did.
    pub fn without_checksums() -> BlockBuilder {
        BlockBuilder {
            omits_checksums: true,
            ..BlockBuilder::default()
        }
    }

    pub fn add(&mut self, version: &Version) {
        self.add_with_checksums(version, version.checksums());
    }

    pub fn add_with_checksums(&mut self, version: &Version, checksums: Checksums) {
        debug_assert_eq!(checksums, version.checksums());
        self.checksums.push(checksums);
        let flags = if version.tombstone { TOMBSTONE_FLAG } else { 0 };
        let stamp = version.stamp.as_ref().map(EncodedStamp::as_bytes);
        self.push(version.revision, flags, stamp, &version.kv);
    }

    fn add_placeholder(&mut self, placeholder: &Placeholder) {
        let Placeholder {
            key, meta, remains, ..
        } = placeholder;
        let kv = KeyValue {
            value: remains.clone(),
            ..meta.without_value(key)
        };
        let checksums = std::iter::once(meta.fingerprint).chain(placeholder.outline);
        let stamp: Vec<u8> = checksums.flat_map(u32::to_le_bytes).collect();
        self.checksums
            .push(Checksums::of(meta.revision, &KeyValueRef::of(&kv, &stamp)));
        self.push(meta.revision, PLACEHOLDER_FLAG, Some(&stamp), &kv);
    }

    fn push(&mut self, revision: Revision, flags: u8, stamp: Option<&[u8]>, kv: &KeyValue) {
        self.first.get_or_insert(revision);
        self.offsets.push(self.body.len() as u32);
        let out = &mut self.body;
        out.put_i64_le(revision.main);
        out.put_u32_le(revision.sub);
        match stamp {
            Some(stamp) => {
                out.put_u8(flags | STAMP_FLAG);
                encode_varint(stamp.len() as u64, out);
                out.put_slice(stamp);
            }
            None => out.put_u8(flags),
        }
        if flags & PLACEHOLDER_FLAG != 0 {
            out.put_u8(0);
        }
        pair::encode(kv, out);
    }

    pub fn is_full(&self) -> bool {
        self.body.len() >= BLOCK_BYTES
    }

    pub fn first(&self) -> Option<Revision> {
        self.first
    }

    /// The length of the block that [`BlockBuilder::take`] would return.
    pub fn encoded_len(&self) -> usize {
        4 + 4 * self.offsets.len() + self.checksums_len() + self.body.len()
    }

    fn checksums_len(&self) -> usize {
        if self.omits_checksums {
            0
        } else {
            4 * self.offsets.len() + 4
        }
    }

    /// Returns the finished block and resets the builder.
    pub fn take(&mut self) -> Bytes {
        assert_eq!(
            self.checksums.len(),
            self.offsets.len(),
            "every version of a block needs its checksums"
        );
        let mut out = BytesMut::with_capacity(self.encoded_len());
        out.put_u32_le(self.offsets.len() as u32);
        let start = self.checksums_len() as u32;
        self.offsets
            .iter()
            .for_each(|offset| out.put_u32_le(start + offset));
        if !self.omits_checksums {
            self.checksums
                .iter()
                .for_each(|checksums| out.put_u32_le(checksums.fingerprint));
            out.put_u32_le(checksums::of_block(&self.checksums));
        }
        out.put_slice(&self.body);
        // A repair finds the end of a lost block by its predicted length.
        assert_eq!(
            out.len(),
            self.encoded_len(),
            "a block's length differs from the prediction"
        );
        self.offsets.clear();
        self.checksums.clear();
        self.body.clear();
        self.first = None;
        out.freeze()
    }
}

/// A parsed block; versions are decoded on demand.
#[derive(Debug, Clone)]
pub struct Block {
    offsets: Bytes,
    body: Bytes,
}

impl Block {
    /// Parses the output of [`encode`].
    pub fn parse(mut bytes: Bytes) -> Result<Block> {
        if bytes.len() < 4 {
            return Err(Error::corrupt("a block is truncated"));
        }
        let count = bytes.get_u32_le() as usize;
        if bytes.len() < 4 * count {
            return Err(Error::corrupt("a block is truncated"));
        }
        let offsets = bytes.split_to(4 * count);
        Ok(Block { offsets, body: bytes })
    }

    fn len(&self) -> usize {
        self.offsets.len() / 4
    }

    fn offset(&self, at: usize) -> usize {
        match self.offsets.get(4 * at..4 * at + 4) {
            Some(mut offset) => offset.get_u32_le() as usize,
            // The last version ends with the block.
            None => self.body.len(),
        }
    }

    pub fn get(&self, at: usize) -> Result<Entry> {
        let parts = Parts::of(self.slice(at)?)?;
        if parts.flags & PLACEHOLDER_FLAG != 0 {
            return Ok(Entry::Damaged(Placeholder::of(&parts.to_ref()?)));
        }
        let kv = KeyValue::decode(self.body.slice_ref(parts.pair));
        Ok(Entry::Intact(Version {
            revision: parts.revision,
            tombstone: parts.flags & TOMBSTONE_FLAG != 0,
            kv: kv.map_err(|error| Error::corrupt(&error.to_string()))?,
            stamp: parts.stamp.map(EncodedStamp::from_bytes),
        }))
    }

    /// The revisions of the first and the last entry.
    pub fn span(&self) -> Result<RangeInclusive<Revision>> {
        let revision = |at| Parts::of(self.slice(at)?).map(|parts| parts.revision);
        Ok(revision(0)?..=revision(self.len().saturating_sub(1))?)
    }

    /// The stored fingerprints, and the checksum after them. In a block without checksums these are other
    /// bytes, which match nothing.
    pub fn stored_checksums(&self) -> Option<(Vec<u32>, u32)> {
        let mut stored = self.body.get(..4 * self.len() + 4)?;
        let fingerprints = (0..self.len()).map(|_| stored.get_u32_le()).collect();
        Some((fingerprints, stored.get_u32_le()))
    }

    fn slice(&self, at: usize) -> Result<&[u8]> {
        let found = self.body.get(self.offset(at)..self.offset(at + 1));
        found.ok_or_else(|| Error::corrupt("a block's offsets are out of order"))
    }

    pub fn entries(&self) -> impl Iterator<Item = Result<Entry>> + '_ {
        (0..self.len()).map(|at| self.get(at))
    }

    /// All entries in order, borrowed from the block.
    pub fn refs(&self) -> impl Iterator<Item = Result<EntryRef<'_>>> {
        (0..self.len()).map(|at| Parts::of(self.slice(at)?)?.to_ref())
    }

    /// The entries whose revision `is_wanted`, in order.
    pub fn encoded(
        &self,
        is_wanted: impl Fn(Revision) -> bool,
    ) -> impl Iterator<Item = Result<EncodedEntry<'_>>> {
        let entry = move |at| {
            let parts = Parts::of(self.slice(at)?)?;
            Ok(if !is_wanted(parts.revision) {
                None
            } else if parts.flags & PLACEHOLDER_FLAG != 0 {
                Some(EncodedEntry::Damaged(Placeholder::of(&parts.to_ref()?).into()))
            } else {
                Some(EncodedEntry::Intact(EncodedVersion {
                    revision: parts.revision,
                    is_tombstone: parts.flags & TOMBSTONE_FLAG != 0,
                    stamp: parts.stamp,
                    pair: parts.pair,
                }))
            })
        };
        (0..self.len()).filter_map(move |at| entry(at).transpose())
    }

    /// Appends the block as releases up to 0.2.0 encoded it.
    pub fn encode_without_checksums(&self, out: &mut BytesMut) -> Result<()> {
        let start = self.offset(0);
        out.put_u32_le(self.len() as u32);
        for at in 0..self.len() {
            let offset = self.offset(at).checked_sub(start).ok_or_else(truncated)?;
            out.put_u32_le(offset as u32);
        }
        out.put_slice(self.body.get(start..).ok_or_else(truncated)?);
        Ok(())
    }

    /// The positions of all entries other than tombstones.
    pub fn puts(&self) -> impl Iterator<Item = PlacedPut> {
        (0..self.len()).filter_map(|at| {
            let parts = Parts::of(self.slice(at).ok()?).ok()?;
            let stamp_len = parts.stamp.map_or(0, <[u8]>::len);
            let end = 4 + self.offsets.len() + self.offset(at + 1);
            (parts.flags & TOMBSTONE_FLAG == 0).then_some(PlacedPut {
                revision: parts.revision,
                offset: end - parts.pair.len() - stamp_len,
                stamp_len,
                is_placeholder: parts.flags & PLACEHOLDER_FLAG != 0,
            })
        })
    }

    /// The entries at or after a revision.
    pub fn entries_from(&self, revision: Revision) -> Result<impl Iterator<Item = Result<Entry>> + '_> {
        let mut low = 0;
        let mut high = self.len();
        while low < high {
            let middle = low.midpoint(high);
            if Parts::of(self.slice(middle)?)?.revision < revision {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        Ok((low..self.len()).map(|at| self.get(at)))
    }

    pub fn find(&self, revision: Revision) -> Result<Option<Version>> {
        let next = self.entries_from(revision)?.next().transpose()?;
        let found = next.filter(|entry| entry.revision() == revision);
        found.map(Entry::into_version).transpose()
    }
}

fn truncated() -> Error {
    Error::corrupt("a version is truncated")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(main: i64, sub: u32) -> Version {
        let kv = KeyValue {
            key: Bytes::from(format!("key {main}")),
            value: Bytes::from(vec![b'v'; main as usize]),
            mod_revision: main,
            ..KeyValue::default()
        };
        Version {
            stamp: (main % 2 == 0).then(|| EncodedStamp::from_bytes(&vec![7; 60 * sub as usize])),
            revision: Revision { main, sub },
            tombstone: main % 3 == 0,
            kv,
        }
    }

    fn encode(versions: &[Version]) -> Bytes {
        super::encode(&versions.iter().cloned().map(Entry::Intact).collect::<Vec<_>>())
    }

    #[test]
    fn versions_are_found_by_revision() {
        let versions: Vec<Version> = (2..40)
            .flat_map(|main| [version(main, 0), version(main, 1)])
            .collect();
        let block = Block::parse(encode(&versions)).unwrap();
        let decoded = block.entries().map(|entry| entry?.into_version());
        assert_eq!(decoded.collect::<Result<Vec<_>>>().unwrap(), versions);
        let refs = block.refs().map(|refs| refs.unwrap());
        let expected = versions.iter().map(|version| (version.revision, &version.kv));
        assert!(
            refs.map(|entry| (entry.meta.revision, entry.pair.key, entry.pair.value))
                .eq(expected.map(|(at, kv)| (at, &kv.key[..], &kv.value[..])))
        );
        for version in &versions {
            assert_eq!(block.find(version.revision).unwrap().as_ref(), Some(version));
        }
        assert_eq!(block.find(Revision { main: 1, sub: 0 }).unwrap(), None);
        assert_eq!(block.find(Revision { main: 5, sub: 2 }).unwrap(), None);
    }

    #[test]
    fn invalid_blocks_are_rejected() {
        assert!(Block::parse(Bytes::from_static(b"abc")).is_err());
        assert!(Block::parse(Bytes::from_static(&[9, 0, 0, 0, 1])).is_err());
        let cut = encode(&[version(2, 0)]).slice(..12);
        assert!(Block::parse(cut).and_then(|block| block.get(0)).is_err());
    }

    #[test]
    fn damaged_blocks_do_not_panic() {
        let whole = encode(&[version(2, 0), version(3, 1), version(9, 0)]);
        pontoon_test::fuzz::fuzz(&[whole], |bytes| {
            let Ok(block) = Block::parse(Bytes::copy_from_slice(bytes)) else {
                return;
            };
            let _ = block.entries().filter(Result::is_ok).count();
            let _ = block.refs().filter(Result::is_ok).count();
            let _ = block.puts().count();
            let _ = block.find(Revision { main: 3, sub: 1 });
        });
    }
}
