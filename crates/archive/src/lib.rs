//! Pontoon's backups, and its continuous archive: every revision of a store, in a directory or an S3 bucket.
//!
//! A *timeline* is one history of one cluster. It consists of *bases*, which are ordinary backups, and
//! *segments*, which hold the changes of consecutive revisions. Each segment names its predecessor, and each
//! base names the segment that contains its revision. A base serves the revisions that it contains, and those
//! that an unbroken chain of segments reaches from it:
//!
//! ```text
//! bases      B10 (from 4)        B35             B85 (from 80)
//! segments   10-20 <- 21-30 <- 31-40 <- 41-50   lost   <- 81-90
//! periods  4 ================================ 50       80 ==== 90
//! ```
//!
//! A revision number does not identify its contents, because a cluster can be rolled back. So the archiver
//! extends a chain only after it has found the chain's last revision unchanged in the cluster. Otherwise it
//! starts a new timeline, whose *origin* names its parent. A restored cluster does the same, so the timelines
//! of a store form a family tree. A timeline's *mark* states until when it is complete.
//!
//! Correctness never depends on there being a single archiver. The archiver is a client: members hold no
//! bucket credentials and never wait for it.
//!
//! | module | purpose |
//! |---|---|
//! | [`backup`] | one revision of a store in etcd's snapshot format; also used without an archive |
//! | [`storage`], [`files`] | a directory or a bucket; reads with retries, and their errors |
//! | [`envelope`] | the checksum and encryption of a file |
//! | [`names`], [`segment`], [`base`], [`records`] | the names and contents of the files |
//! | [`fingerprint`] | the identity of a revision |
//! | [`timeline`], [`location`] | the files of a timeline; the family tree |
//! | [`coverage`] | the one definition of what is restorable |
//! | [`run`] | the archiver |
//! | [`read`] | extraction, verification and history |
//!
//! `docs/internals/archive-format.md` specifies the files.
// The documentation of a module also links to its private items.
#![allow(rustdoc::private_intra_doc_links)]

// Gives every `#[test]` a time limit.
#[cfg(test)]
#[macro_use]
extern crate pontoon_test;

pub mod backup;
mod base;
pub mod coverage;
pub mod damage;
mod envelope;
pub mod files;
mod fingerprint;
pub mod location;
pub mod names;
pub mod read;
pub mod records;
pub mod run;
mod segment;
pub mod storage;
pub mod timeline;

pub use self::envelope::KeyMismatch;
pub use self::files::Archive;

/// The local time in milliseconds since the Unix epoch.
pub fn now_ms() -> i64 {
    jiff::Timestamp::now().as_millisecond()
}

pub fn format_time(time_ms: i64) -> String {
    jiff::Timestamp::from_millisecond(time_ms).map_or(time_ms.to_string(), |time| format!("{time:.3}"))
}
