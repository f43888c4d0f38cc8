//! Decides which requests of web browsers are served. This module has no I/O.
//!
//! A browser sends requests on behalf of any website, to every address that its machine can reach. A site has
//! two ways to a member:
//!
//! * **A cross-origin request** names the site in its `Origin` header. CORS only hides the response, and does
//!   not apply to WebSockets, so the request itself is refused unless it comes from a member's own page
//!   ([`origins`]) or from an origin in `--cors`.
//! * **DNS rebinding** makes the site's own name resolve to the member. Its requests then have the same
//!   origin, and its GETs have no `Origin` header, like those of a program. Only the `Host` reveals them
//!   ([`hosts`]). Programs use arbitrary hosts too, such as the name of a load balancer, so an unknown host
//!   is denied only what a site could exploit: requests with an `Origin`, and anonymous GETs of keys.
//!
//! A browser also sends a client certificate or a stored password on behalf of any site. Those count only for a
//! request that [`Access::trusts`], to which `--cors=*` does not apply.
//!
//! Browsers add an `Origin` to every request other than GET and HEAD, and to every WebSocket. gRPC needs no
//! check: browsers use HTTP/2 only over TLS, and send its content type to another origin only after a preflight.

mod hosts;
mod origins;
mod recent_members;
#[cfg(test)]
mod tests;

use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header};
use pontoon_proto::pb::pontoon::command::MemberRecord;
use pontoon_transport::tls::Encrypted;
use tonic::body::Body;

use self::hosts::Host;
use self::origins::Origin;
pub(super) use self::recent_members::RecentMembers;
use super::is_read_only;
use super::response::{set_header, text_response};
use crate::config::HttpOptions;

const ALLOWED_METHODS: &str = "POST, GET, OPTIONS, PUT, DELETE";
const ALLOWED_HEADERS: &str = "accept, content-type, authorization, pontoon-label";

/// The reason why a request is not served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Refusal {
    ForeignOrigin,
    /// `--host-whitelist` is set, and does not have the host.
    UnlistedHost,
    /// The request may come from a site whose name was rebound.
    UnknownHost,
}

impl Refusal {
    pub fn response(self) -> Response<Body> {
        match self {
            Refusal::ForeignOrigin => text_response(
                StatusCode::FORBIDDEN,
                "The request's Origin header is not that of a member's web page.\nIf pages from that origin may \
                 read and change keys, add the origin to --cors.\n",
            ),
            Refusal::UnlistedHost => text_response(
                StatusCode::MISDIRECTED_REQUEST,
                "The request's Host header is not allowed by --host-whitelist.\nUse an allowed host name, or add \
                 this one to the list.\n",
            ),
            Refusal::UnknownHost => text_response(
                StatusCode::MISDIRECTED_REQUEST,
                "The request's Host header is not a known name of this member, so it could be a DNS rebinding \
                 attack.\nUse an IP address or an advertised name, or list all names in use in --host-whitelist.\n",
            ),
        }
    }
}

/// What a request that passed [`Access::check`] may receive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Grant {
    Everything,
    /// A website may have sent this GET, so it gets keys and values only with credentials.
    NoAnonymousKeys,
}

/// The rules of one port.
#[derive(Clone, Copy)]
pub(super) struct Access<'a> {
    pub options: &'a HttpOptions,
    /// Called only if needed, because it copies the member list.
    pub members: &'a (dyn Fn() -> Vec<MemberRecord> + Sync),
    /// Whether `*` in `--cors` is ignored.
    pub is_strict: bool,
}

