//! Host names, and which of them a website cannot make resolve to a member.

use std::borrow::Cow;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use http::{Request, Uri, header};
use pontoon_proto::pb::pontoon::command::MemberRecord;

/// Nobody can register a name under these domains in the public DNS.
const PRIVATE_DOMAINS: [&str; 4] = ["svc", "local", "localhost", "internal"];

/// A host without its port, in a form that can be compared.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Host {
    Address(IpAddr),
    /// In lower case.
    Name(String),
}

impl Host {
    /// Brackets around an IP address are optional, and a mapped address equals its IPv4 address.
    pub fn new(host: &str) -> Host {
        let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
        match bare.unwrap_or(host).parse::<IpAddr>() {
            Ok(address) => Host::Address(address.to_canonical()),
            Err(_) => Host::Name(host.to_ascii_lowercase()),
        }
    }

    /// The request's target host, if it names one.
    pub fn of<B>(request: &Request<B>) -> Option<Host> {
        let authority = authority_of(request)?;
        // An IPv6 address in brackets contains colons too.
        Some(match authority.rsplit_once(':') {
            Some((host, port)) if port.bytes().all(|digit| digit.is_ascii_digit()) => Host::new(host),
            _ => Host::new(&authority),
        })
    }

    /// Whether the public DNS plays no part in resolving this host.
    pub fn is_private(&self) -> bool {
        match self {
            Host::Address(_) => true,
            Host::Name(name) if !name.contains('.') => true,
            Host::Name(name) => {
                let domain = without_root(name).rsplit('.').next();
                domain.is_some_and(|domain| PRIVATE_DOMAINS.contains(&domain))
            }
        }
    }

    /// Whether this is one of the usual ways to write `localhost`.
    pub fn is_localhost(&self) -> bool {
        match self {
            Host::Address(address) => *address == Ipv4Addr::LOCALHOST || *address == Ipv6Addr::LOCALHOST,
            Host::Name(name) => name == "localhost",
        }
    }

    /// Whether this is the host of one of the member's client or peer URLs.
    pub fn is_advertised_by(&self, member: &MemberRecord) -> bool {
        let urls = member.client_urls.iter().chain(&member.peer_urls);
        let mut hosts = urls.filter_map(|url| Some(Host::new(url.parse::<Uri>().ok()?.host()?)));
        hosts.any(|host| match (&host, self) {
            (Host::Name(a), Host::Name(b)) => without_root(a) == without_root(b),
            _ => host == *self,
        })
    }
}

/// The request's target host, including the port if present.
pub(super) fn authority_of<B>(request: &Request<B>) -> Option<Cow<'_, str>> {
    match request.headers().get(header::HOST) {
        Some(host) => Some(String::from_utf8_lossy(host.as_bytes())),
        None => Some(request.uri().authority()?.as_str().into()),
    }
}

fn without_root(name: &str) -> &str {
    name.trim_suffix('.')
}
