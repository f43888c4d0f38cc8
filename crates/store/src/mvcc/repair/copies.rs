//! Reads versions for the repair of another member.
//!
//! The result may be incomplete: this member may lag, may have collected a version, or may have damage of its
//! own. The receiver verifies what it gets against its own checksums.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;

use super::salvage::intact_versions;
use crate::mvcc::stored_versions::block_at;
use crate::mvcc::versions::block::{Block, BlockBuilder};
use crate::mvcc::{Revision, Store, Version};
use crate::storage::{Engine, Error, Result, keys};

/// A read ends with the block that exceeds this size.
const MAX_BYTES: usize = 4 << 20;

/// The revisions of the versions that a member requests.
pub type Span = RangeInclusive<Revision>;

impl Store {
    /// Returns intact versions within ascending `spans`, in order.
    pub fn copies(&self, spans: &[Span]) -> Result<Vec<Version>> {
        // Memory covers a version that is not persisted yet, or whose block is damaged here too.
        let in_memory = |span: &Span| self.read().recent.copy(*span.start());
        read(&*self.engine(), spans, in_memory)
    }

    /// Replaces this store's placeholders with the versions that `other` has. No thread may persist this
    /// store yet.
    pub fn fill_placeholders_from(self: &Arc<Self>, other: &Store) -> Result<()> {
        let persister = self.persister();
        for placeholder in self.placeholders(Revision::default(), usize::MAX) {
            let revision = placeholder.meta.revision;
            self.offer_copies(other.copies(&[revision..=revision])?);
            persister.repair_step()?;
        }
        Ok(())
    }
}

pub(super) fn read<I: IntoIterator<Item = Version>>(
    engine: &dyn Engine,
    spans: &[Span],
    in_memory: impl Fn(&Span) -> I,
) -> Result<Vec<Version>> {
    let mut found = BTreeMap::new();
    let mut bytes = 0;
    // The spans come from another member. An inverted one would make a range query panic.
    for span in spans
        .iter()
        .filter(|span| span.start().main >= 0 && !span.is_empty())
    {
        let cached = in_memory(span).into_iter().map(|version| Ok(vec![version]));
        for versions in cached.chain(blocks_of(engine, span)?) {
            for version in versions?
                .into_iter()
                .filter(|version| span.contains(&version.revision))
            {
                bytes += version.size();
                found.insert(version.revision, version);
            }
            if bytes >= MAX_BYTES {
                return Ok(found.into_values().collect());
            }
        }
    }
    Ok(found.into_values().collect())
}

/// The intact versions of each block that overlaps `span`.
fn blocks_of<'a>(
    engine: &'a dyn Engine,
    span: &Span,
) -> Result<impl Iterator<Item = Result<Vec<Version>>> + use<'a>> {
    let first = match block_at(engine, *span.start()) {
        Ok(found) => found.map_or(keys::blocks().start, |(key, _)| key),
        Err(error) => error.block_key().cloned().ok_or(error)?,
    };
    let blocks = engine.scan(first..keys::after(&span.end().block_key()));
    Ok(blocks.map(|block| match block {
        Ok((_, bytes)) => decode_copies(bytes),
        Err(Error::DamagedBlock(block)) => Ok(intact_versions(&block.remains).collect()),
        Err(Error::UnreadableBlock(_)) => Ok(Vec::new()),
        Err(error) => Err(error),
    }))
}

/// Encodes copies for the network, as one block.
pub fn encode_copies(versions: &[Version]) -> Bytes {
    let mut builder = BlockBuilder::default();
    versions.iter().for_each(|version| builder.add(version));
    builder.take()
}

/// Returns the versions of a block, without its placeholders.
pub fn decode_copies(block: Bytes) -> Result<Vec<Version>> {
    let mut versions = Vec::new();
    for entry in Block::parse(block)?.entries() {
        versions.extend(entry?.into_version().ok());
    }
    Ok(versions)
}
