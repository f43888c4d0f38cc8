//! A connection with a few range requests over gRPC, written frame by frame.

use std::io::{self, Read, Write};

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use pontoon::pb::etcdserverpb::{RangeRequest, RangeResponse};
use prost::Message;
use rand::RngExt;
use rand::seq::SliceRandom;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::hpack::{Encoder, Field};
use super::{Choices, KEY, VALUE};
use crate::support::http2::{
    ACK, CONNECTION, CONTINUATION, DATA, END_HEADERS, END_STREAM, GOAWAY, HEADERS, PING, PREFACE, RST_STREAM,
    SETTINGS, WINDOW_UPDATE, frame, read_frame,
};
use crate::support::process::PATIENCE;

const PATH: &str = "/etcdserverpb.KV/Range";
const MALFORMED: &str = "Malformed HTTP/2 requests";
const PRIORITY_FRAME: u8 = 2;
const UNKNOWN_FRAME: u8 = 0xf0;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;
const NO_DEPENDENCY: [u8; 5] = [0, 0, 0, 0, 15];
/// Leaves room for padding and a priority in a frame of the default size.
const MAX_FRAGMENT: usize = 16_000;

pub struct Envelope {
    /// The preface and the settings.
    start: Vec<u8>,
    /// The frames of each request. The next one is sent after the response.
    requests: Vec<Vec<u8>>,
    /// The size of a write to the socket.
    write_len: usize,
}

impl Envelope {
    pub fn generate(choices: &mut Choices) -> Envelope {
        let mut settings = Vec::new();
        for (id, values) in [
            (1_u16, [None, Some(0), Some(65_536)]),   // the header table
            (2, [None, Some(0), Some(1)]),            // server push
            (4, [None, Some(1), Some(u32::MAX / 4)]), // the window of a stream
            (4, [None, None, Some(0)]),
            (5, [None, Some(16_384), Some(0xff_ffff)]), // the frame size
            (6, [None, Some(8192), Some(u32::MAX)]),    // the size of a header list
            (0xfe03, [None, Some(0), Some(1)]),         // an extension of gRPC's C library
        ] {
            if let Some(value) = choices.pick(&values) {
                settings.extend([&id.to_be_bytes()[..], &value.to_be_bytes()].concat());
            }
        }
        let mut encoder = Encoder::new();
        let mut authority = authority(choices);
        let mut requests = Vec::new();
        for number in 0..choices.pick(&[2, 1, 6]) {
            if choices.maybe("another authority") {
                authority = self::authority(choices);
            }
            requests.push(request(choices, &mut encoder, 2 * number + 1, authority.clone()));
        }
        Envelope {
            start: [PREFACE, &frame(SETTINGS, 0, CONNECTION, &settings)].concat(),
            requests,
            write_len: choices.pick(&[usize::MAX, 7, 100, 5000]),
        }
    }

    pub async fn send(&self, url: &str) -> Vec<Result<(), String>> {
        let mut socket = TcpStream::connect(url.trim_start_matches("http://"))
            .await
            .unwrap();
        socket.set_nodelay(true).unwrap();
        socket.write_all(&self.start).await.unwrap();
        let mut outcomes = Vec::new();
        for (stream, frames) in (1..).step_by(2).zip(&self.requests) {
            let call = async {
                for piece in frames.chunks(self.write_len) {
                    socket.write_all(piece).await?;
                }
                check(&response(&mut socket, stream).await?)
            };
            let outcome = timeout(PATIENCE, call)
                .await
                .unwrap_or_else(|late| Err(late.into()));
            outcomes.push(outcome.map_err(|error| format!("stream {stream}: {error}")));
        }
        outcomes
    }
}

fn authority(choices: &mut Choices) -> Option<Vec<u8>> {
    if choices.maybe("a random authority") {
        let len = choices.rng.random_range(0..20);
        let last = choices.pick(&[b'~', u8::MAX]);
        return Some(Vec::from_iter(
            (0..len).map(|_| choices.rng.random_range(b'!'..=last)),
        ));
    }
    let long_list = ["127.0.0.1:2379"; 400].join(",");
    let authority = choices.pick(&[
        Some("127.0.0.1:2379"),
        None,
        Some(""),
        Some("localhost"),
        Some("[::1]:2379"),
        Some("[fe80::1%lo]:2379"),
        Some("::1"),
        Some("127.0.0.1:2379,127.0.0.2:2379"),
        Some("[::1]:2379,[::1]:22379"),
        Some(&long_list),
        Some("localhost:2379/"),
        Some("localhost:port"),
        Some("user:password@localhost"),
        Some("http://localhost:2379"),
        Some("#initially=[localhost:2379;localhost:22379]"),
        Some("/run/etcd.sock"),
        Some("run%2Fetcd.sock"),
        Some("my socket"),
    ]);
    authority.map(Vec::from)
}

