//! The envelope of every archive file: a checksum, and optionally encryption.
//!
//! ```text
//! plain         = "PONTARC" | version u8 | 0 | contents | SHA-256
//! encrypted     = "PONTARC" | 1 | 1 | salt [32] | AES-256-GCM(contents) | tag [16] | SHA-256
//! authenticated = "PONTARC" | 2 | 2 | salt [32] | contents | tag [16] | SHA-256
//! ```
//!
//! Both the checksum and the tag cover the file's path, so a renamed file is rejected. The checksum needs no
//! key, which distinguishes a damaged file from a wrong key. Records that hold only names, revisions and
//! times are authenticated but not encrypted, so that monitoring needs no key.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use bytes::{Bytes, BytesMut};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::{digest, hkdf};

use super::damage::Damage;
use super::fingerprint::{Digest, to_digest};

const MAGIC: &[u8] = b"PONTARC";
const HEADER: usize = MAGIC.len() + 2;
const PLAIN: u8 = 0;
const ENCRYPTED: u8 = 1;
const AUTHENTICATED: u8 = 2;
const SALT: usize = 32;
const TAG: usize = 16;
const CHECKSUM: usize = digest::SHA256_OUTPUT_LEN;
const MIN_KEY_BYTES: usize = 32;

/// What a key does to a file. The value is the version in its header.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Privacy {
    Encrypted = 1,
    Readable = 2,
}

/// The key does not fit an intact file. Retrying cannot help.
#[derive(Debug, Clone, thiserror::Error)]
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

pub fn seal(path: &str, contents: &[u8], key: Option<&Key>, privacy: Privacy) -> Bytes {
    let mut file = Vec::with_capacity(HEADER + SALT + contents.len() + TAG + CHECKSUM);
    file.extend_from_slice(MAGIC);
    file.push(privacy as u8);
    match key {
        Some(key) => {
            let salt: [u8; SALT] = rand::random();
            file.push(match privacy {
                Privacy::Encrypted => ENCRYPTED,
                Privacy::Readable => AUTHENTICATED,
            });
            file.extend_from_slice(&salt);
            file.extend_from_slice(contents);
            let (key, nonce) = key.for_file(&salt);
            let tag = match privacy {
                Privacy::Encrypted => {
                    key.seal_in_place_separate_tag(nonce, Aad::from(path), &mut file[HEADER + SALT..])
                }
                Privacy::Readable => key.seal_in_place_separate_tag(nonce, associated(path, &file), &mut []),
            };
            let tag = tag.expect("a file is far below AES-GCM's limit of 64 GiB");
            file.extend_from_slice(tag.as_ref());
        }
        None => {
            file.push(PLAIN);
            file.extend_from_slice(contents);
        }
    }
    let checksum = checksum(path, &file);
    file.extend_from_slice(&checksum);
    file.into()
}

/// A file whose checksum is correct.
#[derive(Clone)]
pub struct Checked {
    /// Everything before the checksum.
    bytes: Bytes,
    checksum: Digest,
}

/// A file that fits the key.
pub struct File {
    pub contents: Bytes,
    pub checksum: Digest,
}

pub fn check(path: &str, file: Bytes) -> Result<Checked> {
    let truncated = || Damage::corrupt(path, "it is truncated");
    ensure!(file.len() >= HEADER + CHECKSUM, truncated());
    let bytes = file.slice(..file.len() - CHECKSUM);
    let checksum = checksum(path, &bytes);
    ensure!(
        file.ends_with(&checksum) && file.starts_with(MAGIC),
        Damage::corrupt(path, "its checksum is wrong")
    );
    match (bytes[HEADER - 2], bytes[HEADER - 1]) {
        (1 | 2, PLAIN) => {}
        (1, ENCRYPTED) | (2, AUTHENTICATED) => ensure!(bytes.len() >= HEADER + SALT + TAG, truncated()),
        (version, _) => bail!("{path} has format {version}: read it with a newer version of Pontoon"),
    }
    Ok(Checked { bytes, checksum })
}

impl Checked {
    fn mode(&self) -> u8 {
        self.bytes[HEADER - 1]
    }

    /// The contents, unless they are encrypted. They are not authenticated.
    pub fn readable(&self) -> Option<Bytes> {
        match self.mode() {
            PLAIN => Some(self.bytes.slice(HEADER..)),
            AUTHENTICATED => Some(self.bytes.slice(HEADER + SALT..self.bytes.len() - TAG)),
            _ => None,
        }
    }

    pub fn open(self, path: &str, key: Option<&Key>) -> Result<File, KeyMismatch> {
        let wrong = |_| KeyMismatch::Wrong(path.to_string());
        let contents = match (self.mode(), key) {
            (PLAIN, None) => self.bytes.slice(HEADER..),
            (PLAIN, Some(_)) => return Err(KeyMismatch::Unexpected(path.to_string())),
            (_, None) => return Err(KeyMismatch::Missing(path.to_string())),
            (AUTHENTICATED, Some(key)) => {
                let (key, nonce) = key.for_file(&self.bytes[HEADER..HEADER + SALT]);
                let (signed, tag) = self.bytes.split_at(self.bytes.len() - TAG);
                key.open_in_place(nonce, associated(path, signed), &mut tag.to_vec())
                    .map_err(wrong)?;
                self.bytes.slice(HEADER + SALT..signed.len())
            }
            (_, Some(key)) => {
                let (key, nonce) = key.for_file(&self.bytes[HEADER..HEADER + SALT]);
                let mut contents = BytesMut::from(self.bytes).split_off(HEADER + SALT);
                let opened = key.open_in_place(nonce, Aad::from(path), &mut contents);
                let length = opened.map_err(wrong)?.len();
                contents.truncate(length);
                contents.freeze()
            }
        };
        Ok(File {
            contents,
            checksum: self.checksum,
        })
    }
}

fn associated(path: &str, bytes: &[u8]) -> Aad<Vec<u8>> {
    Aad::from([path.as_bytes(), &[0], bytes].concat())
}

fn checksum(path: &str, bytes: &[u8]) -> Digest {
    let mut hash = digest::Context::new(&digest::SHA256);
    for part in [path.as_bytes(), &[0], bytes] {
        hash.update(part);
    }
    to_digest(hash)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(byte: u8) -> Key {
        Key([byte; 32].as_slice().into())
    }

    fn open(path: &str, file: Bytes, key: Option<&Key>) -> Result<Bytes> {
        Ok(check(path, file)?.open(path, key)?.contents)
    }

    #[test]
    fn every_flipped_bit_truncation_and_rename_is_detected() {
        let key = key(7);
        let keys = [None, Some(&key), Some(&key)];
        for (key, privacy) in
            keys.into_iter()
                .zip([Privacy::Encrypted, Privacy::Encrypted, Privacy::Readable])
        {
            let file = seal("a", b"contents", key, privacy);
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

    #[test]
    fn readable_file_cannot_be_forged_without_the_key() {
        let file = seal("a", b"contents", Some(&key(7)), Privacy::Readable);
        assert_eq!(check("a", file.clone()).unwrap().readable().unwrap(), "contents");
        let mut forged = file[..file.len() - CHECKSUM].to_vec();
        forged[HEADER + SALT] ^= 1;
        forged.extend(checksum("a", &forged));
        for (file, key) in [(forged.into(), key(7)), (file, key(8))] {
            assert!(open("a", file, Some(&key)).unwrap_err().is::<KeyMismatch>());
        }
    }
}
