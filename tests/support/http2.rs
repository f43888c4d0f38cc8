//! Just enough of HTTP/2 (RFC 9113) for the clients that write their frames directly.

use tokio::io::{AsyncRead, AsyncReadExt};

pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The stream ID of the frames that concern the whole connection.
pub const CONNECTION: u32 = 0;

// Frame types.
pub const DATA: u8 = 0;
pub const HEADERS: u8 = 1;
pub const RST_STREAM: u8 = 3;
pub const SETTINGS: u8 = 4;
pub const PING: u8 = 6;
pub const GOAWAY: u8 = 7;
pub const WINDOW_UPDATE: u8 = 8;
pub const CONTINUATION: u8 = 9;

// Flags.
pub const ACK: u8 = 1;
pub const END_STREAM: u8 = 1;
pub const END_HEADERS: u8 = 4;

pub fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u32).to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

pub struct Frame {
    pub kind: u8,
    pub flags: u8,
    pub stream: u32,
    pub payload: Vec<u8>,
}

pub async fn read_frame(socket: &mut (impl AsyncRead + Unpin)) -> std::io::Result<Frame> {
    let mut head = [0; 9];
    socket.read_exact(&mut head).await?;
    let [high, middle, low, kind, flags, stream @ ..] = head;
    let mut payload = vec![0; u32::from_be_bytes([0, high, middle, low]) as usize];
    socket.read_exact(&mut payload).await?;
    Ok(Frame {
        kind,
        flags,
        stream: u32::from_be_bytes(stream),
        payload,
    })
}

/// The header block of a gRPC call. The names, `POST` and `http` are entries of HPACK's static table.
pub fn call_headers(path: &str) -> Vec<u8> {
    let field = |name: &[u8], value: &str| [name, &string(value.as_bytes())].concat();
    let authority = field(&[0x01], "localhost");
    let content_type = field(&[0x0f, 0x10], "application/grpc");
    [vec![0x83, 0x86], field(&[0x04], path), authority, content_type].concat()
}

/// An HPACK literal without indexing or Huffman coding.
pub fn header(name: &str, value: &[u8]) -> Vec<u8> {
    [vec![0], string(name.as_bytes()), string(value)].concat()
}

/// A length from 127 on continues in groups of seven bits, like a varint of Protocol Buffers (RFC 7541 §5.1).
fn string(text: &[u8]) -> Vec<u8> {
    let mut encoded = vec![text.len().min(127) as u8];
    if let Some(rest) = text.len().checked_sub(127) {
        prost::encode_length_delimiter(rest, &mut encoded).unwrap();
    }
    encoded.extend(text);
    encoded
}