impl Access<'_> {
    /// Whether the request comes from a program, a member's page or a listed origin, and not from another site.
    pub fn trusts<B>(&self, request: &Request<B>) -> bool {
        let strict = Access {
            is_strict: true,
            ..*self
        };
        // A script, an image or a frame is requested without an `Origin`.
        let site = request.headers().get("sec-fetch-site");
        let is_embedded = !request.headers().contains_key(header::ORIGIN)
            && site.is_some_and(|site| site != "same-origin" && site != "none");
        !is_embedded && strict.check(request).is_ok()
    }

    pub fn check<B>(&self, request: &Request<B>) -> Result<Grant, Refusal> {
        check_whitelist(self.options, request)?;
        let Some(origin) = request.headers().get(header::ORIGIN) else {
            return Ok(if !is_read_only(request) || self.is_host_known(request) {
                Grant::Everything
            } else {
                Grant::NoAnonymousKeys
            });
        };
        // A rebound site still has its own origin, so a listed one is safe under any host.
        if self.allows_any_origin() || self.is_listed(origin) {
            return Ok(Grant::Everything);
        }
        let origin = Origin::of_header(origin).ok_or(Refusal::ForeignOrigin)?;
        if origin.is_vouched_for(request) {
            Ok(Grant::Everything)
        } else if !origin.is_target_of(request) && !origin.is_page_of(&(self.members)()) {
            Err(Refusal::ForeignOrigin)
        } else if !self.is_host_known(request) {
            Err(Refusal::UnknownHost)
        } else {
            Ok(Grant::Everything)
        }
    }

    /// The headers that control which pages may use the response to `request`.
    pub fn response_headers<B>(&self, request: &Request<B>) -> HeaderMap {
        let mut headers = HeaderMap::new();
        if let Some(allowed) = self.allowed_origin(request) {
            headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, allowed);
            set_header(
                &mut headers,
                header::ACCESS_CONTROL_ALLOW_METHODS,
                ALLOWED_METHODS,
            );
            set_header(
                &mut headers,
                header::ACCESS_CONTROL_ALLOW_HEADERS,
                ALLOWED_HEADERS,
            );
        }
        if is_read_only(request) && !self.allows_any_origin() {
            set_header(&mut headers, header::VARY, "origin");
        }
        // A site embeds an image or a frame without an `Origin`, and could detect from it whether a key exists.
        if is_read_only(request) && (self.is_strict || self.options.cors.is_empty()) {
            set_header(&mut headers, "cross-origin-resource-policy", "same-origin");
            set_header(&mut headers, header::X_FRAME_OPTIONS, "DENY");
        }
        headers
    }

    fn allowed_origin<B>(&self, request: &Request<B>) -> Option<HeaderValue> {
        if self.allows_any_origin() {
            return Some(HeaderValue::from_static("*"));
        }
        let origin = request.headers().get(header::ORIGIN)?;
        let is_page = || Origin::of_header(origin).is_some_and(|it| it.is_page_of(&(self.members)()));
        (self.is_listed(origin) || is_page()).then(|| origin.clone())
    }

    fn allows_any_origin(&self) -> bool {
        !self.is_strict && self.options.cors.iter().any(|allowed| allowed == "*")
    }

    fn is_listed(&self, origin: &HeaderValue) -> bool {
        self.options.cors.iter().any(|allowed| origin == allowed.as_str())
    }

    /// Whether the request cannot be the result of DNS rebinding. It must have passed the whitelist.
    fn is_host_known<B>(&self, request: &Request<B>) -> bool {
        if is_encrypted(request) || !self.options.hosts.is_empty() {
            return true;
        }
        match Host::of(request) {
            Some(host) => host.is_private() || (self.members)().iter().any(|it| host.is_advertised_by(it)),
            // Browsers always name a host. On HTTP/2, a proxy may have passed on one that was removed as invalid.
            None => request.version() < http::Version::HTTP_2,
        }
    }
}

/// Applies `--host-whitelist`, if it is set.
pub(super) fn check_whitelist<B>(options: &HttpOptions, request: &Request<B>) -> Result<(), Refusal> {
    if options.hosts.is_empty() || is_encrypted(request) {
        return Ok(());
    }
    let host = Host::of(request);
    let allows = |allowed: &String| allowed == "*" || host.as_ref() == Some(&Host::new(allowed));
    if options.hosts.iter().any(allows) {
        Ok(())
    } else {
        Err(Refusal::UnlistedHost)
    }
}

/// TLS rules out DNS rebinding, because this member's certificate is not valid for a website's name.
fn is_encrypted<B>(request: &Request<B>) -> bool {
    request.extensions().get::<Encrypted>().is_some()
}

/// The options of a metrics port. As in etcd, the whitelist does not apply there: probes and Prometheus use
/// the member's IP address, and the port serves no keys.
pub fn without_host_whitelist(options: HttpOptions) -> HttpOptions {
    HttpOptions {
        hosts: vec!["*".to_string()],
        ..options
    }
}
