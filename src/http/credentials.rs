//! The credentials that only HTTP has: Basic authentication, and a client certificate under
//! `--http-client-cert-auth`.
//!
//! A browser sends both without the page's involvement, so they count only if [`access`](super::access) trusts the
//! request's origin. No response has a `WWW-Authenticate` challenge, which would make a browser store a password.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::{Request, header};
use pontoon_proto::error::Error;
use pontoon_transport::tls::CommonName;

use super::Http;
use crate::admission::Ticket;
use crate::audit::{Object, Outcome};

/// The user that a request's certificate authenticates.
#[derive(Debug, Clone)]
pub(super) struct CertificateUser(pub CommonName);

impl Http {
    /// Whether the request has credentials that a browser may have added by itself.
    pub(super) fn has_ambient_credentials<B>(&self, request: &Request<B>) -> bool {
        let has_certificate =
            self.options.certificate_auth && request.extensions().get::<CommonName>().is_some();
        (has_certificate || basic(request).is_some()) && self.server.reader().is_auth_enabled()
    }

    /// Marks a trusted request whose certificate identifies its user.
    pub(super) fn accept_certificate<B>(&self, request: &mut Request<B>) {
        let name = request.extensions().get::<CommonName>().cloned();
        if let Some(name) = name.filter(|_| self.options.certificate_auth) {
            request.extensions_mut().insert(CertificateUser(name));
        }
    }

    /// Replaces the Basic credentials of a trusted request, if it has any, with their user.
    pub(super) async fn accept_password<B>(&self, request: &mut Request<B>) -> Result<(), Error> {
        let Some(encoded) = basic(request) else {
            return Ok(());
        };
        let decoded = STANDARD.decode(encoded).unwrap_or_default();
        let decoded = String::from_utf8_lossy(&decoded);
        // Without a colon, the text may be a password, and must not be logged as a name.
        let (name, password) = decoded.split_once(':').unwrap_or_default();
        let ticket: Ticket = request.extensions().get().cloned().unwrap_or_default();
        let verified = self.server.verify_password(&ticket, name, password).await;
        ticket.record_outcome("Auth.Authenticate", Outcome::of(&verified), Object::default);
        request.extensions_mut().insert(verified?);
        Ok(())
    }
}

fn basic<B>(request: &Request<B>) -> Option<&str> {
    let header = request.headers().get(header::AUTHORIZATION)?;
    let (scheme, encoded) = header.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("basic").then_some(encoded.trim())
}
