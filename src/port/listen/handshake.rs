//! Charges a client for its TLS handshake.
//!
//! The client's certificate is unknown until the handshake ends, so the handshake has an account of its own,
//! under the client's address. A client that stalls is evicted like any other stalled sender.

use std::io::{self, ErrorKind};

use crate::admission::{Account, Demand};

/// rustls buffers a handshake message of up to 64 KiB, and may keep the earlier ones for the transcript.
const HANDSHAKE_BYTES: u64 = 128 << 10;
/// The task of a connection that waits for that memory. Its data stays in the kernel.
const WAITING_BYTES: u64 = 4 << 10;

/// Runs the handshake that `start` returns, once there is memory for it.
pub(super) async fn handshake<T, F>(account: Account, start: impl FnOnce() -> F) -> io::Result<T>
where
    F: Future<Output = io::Result<T>>,
{
    // The account logs refusals and evictions itself.
    let mut outcome = Err(ErrorKind::ConnectionReset.into());
    if let Ok(_memory) = account
        .memory(Demand::of(HANDSHAKE_BYTES).parked(WAITING_BYTES))
        .await
    {
        let _transfer = account.start_transfer();
        // Boxed, so that a connection that is still waiting is small.
        let handshake = Box::pin(async { outcome = start().await });
        account.run_connection(handshake).await;
    }
    outcome
}
