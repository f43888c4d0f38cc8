//! Snapshots: the whole state at one log entry, stored as a file.
//!
//! | module | purpose |
//! |---|---|
//! | `store` | the directory: the current snapshot, and how a built, received or installed one replaces it |
//! | `file` | one snapshot: reads its records, and sends it to a peer in chunks |
//! | `draft` | a snapshot that is being written |
//! | `receive` | receives a snapshot from a peer |
//! | `format` | writes and reads the file format |
//! | `loaded` | the state of a snapshot that is not installed yet |
//! | `names` | the names of the files |
//! | [`policy`] | when a snapshot is taken |
//!
//! **Making a snapshot current.** The snapshot is written to a temporary file, synced, read back and
//! verified, and renamed, and then the directory is synced. Only then may the log be purged up to it. A
//! temporary file is removed when its last user is dropped. An older snapshot never replaces a newer one: a
//! snapshot that is still being built when a newer one arrives is dropped.
//!
//! **A snapshot is not a second copy of the state.** Nearly all of the state is in the engine's value log
//! files, which are immutable once they are full (`storage/engine/value_log/`). The snapshot hard-links these
//! files and refers to the records in them. It therefore costs a sync and a thousandth of the state's size,
//! and the linked files take no extra space until the state stops using them:
//!
//! ```text
//! T-I.snapshot           … | length + 2^31 | crc | kind of the record u8, pointer | …
//! T-I.00000007.values    a hard link to state/1/values/00000007.values
//! ```
//!
//! The links keep the contents even if the engine is deleted or defragmented. They are made durable before
//! the snapshot is renamed, and are removed after the snapshot.
//!
//! A peer receives all records inline, and writes the blocks to value files of its own. Its new engine links
//! these files, so each value is written once. A restored backup is stored in the same way.

mod draft;
mod file;
mod format;
mod loaded;
mod names;
pub mod policy;
mod receive;
mod store;

pub use draft::{Destination, Draft};
pub use file::SnapshotFile;
pub use format::{Format, FrameReader};
pub use loaded::LoadedState;
pub use names::{TEMP_EXTENSION, ValueFileNumbers, parse_value_file_name};
pub use store::{DamagedSnapshot, Need, SnapshotStore};
