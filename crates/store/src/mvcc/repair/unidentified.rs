//! Finds the damaged versions whose keys are unknown.
//!
//! A placeholder needs the key of its version. If that is lost too, the store can be opened only without the version,
//! and its key then silently has an earlier state. So only an operator may choose that.

use std::io;
use std::ops::RangeInclusive;

use super::salvage::with_placeholders;
use crate::mvcc::StoredRecord;
use crate::mvcc::persistence::snapshot::{BLOCK, HEAD, parse_head};
use crate::mvcc::versions::block::Block;

/// The ranges of revisions in which [`finish_skipping`](super::UnopenedStore::finish_skipping) would omit versions of
/// a snapshot. Returns `None` if anything but versions is damaged.
pub fn unidentified_in_snapshot(
    records: impl Iterator<Item = io::Result<StoredRecord>>,
) -> io::Result<Option<Vec<RangeInclusive<i64>>>> {
    let mut ranges = Vec::new();
    let mut newest = 0;
    let mut last_intact = 1;
    let mut is_in_gap = false;
    for record in records {
        match record? {
            StoredRecord::Intact(record, _) if record.first() == Some(&HEAD) => {
                newest = parse_head(record.slice(1..)).map_err(io::Error::other)?.revision;
            }
            StoredRecord::Intact(record, _) if record.first() == Some(&BLOCK) => {
                let span = Block::parse(record.slice(1..)).and_then(|block| block.span());
                let span = span.map_err(io::Error::other)?;
                if std::mem::take(&mut is_in_gap) {
                    ranges.push(last_intact..=span.start().main);
                }
                last_intact = span.end().main;
            }
            StoredRecord::Intact(..) => {}
            StoredRecord::Damaged(BLOCK, block) => is_in_gap |= with_placeholders(&block.remains).is_none(),
            StoredRecord::Damaged(..) => return Ok(None),
        }
    }
    ranges.extend(is_in_gap.then_some(last_intact..=newest));
    Ok(Some(ranges))
}
