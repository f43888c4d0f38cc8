//! Versions, and the blocks that they are stored in on disk.
//!
//! A version is one state of one key: the key-value pair of a put, or a tombstone. Versions are immutable and
//! arrive in revision order, so they are packed into blocks. An insert into the engine costs the same
//! regardless of its size, so one insert per hundred versions makes the engine's cost per put negligible. A
//! block is keyed by the revision of its first version.
//!
//! ```text
//! block   = count u32 | offset u32 × count | version × count      (little-endian)
//! version = main i64 | sub u32 | flags u8 | stamp, if flagged | KeyValue, protobuf, to the next offset
//! stamp   = length varint | Stamp, protobuf
//! offset  = distance from the first version
//! ```

use bytes::{Buf, BufMut, Bytes, BytesMut};
use pontoon_proto::pb::mvccpb::KeyValue;
use prost::Message;
use prost::encoding::{decode_varint, encode_varint};

use super::pair::{self, KeyValueRef};
use super::stamp::EncodedStamp;
use crate::mvcc::revision::Revision;
use crate::storage::{Error, Result};

/// Target size of a block in bytes: a trade-off between the cost of a put and the cost of reading one
/// version.
const BLOCK_BYTES: usize = 6 << 10;
const HEADER_LEN: usize = 13;
const TOMBSTONE_FLAG: u8 = 1;
/// Since feature level 4.
const STAMP_FLAG: u8 = 2;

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
    /// The approximate encoded size in a block, in bytes.
    pub fn size(&self) -> usize {
        HEADER_LEN + 40 + self.stamp_len() + self.kv.key.len() + self.kv.value.len()
    }

    pub fn stamp_len(&self) -> usize {
        self.stamp.as_ref().map_or(0, |stamp| stamp.as_bytes().len())
    }

    fn encode(&self, out: &mut BytesMut) {
        out.put_i64_le(self.revision.main);
        out.put_u32_le(self.revision.sub);
        let flags = if self.tombstone { TOMBSTONE_FLAG } else { 0 };
        match &self.stamp {
            Some(stamp) => {
                out.put_u8(flags | STAMP_FLAG);
                encode_varint(stamp.as_bytes().len() as u64, out);
                out.put_slice(stamp.as_bytes());
            }
            None => out.put_u8(flags),
        }
        pair::encode(&self.kv, out);
    }

    fn decode(bytes: Bytes) -> Result<Version> {
        let parts = Parts::of(&bytes)?;
        let kv =
            KeyValue::decode(bytes.slice_ref(parts.pair)).map_err(|error| corrupt(&error.to_string()))?;
        Ok(Version {
            revision: parts.revision,
            tombstone: parts.tombstone,
            kv,
            stamp: parts.stamp.map(EncodedStamp::from_bytes),
        })
    }
}

/// An encoded version, split into its parts.
struct Parts<'a> {
    revision: Revision,
    tombstone: bool,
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
        Ok(Parts {
            revision: Revision { main, sub },
            tombstone: flags & TOMBSTONE_FLAG != 0,
            stamp,
            pair: rest,
        })
    }
}

/// Encodes versions, which are in revision order, as one block.
pub fn encode(versions: &[Version]) -> Bytes {
    let mut builder = BlockBuilder::default();
    versions.iter().for_each(|version| builder.add(version));
    builder.take()
}

/// Builds blocks, reusing its buffers.
#[derive(Debug, Default)]
pub struct BlockBuilder {
    offsets: Vec<u32>,
    body: BytesMut,
    first: Option<Revision>,
}

impl BlockBuilder {
    pub fn add(&mut self, version: &Version) {
        self.first.get_or_insert(version.revision);
        self.offsets.push(self.body.len() as u32);
        version.encode(&mut self.body);
    }

    pub fn is_full(&self) -> bool {
        self.body.len() >= BLOCK_BYTES
    }

    pub fn first(&self) -> Option<Revision> {
        self.first
    }

    /// Returns the finished block and resets the builder.
    pub fn take(&mut self) -> Bytes {
        let mut out = BytesMut::with_capacity(4 + 4 * self.offsets.len() + self.body.len());
        out.put_u32_le(self.offsets.len() as u32);
        self.offsets.iter().for_each(|offset| out.put_u32_le(*offset));
        out.put_slice(&self.body);
        self.offsets.clear();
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
            return Err(corrupt("a block is truncated"));
        }
        let count = bytes.get_u32_le() as usize;
        if bytes.len() < 4 * count {
            return Err(corrupt("a block is truncated"));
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
            None => self.body.len(),
        }
    }

    pub fn get(&self, at: usize) -> Result<Version> {
        Version::decode(self.encoded(at)?)
    }

    fn encoded(&self, at: usize) -> Result<Bytes> {
        Ok(self.body.slice_ref(self.slice(at)?))
    }

    fn slice(&self, at: usize) -> Result<&[u8]> {
        let found = self.body.get(self.offset(at)..self.offset(at + 1));
        found.ok_or_else(|| corrupt("a block's offsets are out of order"))
    }

    pub fn versions(&self) -> impl Iterator<Item = Result<Version>> + '_ {
        (0..self.len()).map(|at| self.get(at))
    }

    /// All versions in order, borrowed from the block.
    pub fn refs(&self) -> impl Iterator<Item = Result<(Revision, KeyValueRef<'_>)>> {
        (0..self.len()).map(|at| {
            let parts = Parts::of(self.slice(at)?)?;
            let pair = pair::decode_ref(parts.pair)
                .ok_or_else(|| corrupt("a version has no valid key-value pair"))?;
            let stamp = parts.stamp.unwrap_or_default();
            Ok((parts.revision, KeyValueRef { stamp, ..pair }))
        })
    }

    pub fn find(&self, revision: Revision) -> Result<Option<Version>> {
        let mut low = 0;
        let mut high = self.len();
        while low < high {
            let middle = low.midpoint(high);
            match Parts::of(self.slice(middle)?)?.revision.cmp(&revision) {
                std::cmp::Ordering::Equal => return self.get(middle).map(Some),
                std::cmp::Ordering::Less => low = middle + 1,
                std::cmp::Ordering::Greater => high = middle,
            }
        }
        Ok(None)
    }
}

fn truncated() -> Error {
    corrupt("a version is truncated")
}

fn corrupt(what: &str) -> Error {
    Error::Corrupt(what.to_string())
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

    #[test]
    fn versions_are_found_by_revision() {
        let versions: Vec<Version> = (2..40)
            .flat_map(|main| [version(main, 0), version(main, 1)])
            .collect();
        let block = Block::parse(encode(&versions)).unwrap();
        assert_eq!(block.versions().collect::<Result<Vec<_>>>().unwrap(), versions);
        let refs = block.refs().map(|refs| refs.unwrap());
        let expected = versions.iter().map(|version| (version.revision, &version.kv));
        assert!(
            refs.map(|(at, pair)| (at, pair.key, pair.value))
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
        crate::testing::fuzz::fuzz(&[whole], |bytes| {
            let Ok(block) = Block::parse(Bytes::copy_from_slice(bytes)) else {
                return;
            };
            let _ = block.versions().filter(Result::is_ok).count();
            let _ = block.refs().filter(Result::is_ok).count();
            let _ = block.find(Revision { main: 3, sub: 1 });
        });
    }
}
