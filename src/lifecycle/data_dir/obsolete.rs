//! The `obsolete` file, which exists from the decision to [discard the state](ObsoleteState) until a snapshot has
//! replaced that state.

use std::io;
use std::path::Path;

use anyhow::Context;

use super::durable_fs::{ignore_missing, replace_file, sync_dir};
use crate::raft::recovery::repair::ObsoleteState;

pub(super) const FILE: &str = "obsolete";

/// Reads the file of the member in `dir`.
pub fn read(dir: &Path) -> anyhow::Result<Option<ObsoleteState>> {
    let path = dir.join(FILE);
    match std::fs::read(&path).and_then(|json| Ok(serde_json::from_slice(&json)?)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        read => read.with_context(|| format!("cannot read {}: remove it", path.display())),
    }
}

/// Writes the file durably.
pub fn mark(dir: &Path, state: &ObsoleteState) -> io::Result<()> {
    replace_file(&dir.join(FILE), &serde_json::to_vec(state)?)
}

/// Removes the file durably.
pub fn clear(dir: &Path) -> io::Result<()> {
    ignore_missing(std::fs::remove_file(dir.join(FILE)))?;
    sync_dir(dir)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::entry::new_log_id;

    #[test]
    fn stored_decision_is_read() {
        let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures");
        let expected = ObsoleteState::new(new_log_id(3, 7, 900), vec!["http://127.0.0.1:2380".into()]);
        assert_eq!(read(&fixtures).unwrap(), Some(expected));
    }
}
