//! Explains why a connection failed. The cause is wrapped in the errors of several libraries, and TLS errors
//! are terse.

use std::error::Error;

use pontoon_proto::message;
use tonic::Status;

type Explanation = fn() -> String;

/// Substrings of error messages, and their explanations.
const EXPLANATIONS: &[(&str, Explanation)] = &[
    ("received corrupt message", message::tls_mismatch),
    ("peer sent no certificates", message::no_peer_certificate),
    ("fatal alert: CertificateRequired", message::certificate_required),
    ("fatal alert: UnknownCA", message::own_ca_untrusted),
    ("fatal alert: BadCertificate", message::own_certificate_refused),
    (
        "fatal alert: CertificateUnknown",
        message::own_certificate_refused,
    ),
    ("fatal alert: DecryptError", message::own_certificate_refused),
    (
        "fatal alert: CertificateExpired",
        message::own_certificate_expired,
    ),
    ("fatal alert: ProtocolVersion", message::no_common_version),
    ("fatal alert: HandshakeFailure", message::no_common_cipher_suite),
    ("peer is incompatible", message::incompatible_peer),
    ("UnknownIssuer", message::peer_ca_untrusted),
    ("frame with invalid size", message::not_http2),
    (
        "stream closed because of a broken pipe",
        message::connection_closed,
    ),
    ("without sending TLS close_notify", message::connection_closed),
    ("connection closed", message::connection_closed),
    (
        "invalid peer certificate: certificate expired",
        message::peer_certificate_expired,
    ),
    (
        "invalid peer certificate: certificate not valid yet",
        message::peer_certificate_not_valid_yet,
    ),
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
    match EXPLANATIONS.iter().find(|(part, _)| text.contains(part)) {
        Some((_, explanation)) => format!("{} ({text})", explanation()),
        None => text,
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use rustls::CertificateError;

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
    fn every_pattern_matches_a_real_error() {
        use rustls::{AlertDescription, InvalidMessage, PeerIncompatible};
        let time = rustls::pki_types::UnixTime::now();
        let errors = [
            rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType),
            rustls::Error::NoCertificatesPresented,
            rustls::Error::AlertReceived(AlertDescription::CertificateRequired),
            rustls::Error::AlertReceived(AlertDescription::UnknownCA),
            rustls::Error::AlertReceived(AlertDescription::BadCertificate),
            rustls::Error::AlertReceived(AlertDescription::CertificateUnknown),
            rustls::Error::AlertReceived(AlertDescription::DecryptError),
            rustls::Error::AlertReceived(AlertDescription::CertificateExpired),
            rustls::Error::AlertReceived(AlertDescription::ProtocolVersion),
            rustls::Error::AlertReceived(AlertDescription::HandshakeFailure),
            rustls::Error::PeerIncompatible(PeerIncompatible::NoCipherSuitesInCommon),
            rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer),
            rustls::Error::General("frame with invalid size".to_string()),
            rustls::Error::General("stream closed because of a broken pipe".to_string()),
            rustls::Error::General("peer closed connection without sending TLS close_notify".to_string()),
            rustls::Error::General("connection closed".to_string()),
            rustls::Error::InvalidCertificate(CertificateError::ExpiredContext {
                time,
                not_after: time,
            }),
            rustls::Error::InvalidCertificate(CertificateError::NotValidYetContext {
                time,
                not_before: time,
            }),
        ];
        for (error, (part, explanation)) in errors.iter().zip(EXPLANATIONS) {
            assert!(root_cause(error).starts_with(&explanation()), "{part}: {error}");
        }
        assert_eq!(errors.len(), EXPLANATIONS.len());
    }

    #[test]
    fn other_errors_are_unchanged() {
        let refused = io::Error::from(io::ErrorKind::ConnectionRefused);
        assert_eq!(root_cause(&refused), "connection refused");
        assert_eq!(root_cause(&Status::unavailable("timed out")), "timed out");
    }
}
