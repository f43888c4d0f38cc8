//! The files of `export`, `apply` and `diff --file`: the keys of one prefix, in YAML or JSON.
//!
//! ```yaml
//! prefix: app/
//! keys:
//!   app/db: main
//!   app/db/host: db-1
//!   app/logo: !!binary iVBORw==
//! ```
//!
//! The keys are a flat mapping, because a tree could not hold both `app/db` and `app/db/host`. Every value is a
//! string. Bytes that are not text are written in base64, after `!!binary`. JSON has no tags, so there the marker
//! is the start of the string.

mod parse;
mod print;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io::Read;
use std::path::Path;

use bytes::Bytes;
use pontoon_proto::pb::mvccpb::KeyValue;
use sha2::{Digest, Sha256};

pub use self::print::{Printer, Syntax};
use super::differences::Difference;
use crate::commands::BackupPairs;
use crate::terminal::error::{CommandError, Exit};

/// Begins a string that is base64.
const BINARY_MARKER: &str = "!!binary ";
/// A file is held in memory.
pub const MAX_FILE_BYTES: usize = 1 << 30;

#[derive(Debug, Clone, PartialEq)]
pub struct KeyFile {
    pub prefix: Bytes,
    /// Every key begins with the prefix.
    pub pairs: BTreeMap<Bytes, Bytes>,
}

impl KeyFile {
    /// Reads a file, or standard input for `-`.
    pub fn read(path: &Path) -> Result<KeyFile, CommandError> {
        let name = path.display();
        let bytes =
            read_bytes(path).map_err(|error| CommandError::new(Exit::Io, format!("{name}: {error}")))?;
        KeyFile::decode(&bytes).map_err(|problem| CommandError::invalid_input(format!("{name}: {problem}")))
    }

    fn decode(bytes: &[u8]) -> Result<KeyFile, String> {
        if bytes.len() > MAX_FILE_BYTES {
            return Err("the file is larger than 1 GiB; split it by prefix".to_string());
        }
        match encoding_rs::UTF_8.decode(bytes) {
            (text, _, false) => parse::parse(&text),
            (_, _, true) => Err("the file is not valid UTF-8; save it in that encoding".to_string()),
        }
    }

    /// Identifies the keys and values, whatever the file's comments and layout are.
    pub fn digest(&self) -> u64 {
        let mut hash = Sha256::new();
        let parts = self.pairs.iter().flat_map(|(key, value)| [key, value]);
        for part in [&self.prefix].into_iter().chain(parts) {
            hash.update((part.len() as u64).to_be_bytes());
            hash.update(part);
        }
        u64::from_be_bytes(*hash.finalize().first_chunk().expect("SHA-256 has 32 bytes"))
    }

    /// The pairs, as a state to compare with the cluster's. It has no revisions.
    pub fn state(&self) -> BackupPairs {
        let pair = |(key, value)| KeyValue {
            key,
            value,
            ..KeyValue::default()
        };
        BackupPairs {
            revision: 0,
            cluster_id: None,
            pairs: Box::new(self.pairs.clone().into_iter().map(pair).map(Ok)),
        }
    }
}

/// Whether a difference between a file (`then`) and the cluster (`now`) counts. A file describes no leases: a leased key
/// belongs to a running client, and matters only if the file gives it another value.
pub fn is_drift(difference: &Difference, counts_extra_keys: bool) -> bool {
    match (&difference.then, &difference.now) {
        (Some(wanted), Some(current)) => wanted.value != current.value,
        (None, Some(extra)) => counts_extra_keys && extra.lease == 0,
        (wanted, None) => wanted.is_some(),
    }
}

/// Reads one byte more than the limit, to show that it is exceeded.
fn read_bytes(path: &Path) -> std::io::Result<Vec<u8>> {
    let input: Box<dyn Read> = if path == Path::new("-") {
        Box::new(std::io::stdin())
    } else {
        Box::new(std::fs::File::open(path)?)
    };
    let mut bytes = Vec::new();
    input.take(MAX_FILE_BYTES as u64 + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}
