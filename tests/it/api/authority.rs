//! Requests are served whatever their `:authority` is, as in etcd, and an invalid one passes no check of
//! the host. Requests that are refused for their form are logged.

use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use crate::support::cluster::Cluster;
use crate::support::http::Http;
use crate::support::http2::{
    CONNECTION, CONTINUATION, DATA, END_HEADERS, END_STREAM, Frame, GOAWAY, HEADERS, PREFACE, RST_STREAM,
    SETTINGS, frame, header, read_frame,
};

/// An empty `RangeRequest` would be refused, so this one has the key `k`.
const RANGE: &[u8] = b"\0\0\0\0\x03\x0a\x01k";

struct Connection {
    socket: TcpStream,
    next_stream: u32,
}

impl Connection {
    async fn open(cluster: &Cluster) -> Connection {
        let address = cluster.members[0].client_url.trim_start_matches("http://");
        let mut socket = TcpStream::connect(address).await.unwrap();
        let start = [PREFACE, &frame(SETTINGS, 0, CONNECTION, &[])].concat();
        socket.write_all(&start).await.unwrap();
        Connection {
            socket,
            next_stream: 1,
        }
    }

    /// Sends a request whose header block spans two frames. Returns the body of the response, or `None` after
    /// a reset.
    async fn request(&mut self, block: &[u8], body: &[u8]) -> Option<Vec<u8>> {
        let stream = self.next_stream;
        self.next_stream += 2;
        let (first, second) = block.split_at(block.len() / 2);
        let frames = [
            frame(HEADERS, 0, stream, first),
            frame(CONTINUATION, END_HEADERS, stream, second),
            frame(DATA, END_STREAM, stream, body),
        ];
        self.socket.write_all(&frames.concat()).await.unwrap();
        let mut response = Vec::new();
        loop {
            let Frame {
                kind,
                flags,
                stream: id,
                payload,
            } = read_frame(&mut self.socket).await.unwrap();
            match kind {
                GOAWAY => return None,
                _ if id != stream => {}
                RST_STREAM => return None,
                DATA | HEADERS => {
                    response.extend(payload.iter().filter(|_| kind == DATA));
                    if flags & END_STREAM != 0 {
                        return Some(response);
                    }
                }
                _ => {}
            }
        }
    }
}

/// Encodes fields as literals that enter the dynamic table.
fn inserted(fields: &[(&str, &str)]) -> Vec<u8> {
    let field = |(name, value): &(&str, &str)| [&[0x40], &header(name, value.as_bytes())[1..]].concat();
    fields.iter().flat_map(field).collect()
}

#[test]
async fn call_is_served_with_any_authority() {
    let cluster = Cluster::start(1).await;
    let long_list = ["127.0.0.1:2379"; 100].join(",");
    let mut connection = Connection::open(&cluster).await;
    for authority in [
        "localhost:2379",
        "127.0.0.1:2379,127.0.0.2:2379",
        "[::1]:2379,[::1]:22379",
        &long_list,
        "tmp%2Fpontoon.sock",
        "/tmp/pontoon.sock",
        "localhost:2379/",
        "http://localhost:2379",
        "",
    ] {
        let literals = inserted(&[
            (":method", "POST"),
            (":scheme", "http"),
            (":path", "/etcdserverpb.KV/Range"),
            (":authority", authority),
            ("content-type", "application/grpc"),
        ]);
        let references = [0xc2, 0xc1, 0xc0, 0xbf, 0xbe];
        for block in [&literals[..], &references, &literals, &references] {
            let response = connection.request(block, RANGE).await;
            assert!(response.is_some_and(|body| !body.is_empty()), "{authority:?}");
        }
    }
}

#[test]
#[ignore = "gate"]
async fn invalid_authority_passes_neither_whitelist_nor_origin_check() {
    let put = async |cluster: &Cluster, authority: &str, origin: &str| {
        let block = inserted(&[
            (":method", "PUT"),
            (":scheme", "http"),
            (":path", "/kv/k"),
            (":authority", authority),
            ("origin", origin),
        ]);
        let response = Connection::open(cluster).await.request(&block, b"v").await;
        String::from_utf8(response.expect(authority)).unwrap()
    };
    for (flag, refusal) in [
        ("--host-whitelist=etcd", "--host-whitelist"),
        ("--cors=http://localhost", "--cors"),
    ] {
        let cluster = Cluster::start_with(1, &[flag]).await;
        for authority in ["http://etcd", "etcd/", "etcd:1,etcd:2", ""] {
            for origin in ["http://etcd", "file://"] {
                let response = put(&cluster, authority, origin).await;
                assert!(
                    response.contains(refusal),
                    "{authority:?} from {origin}: {response}"
                );
            }
        }
        assert!(!put(&cluster, "etcd", "http://etcd").await.contains(refusal));
    }
}

#[test]
#[ignore = "gate"]
async fn each_kind_of_malformed_request_is_logged_once() {
    let cluster = Cluster::start(1).await;
    let bad_path = inserted(&[(":method", "GET"), (":scheme", "http"), (":path", "/my secret")]);
    for _ in 0..3 {
        let mut connection = Connection::open(&cluster).await;
        assert_eq!(connection.request(&bad_path, b"").await, None);
        // An index of zero.
        assert_eq!(connection.request(b"\x80\x80", b"").await, None);
        for bytes in [
            "GET /version HTTP/1.1\r\nno colon\r\n\r\n",
            "\x16\x03\x01\x02\x00",
        ] {
            let mut http = Http::connect(&cluster.members[0].client_url).await;
            http.send(bytes).await;
            assert!(http.is_closed().await);
        }
    }
    for reason in [
        "malformed path",
        "failed HPACK decoding",
        "invalid HTTP header",
        "the client uses TLS",
    ] {
        cluster.await_logged(0, reason).await;
        assert_eq!(cluster.members[0].log().matches(reason).count(), 1, "{reason}");
    }
    assert!(!cluster.members[0].log().contains("secret"));
}
