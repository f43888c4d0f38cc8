//! Marks the directory of a restore that fails on its arguments. A script that ignores the error starts the member
//! next, which would otherwise create an empty cluster.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use pontoon_cli::terminal::go_flags;
use pontoon_cli::terminal::program::Program;

use crate::lifecycle::data_dir::restore::UnfinishedRestore;

/// The directory of a restore without `--data-dir`.
pub fn default_dir(name: &str) -> PathBuf {
    let ending = if Program::current().is_etcds() {
        "etcd"
    } else {
        "pontoon"
    };
    format!("{name}.{ending}").into()
}

/// A directory that has a member stays unchanged. Errors are ignored, because the first one is reported.
pub fn mark(data_dir: &Path, wal_dir: Option<&Path>) {
    let _ = UnfinishedRestore::begin(data_dir, wal_dir);
}

/// Marks the directory if `words`, which clap has rejected, are a restore.
pub fn mark_after_usage_error(root: &clap::Command, words: impl IntoIterator<Item = OsString>) {
    // The rules of etcd's programs would only repeat their warnings.
    let words = go_flags::normalize(root, words, Program::Pontoon).words;
    let mut commands = words.iter().filter(|word| !word.as_bytes().starts_with(b"-"));
    let is_restore = ["snapshot", "restore"]
        .into_iter()
        .all(|name| commands.next().is_some_and(|word| word == name));
    // The bare command is a request for its usage.
    if !is_restore || words.len() == 2 {
        return;
    }
    let value = |flag: &str| {
        let last = words
            .iter()
            .rev()
            .find_map(|word| word.as_bytes().strip_prefix(flag.as_bytes()));
        last.filter(|value| !value.is_empty()).map(OsStr::from_bytes)
    };
    let name = value("--name=").map_or("default".into(), OsStr::to_string_lossy);
    let data_dir = value("--data-dir=").map_or_else(|| default_dir(&name), PathBuf::from);
    mark(&data_dir, value("--wal-dir=").map(Path::new));
}
