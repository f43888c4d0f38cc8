//! Reads `--root-password-file`.

use std::path::Path;

use anyhow::{Context, ensure};
use pontoon_proto::input::decode_text;

/// bcrypt's limit, without its terminating zero byte.
const MAX_PASSWORD_BYTES: usize = 71;

/// Returns the password in a file, without the line ending that editors add.
pub fn read_password(file: &Path) -> anyhow::Result<String> {
    let text = decode_text(&std::fs::read(file).context("cannot read the file")?)?;
    let password = text.trim_end_matches(['\r', '\n']);
    ensure!(
        (1..=MAX_PASSWORD_BYTES).contains(&password.len()) && !password.contains('\n'),
        "expected a single line of 1 to {MAX_PASSWORD_BYTES} bytes"
    );
    Ok(password.to_string())
}