fn field(name: &str, value: impl Into<Vec<u8>>) -> Field {
    (name.to_string(), value.into())
}

fn fields(choices: &mut Choices, authority: Option<Vec<u8>>, encoding: Option<&str>) -> Vec<Field> {
    let scheme = choices.pick(&["http", "https", "HTTP", "grpc", "unix"]);
    let scheme = choices
        .listed(MALFORMED, &[None, Some("a b")])
        .unwrap_or(Some(scheme));
    let path = choices.listed(MALFORMED, &[&PATH[1..]]).unwrap_or(PATH);
    let mut pseudo = vec![field(":method", "POST"), field(":path", path)];
    pseudo.extend(scheme.map(|scheme| field(":scheme", scheme)));
    pseudo.extend(authority.map(|authority| field(":authority", authority)));
    pseudo.shuffle(&mut choices.rng);

    let content_type = choices.pick(&[
        "application/grpc",
        "application/grpc+proto",
        "application/grpc+",
        "application/grpc+other",
        "application/grpc; charset=utf-8",
    ]);
    let mut regular = vec![field("content-type", content_type)];
    regular.extend(encoding.map(|encoding| field("grpc-encoding", encoding)));
    let large = "x".repeat(50_000);
    for (name, values) in [
        ("te", &["trailers"][..]),
        (
            "grpc-timeout",
            &["30S", "1M", "99999999H", "30000000u", "00060000m"],
        ),
        (
            "grpc-accept-encoding",
            &["gzip", "identity, deflate, gzip", "zstd", ""],
        ),
        ("accept-encoding", &["gzip", "identity,gzip"]),
        ("user-agent", &["grpc-c++/1.60.0", "", "\t é "]),
        ("host", &["localhost", "a:1,b:2", ""]),
        ("origin", &["http://localhost", "null"]),
        ("hasleader", &["true", "false", ""]),
        ("client-api-version", &["3.5.0", "", "é"]),
        ("token", &["", "stale.1"]),
        ("authorization", &["", "Bearer stale.1"]),
        ("traceparent", &["00-invalid", ""]),
        ("grpc-trace-bin", &["AAE", "AAE=", ""]),
        ("grpc-previous-rpc-attempts", &["1"]),
        ("baggage", &["a=b", &large]),
    ] {
        if choices.maybe(name) {
            regular.push(field(name, choices.pick(values)));
        }
    }
    let count = choices.pick(&[0, 3, 200]);
    regular.extend((0..count).map(|number| field(&format!("x-{}", number % 150), "v")));
    let forbidden = [
        ("te", "gzip"),
        ("grpc-encoding", ""),
        ("keep-alive", "5"),
        ("content-length", "100"),
    ];
    regular.extend(
        choices
            .listed(MALFORMED, &forbidden)
            .map(|(name, value)| field(name, value)),
    );
    regular.shuffle(&mut choices.rng);
    [pseudo, regular].concat()
}

