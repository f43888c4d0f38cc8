//! Revisions: the store's logical time.

use bytes::Bytes;

use crate::storage::keys;

/// The position of a change in the store's history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Revision {
    /// Counts the commands that changed a key. This is etcd's revision.
    pub main: i64,
    /// Counts the changes within one command.
    pub sub: u32,
}

impl Revision {
    /// The position after all changes of a main revision.
    pub const fn end_of(main: i64) -> Revision {
        Revision { main, sub: u32::MAX }
    }

    /// The smallest position after this one.
    pub(super) fn next(self) -> Revision {
        match self.sub.checked_add(1) {
            Some(sub) => Revision { sub, ..self },
            None => Revision {
                main: self.main + 1,
                sub: 0,
            },
        }
    }

    /// The engine's key for a block that begins here.
    pub(super) fn block_key(self) -> Bytes {
        keys::block(self.main, self.sub)
    }

    pub(super) fn of_block_key(key: &[u8]) -> Option<Revision> {
        keys::parse_block(key).map(|(main, sub)| Revision { main, sub })
    }

    /// A hash whose upper bits are evenly distributed, even for consecutive revisions. The multiplier is 2^64
    /// divided by the golden ratio (Knuth, The Art of Computer Programming, 6.4).
    pub(super) fn fibonacci_hash(self) -> u64 {
        let number = (self.main as u64).wrapping_add(u64::from(self.sub) << 40);
        number.wrapping_mul(0x9e37_79b9_7f4a_7c15)
    }
}

/// The revision of an empty store, as in etcd.
pub(super) const INITIAL_REVISION: i64 = 1;
/// The compacted revision before any compaction, as in etcd.
pub const NEVER_COMPACTED: i64 = -1;
