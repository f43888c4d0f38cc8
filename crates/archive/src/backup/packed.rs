//! Recognizes a backup that is still compressed or encrypted, so that the error can name the cause.

/// How each format begins, its description, and the command that writes the original to standard output.
const FORMATS: [(&[u8], &str, &str); 10] = [
    (b"\x1f\x8b", "compressed with gzip", "gzip -dc"),
    (b"\x28\xb5\x2f\xfd", "compressed with zstd", "zstd -dc"),
    (b"\xfd7zXZ\0", "compressed with xz", "xz -dc"),
    (b"BZh", "compressed with bzip2", "bzip2 -dc"),
    (b"\x04\x22\x4d\x18", "compressed with lz4", "lz4 -dc"),
    (b"PK\x03\x04", "compressed with zip", "unzip -p"),
    (b"age-encryption.org/", "encrypted with age", "age -d"),
    (b"-----BEGIN AGE", "encrypted with age", "age -d"),
    (b"-----BEGIN PGP", "encrypted with PGP", "gpg -d"),
    (b"Salted__", "encrypted with OpenSSL", "openssl enc -d"),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("it is {description}: unpack it first, as with `{command}`")]
pub struct Packed {
    description: &'static str,
    command: &'static str,
}

/// Fails if a file with this beginning is in one of the known formats. A database begins with zeros.
pub fn check(head: &[u8]) -> Result<(), Packed> {
    match FORMATS
        .into_iter()
        .find(|(signature, ..)| head.starts_with(signature))
    {
        Some((_, description, command)) => Err(Packed { description, command }),
        None => Ok(()),
    }
}