fn request(choices: &mut Choices, encoder: &mut Encoder, stream: u32, authority: Option<Vec<u8>>) -> Vec<u8> {
    let mut frames = Vec::new();
    for (name, kind, stream, payload) in [
        ("a ping", PING, CONNECTION, &[0; 8][..]),
        ("an unknown frame", UNKNOWN_FRAME, CONNECTION, &[1; 30]),
        ("a priority frame", PRIORITY_FRAME, stream, &NO_DEPENDENCY),
    ] {
        if choices.maybe(name) {
            frames.extend(frame(kind, 0, stream, payload));
        }
    }
    let encoding = choices.pick(&[None, Some("identity"), Some("gzip")]);
    let fields = fields(choices, authority, encoding);
    let block = encoder.block(&fields, &mut choices.rng);
    let fragments = split(choices, &block);
    for (number, fragment) in fragments.iter().enumerate() {
        let end = if number + 1 == fragments.len() {
            END_HEADERS
        } else {
            0
        };
        frames.extend(if number > 0 {
            frame(CONTINUATION, end, stream, fragment)
        } else if choices.maybe("a priority") {
            let payload = [&NO_DEPENDENCY, *fragment].concat();
            padded(choices, HEADERS, end | PRIORITY, stream, &payload)
        } else {
            padded(choices, HEADERS, end, stream, fragment)
        });
    }
    frames.extend(frame(WINDOW_UPDATE, 0, stream, &10_u32.to_be_bytes()));
    let message = message(encoding == Some("gzip") && !choices.maybe("an uncompressed message"));
    let fragments = split(choices, &message);
    for (number, fragment) in fragments.iter().enumerate() {
        let end = if number + 1 == fragments.len() {
            END_STREAM
        } else {
            0
        };
        frames.extend(padded(choices, DATA, end, stream, fragment));
    }
    frames
}

/// Splits a payload at random places. A fragment can be empty.
fn split<'a>(choices: &mut Choices, mut payload: &'a [u8]) -> Vec<&'a [u8]> {
    let mut cuts = choices.pick(&[0, 1, 5]);
    let mut fragments = Vec::new();
    while cuts > 0 || payload.len() > MAX_FRAGMENT {
        let len = choices.rng.random_range(0..=payload.len().min(MAX_FRAGMENT));
        fragments.push(payload.split_off(..len).unwrap());
        cuts -= 1;
    }
    fragments.push(payload);
    fragments
}

fn padded(choices: &mut Choices, kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    if !choices.maybe("padding") {
        return frame(kind, flags, stream, payload);
    }
    let len: u8 = choices.rng.random();
    frame(
        kind,
        flags | PADDED,
        stream,
        &[&[len], payload, &vec![0; len.into()]].concat(),
    )
}

fn message(is_compressed: bool) -> Vec<u8> {
    let request = RangeRequest {
        key: KEY.into(),
        ..RangeRequest::default()
    };
    let mut bytes = request.encode_to_vec();
    if is_compressed {
        let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
        gzip.write_all(&bytes).unwrap();
        bytes = gzip.finish().unwrap();
    }
    [
        &[u8::from(is_compressed)][..],
        &(bytes.len() as u32).to_be_bytes(),
        &bytes,
    ]
    .concat()
}

/// Reads the body of the response, and opens the stream's window for as much as it has read.
async fn response(socket: &mut TcpStream, stream: u32) -> io::Result<Vec<u8>> {
    let mut body = Vec::new();
    loop {
        let received = read_frame(socket).await?;
        let (flags, payload) = (received.flags, received.payload);
        match received.kind {
            SETTINGS | PING if flags & ACK == 0 => {
                let echo = if received.kind == PING { &payload[..] } else { &[] };
                socket
                    .write_all(&frame(received.kind, ACK, CONNECTION, echo))
                    .await?;
            }
            GOAWAY => {
                return Err(io::Error::other(format!(
                    "GOAWAY {}",
                    payload[4..].escape_ascii()
                )));
            }
            _ if received.stream != stream => {}
            RST_STREAM => return Err(io::Error::other(format!("RST_STREAM {payload:?}"))),
            HEADERS | DATA => {
                if received.kind == DATA && !payload.is_empty() {
                    body.extend(&payload);
                    let increment = (payload.len() as u32).to_be_bytes();
                    socket
                        .write_all(&frame(WINDOW_UPDATE, 0, stream, &increment))
                        .await?;
                }
                if flags & END_STREAM != 0 {
                    return Ok(body);
                }
            }
            _ => {}
        }
    }
}

fn check(body: &[u8]) -> io::Result<()> {
    let (prefix, message) = body
        .split_at_checked(5)
        .ok_or(io::Error::other("an error status"))?;
    let mut bytes = Vec::new();
    match prefix[0] {
        0 => bytes.extend(message),
        _ => drop(GzDecoder::new(message).read_to_end(&mut bytes)?),
    }
    assert_eq!(RangeResponse::decode(&bytes[..])?.kvs[0].value, VALUE);
    Ok(())
}
