//! Implementations of [`Engine`](super::Engine).
//!
//! | file | content |
//! |---|---|
//! | `disk` | the on-disk engine: a tree, with large values in a value log |
//! | `tree`, `sled` | the tree's interface, and its implementation on sled |
//! | `digest_tree` | stores a digest of the tree, and verifies it at startup |
//! | `sled_crash` | marks a database that has crashed sled |
//! | `value_log` | append-only files of large values |
//! | `value_pointer` | the position of a value in the value log |
//! | `readahead` | sequential reads of the value log |
//! | `memory` | an in-memory map, for tests |
//! | `dirs` | the engine directories of a member |

pub mod digest_tree;
pub mod dirs;
pub mod disk;
pub mod memory;
pub mod readahead;
pub mod sled;
pub mod sled_crash;
pub mod tree;
pub mod value_log;
pub mod value_pointer;
