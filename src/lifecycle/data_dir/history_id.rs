//! Ties the applied state to the log that produced it.
//!
//! Two copies of a member that ran separately can reach the same term and index with different entries, so a
//! log position does not show that a state belongs to a log. Each start therefore chooses a random id, and
//! creates an empty file `<id>.digest.id` in both `wal/` and `state/`. The next start uses the state only if each
//! directory has exactly one such file, with the same name. Otherwise it rebuilds the state.
//!
//! The id is a file name rather than a file's content, so that a copy made on top of another history leaves
//! two files. Releases before 0.3.0 ignore these files and write none, so their state is rebuilt once.
//!
//! A start counter would not do, as two copies can reach the same count. Snapshots have no such id, so they
//! must be copied with their log.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::path::Path;

use pontoon_store::storage::{DIGEST_ID_SUFFIX, HISTORY_ID_SUFFIX};

use crate::raft::identity::random_id;

/// Whether the state in the member's directory `own` belongs to its log.
pub(super) fn matches(own: &Path) -> bool {
    let of_log = ids(&own.join("wal"));
    of_log.len() == 1 && of_log == ids(&own.join("state"))
}

/// Removes the state's id, so that the state is rebuilt whichever log it is opened with.
pub(super) fn forget(own: &Path) -> io::Result<()> {
    remove_ids(&own.join("state"))
}

/// Gives the log and the state a new id. The state must belong to the log.
///
/// Nothing is synced: a crash that loses one of the files only causes a rebuild.
pub(super) fn renew(own: &Path) -> io::Result<()> {
    let name = format!("{:016x}{DIGEST_ID_SUFFIX}", random_id());
    for dir in ["wal", "state"].map(|dir| own.join(dir)) {
        std::fs::create_dir_all(&dir)?;
        remove_ids(&dir)?;
        File::create(dir.join(&name))?;
    }
    Ok(())
}

fn remove_ids(dir: &Path) -> io::Result<()> {
    let mut ids = ids(dir).into_iter();
    ids.try_for_each(|name| std::fs::remove_file(dir.join(name)))
}

fn ids(dir: &Path) -> Vec<OsString> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .map(|entry| entry.file_name())
        .filter(|name| name.to_string_lossy().ends_with(HISTORY_ID_SUFFIX))
        .collect()
}
