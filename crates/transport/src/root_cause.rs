//! Explains why a connection failed. The cause is wrapped in the errors of several libraries, and TLS errors
//! are terse.

use std::error::Error;
use std::io;
use std::sync::Arc;

use pontoon_proto::message;
use rustls::{AlertDescription as Alert, CertificateError};
use tonic::Status;

type Explanation = fn() -> String;

const ALERTS: [(Alert, Explanation); 8] = [
    (Alert::CertificateRequired, message::certificate_required),
    (Alert::UnknownCA, message::own_ca_untrusted),
    (Alert::BadCertificate, message::own_certificate_refused),
    (Alert::CertificateUnknown, message::own_certificate_refused),
    (Alert::DecryptError, message::own_certificate_refused),
    (Alert::CertificateExpired, message::own_certificate_expired),
    (Alert::ProtocolVersion, message::no_common_version),
    (Alert::HandshakeFailure, message::no_common_cipher_suite),
];

/// Phrases in the errors of rustls, h2 and hyper.
const LIBRARY_PHRASES: [(&str, Explanation); 5] = [
    ("received corrupt message", message::tls_mismatch),
    ("frame with invalid size", message::not_http2),
    (
        "stream closed because of a broken pipe",
        message::connection_closed,
    ),
    ("without sending TLS close_notify", message::connection_closed),
    ("connection closed", message::connection_closed),
];

/// Returns the innermost error ("Connection refused" rather than "transport error"), with an explanation if
/// it is cryptic.
pub fn root_cause<E: Error + 'static>(error: &E) -> String {
    let mut cause: &(dyn Error + 'static) = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    let text = match cause.downcast_ref::<Status>() {
        Some(status) => status.message().to_string(),
        None => cause.to_string(),
    };
    match explain_handshake(cause).or_else(|| explain_text(&text)) {
        Some(explanation) => format!("{explanation} ({text})"),
        None => text,
    }
}

/// Explains why this side rejected a TLS handshake.
fn explain_handshake(cause: &(dyn Error + 'static)) -> Option<String> {
    // A peer channel shares one connection error among its requests.
    if let Some(shared) = cause.downcast_ref::<Arc<io::Error>>() {
        return explain_handshake(shared.as_ref());
    }
    // `io::Error::source` skips the wrapped error.
    if let Some(error) = cause.downcast_ref::<io::Error>() {
        return explain_handshake(error.get_ref()?);
    }
    match cause.downcast_ref()? {
        rustls::Error::NoCertificatesPresented => Some(message::no_peer_certificate()),
        rustls::Error::PeerIncompatible(_) => Some(message::incompatible_peer()),
        rustls::Error::InvalidCertificate(problem) => match problem {
            CertificateError::UnknownIssuer => Some(message::peer_ca_untrusted()),
            CertificateError::ExpiredContext { .. } => Some(message::peer_certificate_expired()),
            CertificateError::NotValidYetContext { .. } => Some(message::peer_certificate_not_valid_yet()),
            _ => None,
        },
        _ => None,
    }
}

/// Explains errors that can occur after the handshake, when h2 keeps only the text of an I/O error. In TLS
/// 1.3, they include the alert with which a server rejects the client's certificate.
fn explain_text(text: &str) -> Option<String> {
    let alerts = ALERTS.map(|(alert, explain)| (rustls::Error::AlertReceived(alert).to_string(), explain));
    let alerts = alerts.iter().map(|(phrase, explain)| (phrase.as_str(), *explain));
    let (_, explain) = alerts
        .chain(LIBRARY_PHRASES)
        .find(|(phrase, _)| text.contains(phrase))?;
    Some(explain())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tls_errors_are_explained() {
        let unknown = rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer);
        let message = root_cause(&io::Error::new(io::ErrorKind::InvalidData, unknown));
        assert_eq!(
            message,
            "the certificate of the other side is not signed by a trusted CA (invalid peer certificate: UnknownIssuer)"
        );
    }

    #[test]
    fn handshake_errors_are_explained() {
        use rustls::{InvalidMessage, PeerIncompatible};
        let time = rustls::pki_types::UnixTime::now();
        let expired = CertificateError::ExpiredContext {
            time,
            not_after: time,
        };
        let early = CertificateError::NotValidYetContext {
            time,
            not_before: time,
        };
        for (error, explanation) in [
            (
                rustls::Error::NoCertificatesPresented,
                message::no_peer_certificate(),
            ),
            (InvalidMessage::InvalidContentType.into(), message::tls_mismatch()),
            (
                PeerIncompatible::NoCipherSuitesInCommon.into(),
                message::incompatible_peer(),
            ),
            (expired.into(), message::peer_certificate_expired()),
            (early.into(), message::peer_certificate_not_valid_yet()),
        ] {
            let expected = format!("{explanation} ({error})");
            let error = io::Error::other(error);
            assert_eq!(root_cause(&error), expected);
            let shared = tonic::ConnectError(Box::new(Arc::new(error)));
            assert_eq!(root_cause(&Status::from_error(Box::new(shared))), expected);
        }
    }

    #[test]
    fn alerts_are_explained_without_their_type() {
        for (alert, explain) in ALERTS {
            let error = io::Error::other(rustls::Error::AlertReceived(alert).to_string());
            assert!(root_cause(&error).starts_with(&explain()), "{error}");
        }
    }

    #[test]
    fn http2_errors_are_explained() {
        let error = h2::Error::from(h2::Reason::FRAME_SIZE_ERROR);
        assert!(root_cause(&error).starts_with(&message::not_http2()));
        let error = io::Error::other("stream closed because of a broken pipe");
        assert!(root_cause(&error).starts_with(&message::connection_closed()));
    }

    #[test]
    fn other_errors_are_unchanged() {
        let refused = io::Error::from(io::ErrorKind::ConnectionRefused);
        assert_eq!(root_cause(&refused), "connection refused");
        assert_eq!(root_cause(&Status::unavailable("timed out")), "timed out");
    }
}
