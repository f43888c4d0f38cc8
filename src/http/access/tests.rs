use super::Grant::{Everything, NoAnonymousKeys};
use super::Refusal::{ForeignOrigin, UnknownHost, UnlistedHost};
use super::*;

const METHODS: [&str; 6] = ["GET", "HEAD", "POST", "PUT", "DELETE", "OPTIONS"];

fn members() -> Vec<MemberRecord> {
    let member = |client: &str, peer: &str| MemberRecord {
        client_urls: vec![client.to_string()],
        peer_urls: vec![peer.to_string()],
        ..MemberRecord::default()
    };
    vec![
        member("http://One.Example:2379", "http://peer.example:2380"),
        member("http://10.0.0.2:22379/", "http://10.0.0.2:2380"),
        member("https://three.example:443", "https://three.example:2380"),
    ]
}

fn options(cors: &[&str], hosts: &[&str]) -> HttpOptions {
    HttpOptions {
        gateway: true,
        certificate_auth: false,
        page: true,
        control: None,
        is_compose: false,
        cors: cors.iter().map(ToString::to_string).collect(),
        hosts: hosts.iter().map(ToString::to_string).collect(),
        feature_gates: Vec::new(),
        etcd_version: crate::config::EtcdVersion::default(),
    }
}

fn defaults() -> HttpOptions {
    options(&[], &[])
}

fn request(method: &str, host: &str, origin: Option<&str>) -> Request<()> {
    let mut request = Request::builder().method(method).header("host", host);
    if let Some(origin) = origin {
        request = request.header("origin", origin);
    }
    request.body(()).unwrap()
}

fn over_tls(mut request: Request<()>) -> Request<()> {
    request.extensions_mut().insert(Encrypted);
    request
}

fn access(options: &HttpOptions) -> Access<'_> {
    Access {
        is_strict: false,
        options,
        members: &members,
    }
}

fn check(options: &HttpOptions, request: &Request<()>) -> Result<Grant, Refusal> {
    access(options).check(request)
}

fn allowed_origin(options: &HttpOptions, request: &Request<()>) -> Option<String> {
    let headers = access(options).response_headers(request);
    let allowed = headers.get(header::ACCESS_CONTROL_ALLOW_ORIGIN)?;
    Some(allowed.to_str().unwrap().to_string())
}

#[test]
fn pages_of_members_may_call_any_member() {
    for origin in [
        "http://one.example:2379",
        "http://peer.example:2379",
        "http://10.0.0.2:22379",
        "https://three.example",
        "http://localhost:2379",
        "http://127.0.0.1:22379",
        "http://[::1]:2379",
    ] {
        for method in METHODS {
            let request = request(method, "10.0.0.9:2379", Some(origin));
            assert_eq!(check(&defaults(), &request), Ok(Everything), "{method} {origin}");
            assert_eq!(allowed_origin(&defaults(), &request).as_deref(), Some(origin));
        }
    }
}

#[test]
fn other_origins_are_refused_for_every_method() {
    for origin in [
        "http://site.example",
        "http://site.example:2379",
        "http://one.example.site.example:2379",
        "http://one.example:2380",
        "http://one.example:22379",
        "http://one.example",
        "https://one.example:2379",
        "http://three.example:443",
        "http://localhost:8080",
        "http://localhost",
        "http://site.localhost:2379",
        "http://10.0.0.3:2379",
        "http://10.0.0.9",
        "http://intranet:2379",
        "chrome-extension://localhost:2379",
        "file://",
        "null",
        "",
    ] {
        for method in METHODS {
            let request = request(method, "10.0.0.9:2379", Some(origin));
            assert_eq!(
                check(&defaults(), &request),
                Err(ForeignOrigin),
                "{method} {origin}"
            );
            assert_eq!(allowed_origin(&defaults(), &request), None, "{origin}");
            assert_eq!(check(&defaults(), &over_tls(request)), Err(ForeignOrigin));
        }
    }
}

#[test]
fn known_hosts_serve_programs_and_their_own_page() {
    for host in [
        "127.0.0.1:9",
        "203.0.113.7",
        "[::1]:2379",
        "[::ffff:10.0.0.1]",
        "localhost:9",
        "localhost.:9",
        "etcd",
        "pontoon.team.svc:2379",
        "pontoon-0.pontoon.team.svc.cluster.local.:2379",
        "app.localhost",
        "Host.Docker.INTERNAL:2379",
        "one.example:9",
        "one.example.:9",
        "peer.example",
    ] {
        for origin in [None, Some(format!("http://{host}"))] {
            for method in METHODS {
                let request = request(method, host, origin.as_deref());
                assert_eq!(check(&defaults(), &request), Ok(Everything), "{request:?}");
            }
        }
    }
}

#[test]
fn unknown_hosts_serve_only_what_a_rebound_site_cannot_use() {
    for host in [
        "site.example:2379",
        "site.example.",
        "example.",
        "127.0.0.1.site.example",
        "localhost.site.example",
        "one.example.site.example",
        "sub.one.example",
        "site.local.example",
        "site.notlocal",
    ] {
        for method in METHODS {
            let is_read = ["GET", "HEAD"].contains(&method);
            let expected = if is_read { NoAnonymousKeys } else { Everything };
            let program = request(method, host, None);
            assert_eq!(check(&defaults(), &program), Ok(expected), "{method} {host}");
            assert_eq!(check(&defaults(), &over_tls(program)), Ok(Everything));

            for origin in [&format!("http://{host}"), "http://one.example:2379"] {
                let page = request(method, host, Some(origin));
                assert_eq!(check(&defaults(), &page), Err(UnknownHost), "{page:?}");
            }
            let secure_page = over_tls(request(method, host, Some(&format!("https://{host}"))));
            assert_eq!(check(&defaults(), &secure_page), Ok(Everything));
        }
    }
}

