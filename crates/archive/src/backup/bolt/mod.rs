//! bbolt files: the database format of etcd's state and snapshots.
//!
//! A file is an array of equally sized pages (4096 bytes, little-endian). Two *meta* pages point to the root,
//! and the valid one with the higher transaction id is used. The root is a B+ tree of *buckets*, and each
//! bucket is a B+ tree of key-value pairs. Contents that do not fit in one page continue in the following
//! overflow pages.
//!
//! ```text
//! page           = id u64 | flags u16 | count u16 | overflow u32 (further pages) | elements | their bytes
//! meta           = magic u32 | version u32 | page size u32 | flags u32 | root u64, sequence u64
//!                | free list's page u64 | pages in use u64 | transaction u64
//!                | FNV-1a-64 of the preceding fields
//! leaf element   = flags u32 (1: a bucket) | relative key offset u32 | key length u32 | value length u32
//! branch element = relative key offset u32 | key length u32 | page u64
//! bucket's value = root page u64 (0: the root page itself follows) | sequence u64
//!
//! page  0     1     2          3     4     …
//!       meta  meta  free list  leaf  leaf  branch over 3, 4, …
//! ```
//!
//! [`Writer`] writes a file in one pass, in key order. [`Database`] reads a file and validates everything
//! that it reads. Modifying a file is not implemented, and neither is the free list, which is written empty
//! and which readers do not need.

mod read;
#[cfg(test)]
mod tests;
mod write;

pub use read::{Bucket, Database, has_header};
pub use write::{Layout, Tree, Writer};

/// The page size of written files. Readers use the page size in the meta page.
pub const PAGE: usize = 4096;
const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;
const PAGE_HEAD: usize = 16;
/// Length of a leaf or branch element.
const ELEMENT: usize = 16;
/// Length of a meta record, including its checksum.
const META: usize = 64;
const BRANCH: u16 = 1;
const LEAF: u16 = 2;
const META_FLAG: u16 = 4;
const FREE_LIST: u16 = 16;
/// Flag of an element whose value is a bucket.
const IS_BUCKET: u32 = 1;

/// Computes 64-bit FNV-1a, the checksum of a meta record.
fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    })
}
