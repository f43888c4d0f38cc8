//! The envelope of every archive file: a checksum, and optionally encryption.
//!
//! ```text
//! plain     = "PONTARC" | version u8 | 0 | contents | SHA-256
//! encrypted = "PONTARC" | version u8 | 1 | salt [32] | AES-256-GCM(contents) | tag [16] | SHA-256
//! ```
//!
//! Both the checksum and the tag cover the file's path, so a renamed file is rejected. The checksum needs no
//! key, which distinguishes a damaged file from a wrong key.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use bytes::{Buf, Bytes, BytesMut};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::{digest, hkdf};

const MAGIC: &[u8] = b"PONTARC";
const VERSION: u8 = 1;
const HEADER: usize = MAGIC.len() + 2;
const SALT: usize = 32;
const CHECKSUM: usize = digest::SHA256_OUTPUT_LEN;
const MIN_KEY_BYTES: usize = 32;

/// The key does not fit an intact file. Retrying cannot help.
#[derive(Debug, thiserror::Error)]
pub enum KeyMismatch {
    #[error("{0} is encrypted: specify its key with --key-file")]
    Missing(String),
    #[error("cannot decrypt {0}: --key-file has the wrong key")]
    Wrong(String),
    /// Accepting the file would let anyone who can write to the storage forge changes.
    #[error("{0} is not encrypted: omit --key-file, or use another location for an encrypted archive")]
    Unexpected(String),
}

/// The secret from `--key-file`.
#[derive(Clone)]
pub struct Key(Arc<[u8]>);

impl Key {
    pub fn read(file: &Path) -> Result<Key> {
        let name = file.display();
        let bytes = std::fs::read(file).with_context(|| format!("--key-file: cannot read {name}"))?;
        // An editor or a secret store may add or remove a final newline.
        let secret = bytes.trim_ascii_end();
        ensure!(
            secret.len() >= MIN_KEY_BYTES,
            "--key-file: {name} has fewer than {MIN_KEY_BYTES} bytes; create a key with \
             `openssl rand -hex 32`"
        );
        Ok(Key(secret.into()))
    }

    /// Derives the key of one file. It encrypts only one message, so the nonce can be constant.
    fn for_file(&self, salt: &[u8]) -> (LessSafeKey, Nonce) {
        let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(&self.0);
        let key = secret.expand(&[b"pontoon archive"], &AES_256_GCM);
        let key = UnboundKey::from(key.expect("HKDF can produce 32 bytes"));
        (
            LessSafeKey::new(key),
            Nonce::assume_unique_for_key([0; NONCE_LEN]),
        )
    }
}

pub fn seal(path: &str, contents: &[u8], key: Option<&Key>) -> Bytes {
    let mut file = Vec::with_capacity(HEADER + SALT + contents.len() + AES_256_GCM.tag_len() + CHECKSUM);
    file.extend_from_slice(MAGIC);
    file.extend_from_slice(&[VERSION, u8::from(key.is_some())]);
    match key {
        Some(key) => {
            let salt: [u8; SALT] = rand::random();
            file.extend_from_slice(&salt);
            file.extend_from_slice(contents);
            let (key, nonce) = key.for_file(&salt);
            let tag = key.seal_in_place_separate_tag(nonce, Aad::from(path), &mut file[HEADER + SALT..]);
            file.extend_from_slice(
                tag.expect("a file is far below AES-GCM's limit of 64 GiB")
                    .as_ref(),
            );
        }
        None => file.extend_from_slice(contents),
    }
    let checksum = checksum(path, &file);
    file.extend_from_slice(checksum.as_ref());
    file.into()
}

pub fn open(path: &str, mut file: Bytes, key: Option<&Key>) -> Result<Bytes> {
    ensure!(
        file.len() >= HEADER + CHECKSUM,
        "{path} is damaged: it is truncated"
    );
    let length = file.len() - CHECKSUM;
    let is_intact = checksum(path, &file[..length]).as_ref() == &file[length..];
    ensure!(
        is_intact && file.starts_with(MAGIC),
        "{path} is damaged: its checksum is wrong"
    );
    file.truncate(length);
    file.advance(MAGIC.len());
    let version = file.get_u8();
    ensure!(
        version == VERSION,
        "{path} has format {version}: read it with a newer version of Pontoon"
    );
    let is_encrypted = file.get_u8() != 0;
    match (is_encrypted, key) {
        (false, None) => Ok(file),
        (false, Some(_)) => bail!(KeyMismatch::Unexpected(path.to_string())),
        (true, None) => bail!(KeyMismatch::Missing(path.to_string())),
        (true, Some(key)) => {
            ensure!(file.len() >= SALT, "{path} is damaged: it is truncated");
            let (key, nonce) = key.for_file(&file[..SALT]);
            file.advance(SALT);
            let mut contents = BytesMut::from(file);
            let opened = key.open_in_place(nonce, Aad::from(path), &mut contents);
            let length = opened.map_err(|_| KeyMismatch::Wrong(path.to_string()))?.len();
            contents.truncate(length);
            Ok(contents.freeze())
        }
    }
}

fn checksum(path: &str, bytes: &[u8]) -> digest::Digest {
    let mut hash = digest::Context::new(&digest::SHA256);
    for part in [path.as_bytes(), &[0], bytes] {
        hash.update(part);
    }
    hash.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_flipped_bit_truncation_and_rename_is_detected() {
        for key in [None, Some(Key([7; 32].as_slice().into()))] {
            let key = key.as_ref();
            let file = seal("a", b"contents", key);
            assert_eq!(open("a", file.clone(), key).unwrap(), "contents");
            assert!(open("b", file.clone(), key).is_err());
            for bit in 0..file.len() * 8 {
                let mut flipped = file.to_vec();
                flipped[bit / 8] ^= 1 << (bit % 8);
                let error = open("a", flipped.into(), key).unwrap_err();
                assert!(error.to_string().starts_with("a is damaged"), "{error}");
                assert!(open("a", file.slice(..bit / 8), key).is_err());
            }
        }
    }
}
