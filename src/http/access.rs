//! Restricts the requests that a browser may send: the `Host` whitelist and CORS.
//!
//! The whitelist protects against DNS rebinding: a malicious page can't reach this member through its own
//! domain name.

use std::net::IpAddr;

use http::{HeaderMap, HeaderValue, Request, header};
use pontoon_transport::tls::Encrypted;

use super::response::set_header;
use crate::config::HttpOptions;

const ALLOWED_METHODS: &str = "POST, GET, OPTIONS, PUT, DELETE";
const ALLOWED_HEADERS: &str = "accept, content-type, authorization, pontoon-label";
pub(super) const ORIGIN_REFUSED: &str = "The request's Origin header is not allowed by --cors.\nIf pages \
     from that origin may change keys, add the origin to this member's --cors.\n";
pub(super) const HOST_REFUSED: &str = "The request's Host header is not allowed by --host-whitelist.\nUse \
     an allowed host name, or start this member with --host-whitelist='*'.\n";

/// The request's target host, including the port if present.
pub(super) fn host_of<B>(request: &Request<B>) -> &str {
    let named = request
        .headers()
        .get(header::HOST)
        .and_then(|host| host.to_str().ok());
    let authority = request.uri().authority().map(http::uri::Authority::as_str);
    named.or(authority).unwrap_or_default()
}

/// Whether `--host-whitelist` allows the request's host. TLS requests are exempt, because this member's
/// certificate would not be valid for an attacker's domain name.
pub(super) fn is_host_allowed<B>(options: &HttpOptions, request: &Request<B>) -> bool {
    if request.extensions().get::<Encrypted>().is_some() {
        return true;
    }
    let host = host_of(request);
    // An IPv6 address in brackets contains colons too.
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|digit| digit.is_ascii_digit()) => name,
        _ => host,
    };
    options
        .hosts
        .iter()
        .any(|allowed| allowed == "*" || is_same_host(allowed, name))
}

/// Compares IP addresses by value: brackets are optional, and a mapped address equals its IPv4 address.
fn is_same_host(a: &str, b: &str) -> bool {
    let ip = |host: &str| {
        let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
        Some(bare.unwrap_or(host).parse::<IpAddr>().ok()?.to_canonical())
    };
    a == b || ip(a).is_some_and(|a| Some(a) == ip(b))
}

/// The options of a metrics port. As in etcd, the whitelist does not apply there: probes and Prometheus use
/// the member's IP address, and the port serves no keys.
pub fn without_host_whitelist(options: HttpOptions) -> HttpOptions {
    HttpOptions {
        hosts: vec!["*".to_string()],
        ..options
    }
}

/// Adds the CORS headers, which control the pages that may read the response. `is_ours` means that the origin
/// is a member's own web page.
pub(super) fn add_cors_headers(
    options: &HttpOptions,
    origin: Option<HeaderValue>,
    is_ours: bool,
    headers: &mut HeaderMap,
) {
    let is_listed = |origin: &HeaderValue| options.cors.iter().any(|allowed| origin == allowed.as_str());
    let allowed = if options.cors.iter().any(|allowed| allowed == "*") {
        Some(HeaderValue::from_static("*"))
    } else {
        origin.filter(|origin| is_ours || is_listed(origin))
    };
    let Some(allowed) = allowed else { return };
    headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, allowed);
    set_header(headers, header::ACCESS_CONTROL_ALLOW_METHODS, ALLOWED_METHODS);
    set_header(headers, header::ACCESS_CONTROL_ALLOW_HEADERS, ALLOWED_HEADERS);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_allowed_origins_are_returned() {
        for (cors, origin, is_ours, expected) in [
            (&["*"][..], None, false, Some("*")),
            (&["http://a"], Some("http://a"), false, Some("http://a")),
            (&["http://a"], Some("http://b"), false, None),
            (&["http://a"], Some("http://b"), true, Some("http://b")),
            (&[], None, false, None),
        ] {
            let options = HttpOptions {
                gateway: true,
                page: true,
                control: None,
                is_compose: false,
                cors: cors.iter().map(ToString::to_string).collect(),
                hosts: vec!["*".to_string()],
                feature_gates: Vec::new(),
                etcd_version: crate::config::EtcdVersion::default(),
            };
            let mut headers = HeaderMap::new();
            let origin = origin.map(HeaderValue::from_static);
            add_cors_headers(&options, origin, is_ours, &mut headers);
            let allowed = headers.get(header::ACCESS_CONTROL_ALLOW_ORIGIN);
            assert_eq!(allowed.map(|origin| origin.to_str().unwrap()), expected);
        }
    }
}
