//! Finds and damages the files of a member.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// The files with this extension in a directory and its subdirectories, sorted. A running member may remove
/// any of them.
pub fn files_below(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let mut found = all_files_below(dir);
    found.retain(|path| path.extension().is_some_and(|ending| ending == extension));
    found
}

/// Like `files_below`, with or without an extension.
pub fn all_files_below(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        if path.is_dir() {
            found.extend(all_files_below(&path));
        } else {
            found.push(path);
        }
    }
    found.sort();
    found
}

/// The engine directories in a member's `state` directory.
pub fn engines(state: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(state).unwrap().flatten();
    let paths = entries.map(|entry| entry.path());
    paths.filter(|path| path.is_dir()).collect()
}

/// Flips a bit in place, so that all hard links are affected. A file that is too short is left unchanged.
pub fn flip_bit(path: &Path, offset: u64) {
    let file = File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    if file.read_exact_at(&mut byte, offset).is_ok() {
        file.write_all_at(&[byte[0] ^ 1], offset).unwrap();
    }
}

/// Flips a bit of `needle` in the first of the files that contains it, and returns that file.
pub fn flip_bit_of(files: &[PathBuf], needle: &[u8]) -> Option<PathBuf> {
    files.iter().find_map(|path| {
        let bytes = std::fs::read(path).ok()?;
        let at = bytes.windows(needle.len()).position(|window| window == needle)?;
        flip_bit(path, at as u64);
        Some(path.clone())
    })
}

/// Replaces the only occurrence of `from` in a log segment with as many other bytes, and recomputes all
/// checksums.
pub fn edit_segment(path: &Path, from: &[u8], to: &[u8]) {
    let mut bytes = std::fs::read(path).unwrap();
    let number = |bytes: &[u8], at: usize| u32::from_le_bytes(bytes[at..at + 4].try_into().unwrap());
    let mut chain = number(&bytes, 12);
    let (mut at, mut edits) = (44, 0);
    while bytes[at..at + 9] != [0; 9] {
        let end = at + 9 + number(&bytes, at + 4) as usize;
        if let Some(found) = bytes[at..end]
            .windows(from.len())
            .position(|window| window == from)
        {
            bytes[at + found..][..from.len()].copy_from_slice(to);
            edits += 1;
        }
        chain = crc32c::crc32c_append(chain, &bytes[at + 4..end]);
        bytes[at..at + 4].copy_from_slice(&chain.to_le_bytes());
        at = end;
    }
    assert_eq!(edits, 1, "records with {:?}", String::from_utf8_lossy(from));
    std::fs::write(path, bytes).unwrap();
}
