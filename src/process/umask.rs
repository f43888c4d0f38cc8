//! The permissions of the files that a member creates.
//!
//! Most files contain keys, values or password hashes, so the process runs with a umask that makes every new
//! file private. The few that are meant for other programs then get the permissions of the inherited umask.

use std::fs::{File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::OnceLock;

use rustix::fs::Mode;
use rustix::process::umask;

const PRIVATE: Mode = Mode::RWXG.union(Mode::RWXO);

static INHERITED: OnceLock<Mode> = OnceLock::new();

/// Makes all new files private to the user.
pub fn restrict() {
    INHERITED.get_or_init(|| umask(PRIVATE));
}

/// Runs an `exec` with the inherited umask, which the new program would otherwise never see. A data file that
/// another thread creates meanwhile is still in a private directory.
pub fn with_inherited<T>(exec: impl FnOnce() -> T) -> T {
    let current = INHERITED.get().map(|inherited| umask(*inherited));
    let result = exec();
    if let Some(current) = current {
        umask(current);
    }
    result
}

/// Gives a new file the permissions of `mode` that the inherited umask allows.
pub fn share_file(file: &File, mode: u32) -> io::Result<()> {
    inherited_permissions(mode as _).map_or(Ok(()), |permissions| file.set_permissions(permissions))
}

/// Applies the inherited umask to a new Unix socket.
pub fn share_socket(path: &Path) -> io::Result<()> {
    inherited_permissions(0o777).map_or(Ok(()), |permissions| std::fs::set_permissions(path, permissions))
}

/// Returns `None` if the inherited umask is still in effect.
fn inherited_permissions(mode: rustix::fs::RawMode) -> Option<Permissions> {
    let mode = Mode::from_raw_mode(mode).difference(*INHERITED.get()?);
    Some(Permissions::from_mode(mode.as_raw_mode() as _))
}
