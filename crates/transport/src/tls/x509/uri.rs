//! URIs in certificates. Go refuses a certificate unless `net/url` can parse them all.
//!
//! Hosts with escapes, zones or several ports are refused, as Go releases disagree on them.

use std::net::Ipv6Addr;

use super::is_domain;

/// Returns the host without its port, which is empty if the URI has none. None if the URI is invalid.
pub fn host(uri: &str) -> Option<&str> {
    if uri.contains(|c: char| c.is_ascii_control()) {
        return None;
    }
    let (uri, fragment) = uri.split_once('#').unwrap_or((uri, ""));
    if !has_valid_escapes(fragment) {
        return None;
    }
    // Go checks neither the query nor the rest of a URI such as `urn:name`.
    let (uri, _query) = uri.split_once('?').unwrap_or((uri, ""));
    let rest = match uri.split_once(':') {
        Some((scheme, rest)) if is_scheme(scheme) && !rest.starts_with('/') => return Some(""),
        Some((scheme, rest)) if is_scheme(scheme) => rest,
        Some((before, _)) if !before.contains('/') => return None,
        _ => uri,
    };
    if !has_valid_escapes(rest) {
        return None;
    }
    match rest.strip_prefix("//") {
        Some(rest) => authority_host(rest.split('/').next()?),
        None => Some(""),
    }
}

fn authority_host(authority: &str) -> Option<&str> {
    let (user, address) = authority.rsplit_once('@').unwrap_or(("", authority));
    let host = match address.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => host,
        _ => address,
    };
    let is_valid = match host.strip_prefix('[') {
        Some(rest) => rest.strip_suffix(']')?.parse::<Ipv6Addr>().is_ok(),
        None => host.is_empty() || is_domain(host) && consists_of(host, "-._~!$&'()*+,;="),
    };
    (is_valid && consists_of(user, "-._~!$&'()*+,;=:%@")).then_some(host)
}

fn is_scheme(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphabetic()) && consists_of(text, "+-.")
}

/// Whether `text` has only letters, digits and these symbols.
fn consists_of(text: &str, symbols: &str) -> bool {
    text.chars()
        .all(|c| c.is_ascii_alphanumeric() || symbols.contains(c))
}

fn has_valid_escapes(text: &str) -> bool {
    let is_escape = |after: &str| after.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    text.split('%').skip(1).all(is_escape)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_is_found_in_valid_uris_only() {
        for (uri, expected) in [
            ("spiffe://a.localhost/b%20c?%#%41", Some("a.localhost")),
            ("https://user:%41@localhost:1", Some("localhost")),
            ("//[::1]:1/", Some("[::1]")),
            ("https://[::1]", Some("[::1]")),
            ("urn:a:%zz", Some("")),
            ("file:///a", Some("")),
            ("a/b:c", Some("")),
            ("file:///%4", None),
            ("urn:a#%", None),
            ("1a:b", None),
            ("//localhost./", None),
            ("https://a b@localhost", None),
            ("https://local^host", None),
            ("https://localhost:x", None),
            ("https://[127.0.0.1]", None),
        ] {
            assert_eq!(host(uri), expected, "{uri}");
        }
    }
}
