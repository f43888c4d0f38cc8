//! The reason for rejecting a certificate, passed through rustls to the log or the user, on either side.

use std::io;
use std::sync::Arc;

use pontoon_proto::message;
use rustls::{CertificateError, OtherError};

/// rustls chooses the TLS alert by the variant, so its own variants are used where one fits.
pub type Refusal = CertificateError;

/// The cause and the fix, for rejections that rustls has no variant for.
#[derive(Debug, thiserror::Error)]
#[error("{}", message::invalid_certificate(.0))]
struct Reason(String);

pub fn because(reason: String) -> Refusal {
    CertificateError::Other(OtherError(Arc::new(Reason(reason))))
}

/// `Err` with a formatted reason.
macro_rules! refuse {
    ($($reason:tt)*) => {
        Err($crate::tls::refusal::because(format!($($reason)*)))
    };
}
pub(super) use refuse;

/// Extracts the reason from a failed handshake. rustls would print it in debug format.
pub fn with_plain_reason(error: io::Error) -> io::Error {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(CertificateError::Other(reason))) => {
            io::Error::new(error.kind(), reason.to_string())
        }
        _ => error,
    }
}
