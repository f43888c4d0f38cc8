//! Public keys. Go refuses a handshake if any certificate in it has a malformed key, even an unused one.

use super::read_algorithm;
use super::reader::{INTEGER, Reader, SEQUENCE};

const RSA: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, 1];
const DSA: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x38, 4, 1];
const ECDSA: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 2, 1];
const X25519: &[u8] = &[0x2b, 0x65, 0x6e];
const ED25519: &[u8] = &[0x2b, 0x65, 0x70];
const P224: &[u8] = &[0x2b, 0x81, 4, 0, 0x21];
const P256: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 3, 1, 7];
const P384: &[u8] = &[0x2b, 0x81, 4, 0, 0x22];
const P521: &[u8] = &[0x2b, 0x81, 4, 0, 0x23];
const NULL: &[u8] = &[5, 0];
/// The first byte of an uncompressed point.
const UNCOMPRESSED: u8 = 4;
/// 2048 and 8192 bits.
const MIN_RSA_BYTES: usize = 256;
const MAX_RSA_BYTES: usize = 1024;

/// Whether signatures can be verified with a well-formed key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeySupport {
    Supported,
    Unsupported,
}

impl KeySupport {
    /// Checks a `SubjectPublicKeyInfo`. None if Go refuses it.
    pub fn decode(encoded: &[u8]) -> Option<KeySupport> {
        let ((algorithm, parameters), key) = Reader::sequence_in(encoded, |fields| {
            Some((fields.nested(SEQUENCE, read_algorithm)?, fields.bytes()?))
        })?;
        let is_plain_key = parameters.is_empty() && key.len() == 32;
        match algorithm {
            RSA => rsa(key).filter(|_| parameters == NULL),
            ECDSA => ecdsa(Reader::all(parameters, Reader::oid)?, key),
            ED25519 => is_plain_key.then_some(KeySupport::Supported),
            X25519 => is_plain_key.then_some(KeySupport::Unsupported),
            DSA => {
                Reader::all(key, positive)?;
                let numbers = Reader::sequence_in(parameters, |numbers| numbers.list(positive))?;
                (numbers.len() == 3).then_some(KeySupport::Unsupported)
            }
            _ => Some(KeySupport::Unsupported),
        }
    }
}

fn rsa(key: &[u8]) -> Option<KeySupport> {
    let (modulus, exponent) =
        Reader::sequence_in(key, |fields| Some((positive(fields)?, fields.count(INTEGER)?)))?;
    if exponent == 0 || modulus.len() > MAX_RSA_BYTES {
        return None;
    }
    // `ring` accepts larger exponents than Go does.
    if modulus.len() < MIN_RSA_BYTES || i32::try_from(exponent).is_err() {
        return Some(KeySupport::Unsupported);
    }
    Some(KeySupport::Supported)
}

fn ecdsa(curve: &[u8], point: &[u8]) -> Option<KeySupport> {
    if point.first() != Some(&UNCOMPRESSED) {
        return None;
    }
    let is_on_curve = match curve {
        P224 => return (point.len() == 57).then_some(KeySupport::Unsupported),
        P256 => p256::PublicKey::from_sec1_bytes(point).is_ok(),
        P384 => p384::PublicKey::from_sec1_bytes(point).is_ok(),
        P521 => p521::PublicKey::from_sec1_bytes(point).is_ok(),
        _ => false,
    };
    is_on_curve.then_some(KeySupport::Supported)
}

/// Reads an integer above zero, and returns it without a leading zero.
fn positive<'a>(reader: &mut Reader<'a>) -> Option<&'a [u8]> {
    match reader.integer()? {
        [0] | [0x80..=0xff, ..] => None,
        [0, digits @ ..] | digits => Some(digits),
    }
}
