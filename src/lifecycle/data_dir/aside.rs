//! Keeps the data of a pod's earlier members, which must not run again but may be the last copy.
//!
//! ```text
//! member/pontoon/          the current member
//! member/pontoon.old-1/    earlier members, unchanged; the highest number is the latest
//! ```
//!
//! The directories are renamed only at startup, before any file in them is open. A recovery from old data is
//! therefore recorded in that data's `member.toml` first, and finished by the next start.

use std::io;
use std::path::{Path, PathBuf};

use anyhow::Context;

use super::durable_fs::{cannot_write, ignore_missing, rename_dir, sync_dir};
use super::member_file::{MemberFile, parse_id};
use super::own_files::{self, OWN_DIR};
use super::{DataDir, Recovery};

/// Followed by a number.
const PREFIX: &str = "pontoon.old-";

/// A member that was set aside.
pub struct OldMember {
    pub path: PathBuf,
    pub member_id: u64,
    pub cluster_id: u64,
    pub is_rolled_back: bool,
    number: u64,
    recovery: Recovery,
}

impl OldMember {
    /// Deletes its files.
    pub fn delete(&self) -> io::Result<()> {
        own_files::discard(&self.path)?;
        std::fs::remove_dir_all(&self.path)
    }
}

/// The members that were set aside in `--data-dir`, oldest first.
pub fn list(root: &Path) -> anyhow::Result<Vec<OldMember>> {
    let mut members = Vec::new();
    for entry in std::fs::read_dir(root.join("member")).into_iter().flatten() {
        let path = entry?.path();
        let name = path.file_name().and_then(|name| name.to_str());
        let number = name.and_then(|name| name.strip_prefix(PREFIX)?.parse().ok());
        if let Some(number) = number.filter(|_| MemberFile::exists(&path)) {
            let member = MemberFile::read(&path)?;
            members.push(OldMember {
                path,
                member_id: parse_id(&member.member_id)?,
                cluster_id: parse_id(&member.cluster_id)?,
                is_rolled_back: member.rolled_back,
                number,
                recovery: member.recovery,
            });
        }
    }
    members.sort_by_key(|member| member.number);
    Ok(members)
}

impl DataDir {
    /// Moves the member's files aside, so that the next [`DataDir::open`] creates a new member. Returns their
    /// new location.
    pub fn set_aside(self) -> anyhow::Result<PathBuf> {
        let aside = next_path(&self.root, &list(&self.root)?);
        let moved = rename_aside(&self.path, &aside).and_then(|()| sync_dir(&self.root.join("member")));
        moved.with_context(|| cannot_write(&self.root))?;
        Ok(aside)
    }
}

fn next_path(root: &Path, members: &[OldMember]) -> PathBuf {
    let number = members.last().map_or(1, |latest| latest.number + 1);
    root.join("member").join(format!("{PREFIX}{number}"))
}

fn rename_aside(own: &Path, aside: &Path) -> io::Result<()> {
    // An interrupted deletion may have left a directory without a member.
    ignore_missing(std::fs::remove_dir_all(aside))?;
    rename_dir(own, aside)
}

/// If a recovery from an old member has begun, makes it the current member again.
pub(super) fn finish_recovery(root: &Path) -> anyhow::Result<()> {
    let members = list(root)?;
    let Some(old) = members.iter().find(|old| old.recovery == Recovery::Begun) else {
        return Ok(());
    };
    let own = root.join(OWN_DIR);
    let has_cluster = own_files::has_cluster(&own)?;
    let replace = || {
        if has_cluster {
            rename_aside(&own, &next_path(root, &members))?;
        } else if own.exists() {
            own_files::discard(&own)?;
            std::fs::remove_dir_all(&own)?;
        }
        rename_dir(&old.path, &own)?;
        sync_dir(&root.join("member"))
    };
    replace().with_context(|| cannot_write(root))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Opens a member of cluster 5 that has a log segment.
    fn open_member(root: &Path, wal_dir: Option<&Path>) -> DataDir {
        let data_dir = DataDir::open(root, "db-0", wal_dir).unwrap();
        data_dir.persist_cluster_id()(5).unwrap();
        data_dir.mark_opened().unwrap();
        let id = data_dir.member_id().unwrap();
        std::fs::write(data_dir.join("wal/1.wal"), id.to_string()).unwrap();
        data_dir
    }

    fn assert_has_own_log(dir: &Path, member_id: u64) {
        let log = std::fs::read_to_string(dir.join("wal/1.wal")).unwrap();
        assert_eq!(log, member_id.to_string());
    }

    #[test]
    fn old_members_keep_their_logs_until_they_are_deleted_or_recovered() {
        for has_wal_dir in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let root = dir.path().join("data");
            let wal_dir = has_wal_dir.then(|| dir.path().join("log"));
            for _ in 0..3 {
                open_member(&root, wal_dir.as_deref()).set_aside().unwrap();
            }
            drop(DataDir::open(&root, "db-0", wal_dir.as_deref()).unwrap());
            let [first, second, third] = <[_; 3]>::try_from(list(&root).unwrap()).ok().unwrap();
            assert_has_own_log(&first.path, first.member_id);

            first.delete().unwrap();
            let mut file = MemberFile::read(&third.path).unwrap();
            file.set_recovery(6, Recovery::Begun, &third.path).unwrap();
            let recovered = DataDir::open(&root, "db-0", wal_dir.as_deref()).unwrap();
            assert_eq!(recovered.cluster_id().unwrap(), 6);
            assert_has_own_log(recovered.path(), third.member_id);
            assert_has_own_log(&second.path, second.member_id);
            assert_eq!(list(&root).unwrap().len(), 1);
        }
    }
}
