//! Snapshots: the whole state at one entry of the log, as a file.
//!
//! | file | |
//! |---|---|
//! | `store` | the directory: the current snapshot, and how another becomes current (built here, received, installed) |
//! | `file` | one snapshot: its records, and its chunks on the way to a peer |
//! | `format` | the file format, written and read |
//! | `loaded` | the state of a snapshot that is not installed yet |
//! | `names` | the names of the files |
//! | [`policy`] | when a snapshot is taken |
//!
//! **When a snapshot becomes current.** It is written to a temporary file, synced, read back and verified,
//! renamed, and the directory is synced. Only then may the log be purged up to it. A temporary file is
//! removed with its last user. A newer snapshot is never replaced by an older one: a snapshot that is still
//! being built when a newer one arrives is dropped.
//!
//! **A snapshot is not a second copy of the state.** Nearly all of the state lies in value log files of the
//! engine, which never change once they are full (`storage/engine/value_log/`). The snapshot hard-links
//! them and refers to the records in them. So it costs a sync and a thousandth of the state's size; and no
//! space, until the state has moved on:
//!
//! ```text
//! T-I.snapshot           … | length + 2^31 | crc | kind of the record u8, pointer | …
//! T-I.00000007.values    a hard link to state/1/values/00000007.values
//! ```
//!
//! A peer is sent all records inline, and stores them as such a file. The engine may be deleted or
//! defragmented: the links keep the contents. They are durable before the snapshot gets its name, and are
//! removed after it.

mod file;
mod format;
mod loaded;
mod names;
pub mod policy;
mod store;

pub use file::SnapshotFile;
pub use format::{is_damage, write};
pub use loaded::LoadedState;
pub use store::{DamagedSnapshot, SnapshotStore};
