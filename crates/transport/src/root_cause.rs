//! Explains why a connection failed. The cause is wrapped in the errors of several libraries, and TLS errors
//! are terse.

use std::error::Error;

use tonic::Status;

/// A peer that rejects a certificate records the reason only in its own log.
const CLOSED: &str =
    "the other side closed the connection: it exited, expects https://, or did not accept our certificate";
/// Substrings of error messages, and their explanations.
const EXPLANATIONS: &[(&str, &str)] = &[
    (
        "received corrupt message",
        "one side uses TLS, the other does not: check http:// and https://",
    ),
    (
        "peer sent no certificates",
        "the other side presented no certificate, but one is required",
    ),
    (
        "fatal alert: CertificateRequired",
        "the other side requires a certificate",
    ),
    (
        "fatal alert: UnknownCA",
        "the other side does not trust the CA of the certificate presented to it",
    ),
    (
        "fatal alert: BadCertificate",
        "the other side refused the certificate presented to it",
    ),
    (
        "fatal alert: CertificateUnknown",
        "the other side refused the certificate presented to it",
    ),
    (
        "fatal alert: DecryptError",
        "the other side refused the certificate presented to it",
    ),
    (
        "fatal alert: CertificateExpired",
        "the certificate presented to the other side has expired",
    ),
    (
        "fatal alert: ProtocolVersion",
        "the two sides have no TLS version in common",
    ),
    (
        "fatal alert: HandshakeFailure",
        "the two sides have no cipher suite in common",
    ),
    (
        "peer is incompatible",
        "the two sides have no TLS version or cipher suite in common",
    ),
    (
        "UnknownIssuer",
        "the certificate of the other side is not signed by a trusted CA",
    ),
    (
        "frame with invalid size",
        "the other side did not respond with HTTP/2: it may expect https://",
    ),
    ("stream closed because of a broken pipe", CLOSED),
    ("without sending TLS close_notify", CLOSED),
    ("connection closed", CLOSED),
    (
        "invalid peer certificate: certificate expired",
        "the certificate has expired, or a clock is wrong",
    ),
    (
        "invalid peer certificate: certificate not valid yet",
        "the certificate is not valid yet, or a clock is wrong",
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
        Some((_, explanation)) => format!("{explanation} ({text})"),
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
            assert!(root_cause(error).starts_with(explanation), "{part}: {error}");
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
