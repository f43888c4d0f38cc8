//! The limits of HTTP/1 and HTTP/2.
//!
//! Several defaults of hyper and h2 close the connections of ordinary clients, where grpc-go and Go's HTTP
//! server have no limit. They are raised here, but remain bounds.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use hyper::rt::{Sleep, Timer};
use hyper_util::rt::TokioTimer;
use hyper_util::server::conn::auto;
use pontoon_transport::InlineExecutor;

use super::IDLE_TIMEOUT;
use super::frames::MAX_HEAD_BYTES;
use crate::config::Connections;
use crate::grpc::request_body::STREAM_WINDOW_BYTES;

/// h2 buffers at most this much of all bodies that are not being read.
pub(super) const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;
/// The maximum size of an HTTP/1 request head, in bytes.
const MAX_HTTP1_HEAD_BYTES: usize = 64 << 10;
/// How long an HTTP/1 connection may be idle between requests.
const HTTP1_KEEP_ALIVE: Duration = Duration::from_hours(24);
/// Requests that are canceled before they are accepted, as after a pause of the member. This is more than a
/// connection reads in one turn.
const MAX_CANCELED_UNACCEPTED: usize = 8192;
/// Streams that h2 may reset during the life of a connection. That includes each stream whose body arrives
/// well after its request was rejected or had timed out.
const MAX_STREAM_ERRORS: usize = 65_536;

pub(super) fn builder(connections: Connections, executor: InlineExecutor) -> auto::Builder<InlineExecutor> {
    let mut builder = auto::Builder::new(executor);
    builder
        .http1()
        .timer(HeadTimer::default())
        .header_read_timeout(HTTP1_KEEP_ALIVE)
        // Otherwise hyper copies each response into a buffer that no account pays for.
        .writev(true)
        .max_buf_size(MAX_HTTP1_HEAD_BYTES);
    builder
        .http2()
        .timer(TokioTimer::new())
        .adaptive_window(false)
        // gRPC does not need a `Date` header. `http` adds it to plain HTTP responses.
        .auto_date_header(false)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_concurrent_streams(connections.max_streams)
        .max_pending_accept_reset_streams(MAX_CANCELED_UNACCEPTED)
        .max_local_error_reset_streams(MAX_STREAM_ERRORS)
        .keep_alive_interval(connections.ping_interval)
        .max_header_list_size(MAX_HEAD_BYTES as u32)
        .keep_alive_timeout(connections.ping_timeout);
    builder
}

/// hyper has one timeout for a request head and for the idle time before it. This timer shortens it for the
/// first request of a connection.
#[derive(Default)]
struct HeadTimer {
    is_used: AtomicBool,
}

impl Timer for HeadTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
        let is_used = self.is_used.swap(true, Ordering::Relaxed);
        TokioTimer::new().sleep(if is_used { duration } else { IDLE_TIMEOUT })
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Sleep>> {
        self.sleep(deadline.saturating_duration_since(self.now()))
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use hyper_util::rt::TokioIo;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::super::PEER_CONNECTIONS;
    use super::*;

    /// How long a connection stays open after the client has sent this.
    async fn lifetime(sent: &[u8]) -> Duration {
        let (mut client, server) = tokio::io::duplex(1024);
        client.write_all(sent).await.unwrap();
        let began = tokio::time::Instant::now();
        let ok =
            hyper::service::service_fn(|_| async { Ok::<_, Infallible>(http::Response::new(String::new())) });
        let builder = builder(PEER_CONNECTIONS, InlineExecutor::default());
        let _ = builder.serve_connection(TokioIo::new(server), ok).await;
        client.read_to_end(&mut Vec::new()).await.unwrap();
        began.elapsed()
    }

    #[test(start_paused)]
    async fn idle_http1_connection_outlives_an_incomplete_first_request() {
        assert!(lifetime(b"GET / HTTP/1.1\r\n").await < 2 * IDLE_TIMEOUT);
        assert!(lifetime(b"GET / HTTP/1.1\r\n\r\n").await > HTTP1_KEEP_ALIVE / 2);
    }
}
