//! Unpacks the frames that an API server writes with `--storage-compression-config`, since Kubernetes 1.38.
//!
//! A frame has [`MAGIC`], a byte for the algorithm, a little-endian CRC-32C of all other bytes, and a body. The format
//! is defined in `pkg/storage/value/compression/format.go` of `k8s.io/apiserver`.

use std::borrow::Cow;

use flate2::{Decompress, FlushDecompress, Status};

use super::Unreadable;

pub const MAGIC: &[u8] = b"\0k8s";
/// The body is the value itself.
const STORED: u8 = 0;
/// The body is the value's length as a varint, and a raw DEFLATE stream.
const DEFLATE: u8 = 1;
/// An API server neither compresses nor inflates a larger value.
const MAX_INFLATED_BYTES: u64 = 1472 << 10;

/// Returns the contents of a frame, or any other value unchanged.
pub fn decompress(value: &[u8]) -> Result<Cow<'_, [u8]>, Unreadable> {
    if !value.starts_with(MAGIC) {
        return Ok(value.into());
    }
    let (head @ [.., algorithm], rest) = value.split_first_chunk::<5>().ok_or(Unreadable::Damaged)?;
    let (checksum, body) = rest.split_first_chunk().ok_or(Unreadable::Damaged)?;
    if crc32c::crc32c_append(crc32c::crc32c(head), body) != u32::from_le_bytes(*checksum) {
        return Err(Unreadable::Damaged);
    }
    match *algorithm {
        STORED => Ok(body.into()),
        DEFLATE => inflate(body).map(Cow::Owned).ok_or(Unreadable::Damaged),
        _ => Err(Unreadable::UnknownFormat),
    }
}

fn inflate(mut body: &[u8]) -> Option<Vec<u8>> {
    let length = prost::encoding::decode_varint(&mut body).ok();
    let length = length.filter(|length| *length <= MAX_INFLATED_BYTES)?;
    let mut value = vec![0; length as usize];
    let mut stream = Decompress::new(false);
    let status = stream.decompress(body, &mut value, FlushDecompress::Finish);
    let is_exact = stream.total_in() == body.len() as u64 && stream.total_out() == length;
    (status.ok()? == Status::StreamEnd && is_exact).then_some(value)
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    fn frame(algorithm: u8, body: &[u8]) -> Vec<u8> {
        let checksum = crc32c::crc32c(&[MAGIC, &[algorithm], body].concat());
        [MAGIC, &[algorithm], &checksum.to_le_bytes(), body].concat()
    }

    fn deflated(value: &[u8], declared_length: u64) -> Vec<u8> {
        let mut body = Vec::new();
        prost::encoding::encode_varint(declared_length, &mut body);
        let mut encoder = flate2::read::DeflateEncoder::new(value, flate2::Compression::fast());
        encoder.read_to_end(&mut body).unwrap();
        body
    }

    #[test]
    fn any_truncation_or_flipped_bit_is_damage() {
        for whole in [frame(STORED, b"value"), frame(DEFLATE, &deflated(b"value", 5))] {
            assert_eq!(decompress(&whole).unwrap(), &b"value"[..]);
            for at in MAGIC.len()..whole.len() {
                assert_eq!(decompress(&whole[..at]), Err(Unreadable::Damaged));
                let mut damaged = whole.clone();
                damaged[at] ^= 1;
                assert_eq!(decompress(&damaged), Err(Unreadable::Damaged));
            }
        }
        assert_eq!(decompress(&frame(2, b"value")), Err(Unreadable::UnknownFormat));
    }

    #[test]
    fn stream_must_have_the_declared_length_within_the_limit() {
        let zeros = |length| deflated(&vec![0; length as usize], length);
        assert!(decompress(&frame(DEFLATE, &zeros(MAX_INFLATED_BYTES))).is_ok());
        for body in [
            zeros(MAX_INFLATED_BYTES + 1),
            deflated(b"value", 4),
            deflated(b"value", 6),
            deflated(b"value", u64::MAX),
            [deflated(b"value", 5), vec![0]].concat(),
        ] {
            assert_eq!(decompress(&frame(DEFLATE, &body)), Err(Unreadable::Damaged));
        }
    }
}
