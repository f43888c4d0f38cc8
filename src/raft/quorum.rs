//! The quorum rule that reads and elections share.

use std::collections::BTreeSet;

/// Whether `quorum` contains a majority of every voter set.
pub fn is_quorum(voters: &[BTreeSet<u64>], quorum: &BTreeSet<u64>) -> bool {
    voters
        .iter()
        .all(|set| 2 * set.intersection(quorum).count() > set.len())
}
