//! Recognizes the duplicates that `cp -rL`, `zip -r` and `tar -h` make of a link's target.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

const CHUNK_BYTES: usize = 64 << 10;

/// Whether removing `copy` loses nothing, because `original` has each of its files with the same content.
/// This remains true if the removal is interrupted.
pub(super) fn is_duplicate(copy: &Path, original: &Path) -> io::Result<bool> {
    if leads_into(original, copy) {
        return Ok(false);
    }
    if !copy.is_dir() {
        return Ok(original.is_file() && has_same_content(copy, original)?);
    }
    for entry in std::fs::read_dir(copy)? {
        let entry = entry?;
        if !is_duplicate(&entry.path(), &original.join(entry.file_name()))? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether `path` is `target` or is inside it, after following links.
pub(super) fn leads_into(path: &Path, target: &Path) -> bool {
    let leads = || io::Result::Ok(path.canonicalize()?.starts_with(target.canonicalize()?));
    leads().unwrap_or(false)
}

fn has_same_content(first: &Path, second: &Path) -> io::Result<bool> {
    let mut first = File::open(first)?;
    let mut second = File::open(second)?;
    if first.metadata()?.len() != second.metadata()?.len() {
        return Ok(false);
    }
    let mut expected = vec![0; CHUNK_BYTES];
    let mut found = vec![0; CHUNK_BYTES];
    loop {
        let length = first.read(&mut expected)?;
        second.read_exact(&mut found[..length])?;
        if length == 0 || expected[..length] != found[..length] {
            return Ok(length == 0);
        }
    }
}
