//! gRPC framing over HTTP/2 for messages that are already encoded, which tonic would copy into its own
//! buffer.
//!
//! ```text
//! DATA       0  length  message   0  length  message  ...
//! trailers   grpc-status, grpc-message
//! ```

use http::{HeaderMap, HeaderValue};
use pontoon_proto::error::Error;
use tonic::Status;

/// The size of the prefix of a message: one byte for the compression flag, and four for the length.
pub const PREFIX_LEN: usize = 5;

/// Writes the prefix into the first [`PREFIX_LEN`] bytes of `framed`, which were reserved for it.
///
/// Fails with `RESOURCE_EXHAUSTED` if the message is too long for the length field.
pub fn write_length_prefix(framed: &mut [u8]) -> Result<(), Status> {
    write_prefix_before(framed, 0)
}

/// Writes the prefix into the first piece of a message that has `rest` more bytes.
pub fn write_prefix_before(framed: &mut [u8], rest: usize) -> Result<(), Status> {
    let encoded = u32::try_from(framed.len() - PREFIX_LEN + rest)
        .map_err(|_| Status::resource_exhausted(Error::ResponseTooLarge.text()))?;
    framed[0] = 0;
    framed[1..PREFIX_LEN].copy_from_slice(&encoded.to_be_bytes());
    Ok(())
}

/// The trailers of a successful call.
pub fn ok_trailers() -> HeaderMap {
    HeaderMap::from_iter([(Status::GRPC_STATUS, HeaderValue::from_static("0"))])
}

/// The trailers of a call that ended with `status`.
pub fn error_trailers(status: &Status) -> HeaderMap {
    let mut trailers = HeaderMap::new();
    // Special characters are escaped, so this does not fail. Clients could handle a missing status too.
    let _ = status.add_header(&mut trailers);
    trailers
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[test]
    fn the_prefix_contains_the_length() {
        let mut framed = vec![7; PREFIX_LEN + 0x0102];
        write_length_prefix(&mut framed).unwrap();
        assert_eq!(framed[..PREFIX_LEN + 1], [0, 0, 0, 1, 2, 7]);
    }

    #[test]
    fn tonic_can_read_the_trailers() {
        let status = Status::from_header_map(&ok_trailers()).unwrap();
        assert_eq!(status.code(), Code::Ok);
        let status = Status::new(Code::Unavailable, "etcdserver: no leader ✗");
        let read = Status::from_header_map(&error_trailers(&status)).unwrap();
        assert_eq!((read.code(), read.message()), (status.code(), status.message()));
    }
}
