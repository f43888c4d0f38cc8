//! Recognizes the members' own web pages by their origin.

use http::{HeaderValue, Request, Uri};
use pontoon_proto::pb::pontoon::command::MemberRecord;

use super::hosts::{Host, authority_of};
use super::is_encrypted;

/// The scheme, host and port of a page (RFC 6454).
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Origin {
    is_https: bool,
    host: Host,
    port: u16,
}

impl Origin {
    /// Returns `None` for an origin that no member can have, such as `null`.
    pub fn of_header(value: &HeaderValue) -> Option<Origin> {
        Origin::of_url(value.to_str().ok()?)
    }

    fn of_url(url: &str) -> Option<Origin> {
        let url: Uri = url.parse().ok()?;
        let (is_https, default_port) = match url.scheme_str()? {
            "http" => (false, 80),
            "https" => (true, 443),
            _ => return None,
        };
        Some(Origin {
            is_https,
            host: Host::new(url.host()?),
            port: url.port_u16().unwrap_or(default_port),
        })
    }

    /// Whether the page was loaded from the host that the request is for. That includes tunnels, and proxies
    /// that keep the `Host` header.
    pub fn is_target_of<B>(&self, request: &Request<B>) -> bool {
        // A proxy may have terminated TLS. In the other direction, the page's server is not authenticated.
        let scheme = if self.is_https || is_encrypted(request) {
            "https"
        } else {
            "http"
        };
        let target = authority_of(request).and_then(|it| Origin::of_url(&format!("{scheme}://{it}")));
        target.as_ref() == Some(self)
    }

    /// Whether the browser states that the page called its own origin, and that origin cannot have been
    /// rebound. This holds whatever a proxy does to the `Host` header. Scripts cannot set `Sec-` headers.
    pub fn is_vouched_for<B>(&self, request: &Request<B>) -> bool {
        let site = request.headers().get("sec-fetch-site");
        site.is_some_and(|site| site == "same-origin") && (self.is_https || self.host.is_localhost())
    }

    /// Whether this is the origin of a member's page: the scheme and port of an advertised client URL, on one
    /// of that member's hosts or on `localhost`, where containers and tunnels publish the port.
    pub fn is_page_of(&self, members: &[MemberRecord]) -> bool {
        members.iter().any(|member| {
            let mut pages = member.client_urls.iter().filter_map(|url| Origin::of_url(url));
            pages.any(|page| page.is_https == self.is_https && page.port == self.port)
                && (self.host.is_localhost() || self.host.is_advertised_by(member))
        })
    }
}
