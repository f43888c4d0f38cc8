//! Finds out whether TLS is the reason why a server closed a connection.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use pontoon_proto::message;
use tokio::io::AsyncReadExt;
use tokio::time::timeout;

use super::{ClientTls, Files, dial_address};
use crate::address::Address;

/// A server that keeps a connection open for this long has accepted the certificate.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);

/// Connects again, to find out whether a server refuses our certificate.
///
/// In TLS 1.3, the refusal arrives after the client's handshake has ended, and HTTP/2 reports only that the
/// connection was closed. This connection sends nothing, so no reset can overtake the alert.
pub async fn find_refusal(address: &Address, tls: Arc<ClientTls>) -> Option<io::Error> {
    let refusal = async {
        let mut stream = dial_address(address, Some(tls)).await.ok()?;
        let error = stream.read_u8().await.err()?;
        match error.kind() {
            // A name is checked after the handshake, which leaves no way to send an alert.
            io::ErrorKind::UnexpectedEof => Some(io::Error::other(message::own_name_refused())),
            io::ErrorKind::InvalidData => Some(error),
            _ => None,
        }
    };
    timeout(REFUSAL_TIMEOUT, refusal).await.ok()?
}

/// Connects again, to find out whether TLS is the reason why a server closed a connection without a response.
/// A proxy without a backend also closes connections, so only an alert or a handshake counts as evidence.
pub async fn find_mismatch(address: &Address, tls: Option<Arc<ClientTls>>) -> Option<String> {
    if address.is_encrypted {
        let refusal = find_refusal(address, tls?).await?;
        return (refusal.kind() == io::ErrorKind::InvalidData).then(|| describe(&refusal));
    }
    let mut address = address.clone();
    address.is_encrypted = true;
    let tls = Arc::new(ClientTls::trusting_anybody(Files::default()).ok()?);
    let handshake = timeout(REFUSAL_TIMEOUT, dial_address(&address, Some(tls))).await;
    let is_alert = |error: io::Error| {
        let cause = error.get_ref().and_then(|inner| inner.downcast_ref());
        matches!(cause, Some(rustls::Error::AlertReceived(_)))
    };
    let uses_tls = handshake.ok()?.map_or_else(is_alert, |_| true);
    uses_tls.then(|| "the server requires TLS: use https:// and the server's CA".to_string())
}

fn describe(refusal: &io::Error) -> String {
    match refusal.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(rustls::Error::AlertReceived(_)) => message::handshake_refused(refusal),
        _ => refusal.to_string(),
    }
}
