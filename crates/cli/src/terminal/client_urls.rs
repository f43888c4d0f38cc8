//! The URLs at which a command reaches the members.
//!
//! Containers whose ports are published on the host advertise loopback URLs, which lead nowhere or to the wrong
//! member from inside a container. There, the members' peer hosts work instead.

use std::net::IpAddr;

use http::Uri;
use pontoon_proto::pb::etcdserverpb::Member;

/// If an endpoint is a member's peer host, replaces loopback client URLs with each member's peer host and that
/// endpoint's port. `endpoints` are URLs.
pub fn replace_loopback_urls(members: &mut [Member], endpoints: impl Iterator<Item = String>) {
    let is_peer_host = |endpoint: &Uri| {
        members
            .iter()
            .any(|it| peer_host(it).as_deref() == endpoint.host())
    };
    let mut endpoints = endpoints.filter_map(|url| url.parse::<Uri>().ok());
    let Some(endpoint) = endpoints.find(is_peer_host) else {
        return;
    };
    let scheme = endpoint.scheme_str().unwrap_or("http");
    let port = endpoint.port().map(|port| format!(":{port}")).unwrap_or_default();
    for member in members {
        let urls = &member.client_ur_ls;
        let is_local = !urls.is_empty()
            && urls
                .iter()
                .all(|url| host(url).is_some_and(|it| is_loopback(&it)));
        if let Some(host) = peer_host(member).filter(|_| is_local) {
            member.client_ur_ls = vec![format!("{scheme}://{host}{port}")];
        }
    }
}

fn peer_host(member: &Member) -> Option<String> {
    host(member.peer_ur_ls.first()?).filter(|host| !is_loopback(host))
}

fn host(url: &str) -> Option<String> {
    let uri = url.parse::<Uri>().ok()?;
    uri.host().filter(|_| url.starts_with("http")).map(String::from)
}

fn is_loopback(host: &str) -> bool {
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host == "localhost" || address.is_ok_and(|address| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_urls_are_replaced_only_from_the_members_network() {
        let local = "http://localhost:12379";
        for (endpoint, peer, advertised, expected) in [
            ("http://b:2379", "a", local, "http://a:2379"),
            (
                "https://b:1",
                "[fd00::1]",
                "http://127.0.0.23:2",
                "https://[fd00::1]:1",
            ),
            ("http://b:2379", "a", "http://public:12379", "http://public:12379"),
            ("http://127.0.0.1:2379", "a", local, local),
            ("http://other:2379", "a", local, local),
            ("http://b:2379", "127.0.0.1", local, local),
        ] {
            let mut members = [peer, "b"].map(|host| Member {
                peer_ur_ls: vec![format!("http://{host}:2380")],
                client_ur_ls: vec![advertised.to_string()],
                ..Member::default()
            });
            replace_loopback_urls(&mut members, [endpoint.to_string()].into_iter());
            assert_eq!(members[0].client_ur_ls, [expected], "{endpoint}");
        }
    }
}
