//! Converts the data directories of earlier releases, so that the rest of the code handles only one
//! [layout](super::layout).
//!
//! | created by | differs in | module |
//! |---|---|---|
//! | 0.1.0 | the member's files are directly in `--data-dir` | [`from_0_1`] |
//! | 0.2.0 | links and the applied state are outside `member/` | [`from_0_2`] |
//!
//! A migration stores no progress. It derives its steps from the directory, and each step leaves a directory
//! from which the remaining steps are derived again.
//!
//! The files themselves are not converted: each reader accepts all earlier formats of its file.

mod from_0_1;
pub(super) mod from_0_2;

use std::path::Path;

pub(super) use self::from_0_1::has_member as has_top_level_member;
use super::member_file::MemberFile;
use super::own_files::OWN_DIR;

/// Migrates the directory, if necessary. The caller must hold its [lock](super::durable_fs::DirLock).
pub(super) fn run(root: &Path, wal_dir: Option<&Path>) -> anyhow::Result<()> {
    // Otherwise a copy at the top level is left over from an interrupted migration.
    if !MemberFile::exists(&root.join(OWN_DIR)) {
        MemberFile::restore_if_missing(root)?;
    }
    // Duplicates that a copy made of 0.2.0's links must be gone before they are mistaken for a member.
    from_0_2::run(root, wal_dir)?;
    from_0_1::run(root, wal_dir)
}
