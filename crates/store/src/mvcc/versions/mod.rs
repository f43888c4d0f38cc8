//! Versions with their values: recent ones in memory, older ones in blocks in the engine, and their caches.
//!
//! | file | content |
//! |---|---|
//! | `version`, `block` | the version type and the on-disk block format |
//! | `entry`, `checksums` | placeholders for damaged versions; the checksums that identify the damage |
//! | `pair` | handles of key-value pairs, and their fast protobuf encoding |
//! | `locations` | the position of each put in the value files |
//! | `recent_versions` | the newest versions, in memory |
//! | `cache` | a bounded cache keyed by revision |
//! | `encoded_range_cache` | long ranges in encoded form |

pub mod block;
pub mod cache;
pub mod checksums;
pub mod encoded_range_cache;
pub mod entry;
pub mod locations;
pub mod packed_tombstones;
pub mod pair;
pub mod recent_versions;
pub mod stamp;
pub mod version;
