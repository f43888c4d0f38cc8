//! Verifies a backup while it passes through, and holds back its end until the checksum has matched.

use pontoon_archive::backup::{CHECKSUM, OpenError};
use sha2::{Digest, Sha256};

/// Without only its checksum, a backup would look like a whole database from a data directory of etcd.
const HELD_BYTES: usize = 4096 + CHECKSUM;

#[derive(Default)]
pub struct CheckedStream {
    /// Of the bytes that have been released.
    hash: Sha256,
    held: Vec<u8>,
}

impl CheckedStream {
    /// Adds the next bytes, and returns those that can be passed on.
    pub fn push(&mut self, bytes: &[u8]) -> Vec<u8> {
        self.held.extend_from_slice(bytes);
        let end = self.held.split_off(self.held.len().saturating_sub(HELD_BYTES));
        let released = std::mem::replace(&mut self.held, end);
        self.hash.update(&released);
        released
    }

    /// Returns the remaining bytes.
    pub fn finish(mut self) -> Result<Vec<u8>, OpenError> {
        let (data, checksum) = self
            .held
            .split_last_chunk::<CHECKSUM>()
            .ok_or(OpenError::Checksum)?;
        self.hash.update(data);
        if self.hash.finalize()[..] == checksum[..] {
            Ok(self.held)
        } else {
            Err(OpenError::Checksum)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn end_is_released_only_with_a_valid_checksum() {
        let data = Vec::from_iter((0..10_000_u32).map(|number| number as u8));
        let backup = [&data[..], &Sha256::digest(&data)].concat();
        for (chunk_bytes, is_damaged) in [(1, false), (5000, false), (20_000, false), (5000, true)] {
            let mut sent = backup.clone();
            sent[7] ^= u8::from(is_damaged);
            let mut stream = CheckedStream::default();
            let released = Vec::from_iter(sent.chunks(chunk_bytes).flat_map(|chunk| stream.push(chunk)));
            assert!(released.len() < data.len());
            let whole = stream.finish().ok().map(|end| [released, end].concat());
            assert_eq!(whole.as_ref(), (!is_damaged).then_some(&backup));
        }
    }
}