#[test]
fn missing_host_is_known_only_on_http_1() {
    for (version, expected) in [
        (http::Version::HTTP_10, Everything),
        (http::Version::HTTP_2, NoAnonymousKeys),
    ] {
        let request = Request::builder().version(version).body(()).unwrap();
        assert_eq!(check(&defaults(), &request), Ok(expected));
        assert_eq!(check(&options(&[], &["a"]), &request), Err(UnlistedHost));
    }
}

#[test]
fn plaintext_page_is_not_the_origin_of_a_tls_port() {
    let request = over_tls(request("POST", "site.example", Some("http://site.example")));
    assert_eq!(check(&defaults(), &request), Err(ForeignOrigin));
}

#[test]
fn page_behind_a_proxy_needs_https_or_localhost() {
    for (host, origin, site, expected) in [
        ("kv.example", "https://kv.example", "same-origin", Ok(Everything)),
        (
            "10.0.0.9:2379",
            "https://kv.example",
            "same-origin",
            Ok(Everything),
        ),
        (
            "10.0.0.9:2379",
            "http://localhost:8080",
            "same-origin",
            Ok(Everything),
        ),
        ("kv.example", "http://kv.example", "same-origin", Err(UnknownHost)),
        (
            "10.0.0.9:2379",
            "http://kv.example",
            "same-origin",
            Err(ForeignOrigin),
        ),
        (
            "kv.example",
            "https://app.kv.example",
            "same-site",
            Err(ForeignOrigin),
        ),
        (
            "kv.example",
            "https://site.example",
            "cross-site",
            Err(ForeignOrigin),
        ),
    ] {
        let mut request = request("POST", host, Some(origin));
        set_header(request.headers_mut(), "sec-fetch-site", site);
        assert_eq!(check(&defaults(), &request), expected, "{request:?}");
    }
}

#[test]
fn cors_adds_origins_under_any_host() {
    for (cors, origin, allowed) in [
        ("*", "http://site.example", Some("*")),
        ("*", "null", Some("*")),
        (
            "http://app.example",
            "http://app.example",
            Some("http://app.example"),
        ),
        ("http://app.example", "http://site.example", None),
    ] {
        let options = options(&[cors], &[]);
        for host in ["127.0.0.1", "kv.example"] {
            let request = request("POST", host, Some(origin));
            assert_eq!(
                check(&options, &request).is_ok(),
                allowed.is_some(),
                "{request:?}"
            );
            assert_eq!(allowed_origin(&options, &request).as_deref(), allowed);
        }
    }
}

#[test]
fn whitelist_replaces_the_known_hosts() {
    for (listed, host, expected) in [
        ("kv.example", "KV.example:2379", Ok(Everything)),
        ("kv.example", "127.0.0.1", Err(UnlistedHost)),
        ("kv.example", "one.example", Err(UnlistedHost)),
        ("::1", "[::1]:2379", Ok(Everything)),
        ("10.0.0.1", "[::ffff:10.0.0.1]", Ok(Everything)),
        ("*", "site.example", Ok(Everything)),
    ] {
        let options = options(&[], &[listed]);
        for origin in [None, Some(format!("http://{host}"))] {
            for method in METHODS {
                let request = request(method, host, origin.as_deref());
                assert_eq!(check(&options, &request), expected, "{listed}: {request:?}");
            }
        }
        assert!(check(&options, &over_tls(request("GET", host, None))).is_ok());
        assert!(check(&options, &request("GET", host, Some("http://other.example"))).is_err());
    }
}

#[test]
fn embedding_is_forbidden_unless_cors_is_set() {
    for (cors, is_forbidden) in [(&[][..], true), (&["http://app.example"], false), (&["*"], false)] {
        let headers = access(&options(cors, &[])).response_headers(&request("GET", "localhost", None));
        for name in ["cross-origin-resource-policy", "x-frame-options"] {
            assert_eq!(headers.contains_key(name), is_forbidden, "{name} with {cors:?}");
        }
    }
}

#[test]
fn wildcard_origin_is_not_trusted_with_ambient_credentials() {
    let options = options(&["*", "https://app.example"], &[]);
    let trusts = |origin: Option<&str>, site: &'static str| {
        let mut request = over_tls(request("GET", "three.example", origin));
        request
            .headers_mut()
            .insert("sec-fetch-site", HeaderValue::from_static(site));
        access(&options).trusts(&request)
    };
    assert!(trusts(None, "none") && trusts(None, "same-origin"));
    assert!(trusts(Some("https://three.example"), "same-origin"));
    assert!(trusts(Some("https://app.example"), "cross-site"));
    assert!(!trusts(Some("https://other.example"), "cross-site"));
    assert!(!trusts(None, "cross-site") && !trusts(None, "same-site"));
}
