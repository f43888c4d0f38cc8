//! Charges a client for its TLS handshake.
//!
//! The client's certificate is unknown until the handshake ends, so the handshake has an account of its own,
//! under the client's address. A client that stalls is evicted like any other stalled sender.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;

use pontoon_transport::address::Stream;
use pontoon_transport::tls::{CommonName, ServerTls};
use tokio_rustls::server::TlsStream;

use crate::admission::{Account, Demand};

/// rustls buffers a handshake message of up to 64 KiB, and may keep the earlier ones for the transcript.
const HANDSHAKE_BYTES: u64 = 128 << 10;
/// The task of a connection that waits for that memory. Its data stays in the kernel.
const WAITING_BYTES: u64 = 4 << 10;

pub(super) async fn handshake(
    tls: &Arc<ServerTls>,
    stream: Stream,
    remote: SocketAddr,
    account: Account,
) -> io::Result<(TlsStream<Stream>, Option<CommonName>)> {
    // The account logs refusals and evictions itself.
    let mut outcome = Err(ErrorKind::ConnectionReset.into());
    if let Ok(_memory) = account
        .memory(Demand::of(HANDSHAKE_BYTES).parked(WAITING_BYTES))
        .await
    {
        let _transfer = account.start_transfer();
        // Boxed, so that a connection that is still waiting is small.
        let handshake = Box::pin(async { outcome = tls.handshake(stream, remote).await });
        account.run_connection(handshake).await;
    }
    outcome
}
