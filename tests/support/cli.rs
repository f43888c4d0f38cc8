//! Runs a `pontoon` command to its end, without the test's environment variables.

use std::path::Path;
use std::process::{Command, Output};

use super::cluster::BINARY;

pub fn pontoon(args: &[&str]) -> Output {
    Command::new(BINARY).args(args).env_clear().output().unwrap()
}

/// Runs `pontoon recover` on a data directory.
pub fn recover(data_dir: &Path, flags: &[&str]) -> Output {
    pontoon(&[&["recover", "--data-dir", data_dir.to_str().unwrap()], flags].concat())
}
