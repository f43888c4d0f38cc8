//! One request over HTTP/1: a probe, or a range request through the JSON gateway.

use base64::prelude::{BASE64_STANDARD, Engine};
use rand::RngExt;
use rand::seq::SliceRandom;

use super::{Choices, KEY, VALUE};
use crate::support::http::Http;

const OBSOLETE: &str = "Obsolete and unusual forms of HTTP/1";
const LIMITS: &str = "Request heads are limited";

pub struct Envelope {
    method: &'static str,
    target: String,
    /// The request after its target.
    rest: String,
    write_len: usize,
    half_closes: bool,
    /// A part of the correct response.
    expected: String,
}

impl Envelope {
    pub fn generate(choices: &mut Choices) -> Envelope {
        let value = BASE64_STANDARD.encode(VALUE);
        let (method, path, expected) = choices.pick(&[
            ("POST", "/v3/kv/range", &*value),
            ("POST", "/v3beta/kv/range", &value),
            ("GET", "/health", r#""health":"true""#),
            ("GET", "/readyz", "ok"),
            ("GET", "/version", "etcdserver"),
            ("GET", "/metrics", "etcd_server_has_leader"),
        ]);
        let version = choices.pick(&["1.1", "1.0"]);
        let version = choices.listed(OBSOLETE, &["1.2"]).unwrap_or(version);
        let mut headers = headers(choices);
        let mut body = String::new();
        if method == "POST" {
            let end = choices.pick(&["", "\n", " \r\n"]);
            body = format!(r#"{{"key":"{}"}}{end}"#, BASE64_STANDARD.encode(KEY));
            if version != "1.0" && choices.maybe("chunks") {
                headers.push(("Transfer-Encoding", choices.pick(&["chunked", "Chunked"]).into()));
                body = chunked(choices, &body);
            } else {
                headers.push(("Content-Length", body.len().to_string()));
            }
        }
        headers.shuffle(&mut choices.rng);
        let newline = choices.pick(&["\r\n", "\r\n", "\n"]);
        let space = choices.pick(&[" ", "", " \t"]);
        let is_lowercase = choices.maybe("lowercase names");
        let mut rest = format!("HTTP/{version}{newline}");
        for (name, value) in headers {
            let name = if is_lowercase { &name.to_lowercase() } else { name };
            rest += &format!("{name}:{space}{value}{newline}");
        }
        Envelope {
            method,
            target: target(choices, path),
            rest: format!("{rest}{newline}{body}"),
            write_len: choices.pick(&[usize::MAX, 5, 50]),
            // A half-close cancels a call through etcd's gateway, unless the call wins the race.
            half_closes: method == "GET" && choices.maybe("a half-close"),
            expected: expected.to_string(),
        }
    }

    /// Follows a redirect, as `curl -L` does.
    pub async fn send(&self, url: &str) -> Result<(), String> {
        let mut target = self.target.clone();
        for _ in 0..2 {
            let mut http = Http::connect(url).await;
            let request = format!("{} {target} {}", self.method, self.rest);
            for piece in request.as_bytes().chunks(self.write_len) {
                http.send(piece).await;
            }
            if self.half_closes {
                http.shut_down_writes().await;
            }
            let answer = http.answer().await.ok_or("no response")?;
            match (answer.status, answer.header("location")) {
                (301, Some(location)) => target = location.to_string(),
                (200, _) if answer.text().contains(&self.expected) => return Ok(()),
                (status, _) => return Err(format!("status {status}: {:.100}", answer.text())),
            }
        }
        Err("too many redirects".into())
    }
}

fn target(choices: &mut Choices, path: &str) -> String {
    let origin = choices.pick(&["", "", "http://localhost:2379"]);
    let prefix = choices.pick(&["", "/", "//", "/.", "/a/.."]);
    let query = choices.pick(&["", "?", "?a=b&a", "?a=%zz", "?a=[{|^}]", "?é"]);
    let query = choices.listed(OBSOLETE, &["?a=<b>", "?a=\"b\""]).unwrap_or(query);
    let escaped = format!("/%{:x}{}", path.as_bytes()[1], &path[2..]);
    let path = choices.listed(OBSOLETE, &[&*escaped]).unwrap_or(path);
    format!("{origin}{prefix}{path}{query}")
}

fn headers(choices: &mut Choices) -> Vec<(&'static str, String)> {
    let host = choices.pick(&["localhost:2379", "", "[::1]", "a:1,b:2", "run%2Fetcd.sock"]);
    let mut headers = vec![("Host", host.to_string())];
    for (name, values) in [
        ("Connection", &["close", "Keep-Alive", "keep-alive, TE"][..]),
        (
            "Content-Type",
            &[
                "application/json",
                "application/x-www-form-urlencoded",
                "application/grpc",
                ";",
            ],
        ),
        ("Accept", &["*/*", "application/json", "text/html"]),
        ("Accept-Encoding", &["identity", "br", "gzip;q=0"]),
        ("Expect", &["100-continue", "100-Continue"]),
        ("Upgrade", &["h2c", "TLS/1.2"]),
        ("Authorization", &["", "stale.1", "Basic YTpi"]),
        ("Grpc-Timeout", &["30S", "1H", "30000000000n", "100000000M"]),
        ("Grpc-Metadata-Hasleader", &["true", ""]),
        ("Grpc-Metadata-Trace-Bin", &["AAE", "AAE="]),
        ("User-Agent", &["curl/8", "", "é"]),
    ] {
        if choices.maybe(name) {
            headers.push((name, choices.pick(values).to_string()));
        }
    }
    let usual = choices.pick(&[(0, 0), (50, 10), (2, 20_000)]);
    let (count, len) = choices.listed(LIMITS, &[(200, 1), (1, 100_000)]).unwrap_or(usual);
    headers.extend(vec![("Cookie", "c".repeat(len)); count]);
    headers.extend(choices.listed(OBSOLETE, &[("Folded", "a\r\n b".to_string())]));
    headers
}

fn chunked(choices: &mut Choices, body: &str) -> String {
    let extension = choices.pick(&["", ";name=value", " "]);
    let (first, second) = body.split_at(choices.rng.random_range(1..body.len()));
    let trailer = choices.pick(&["", "Checksum: 0\r\n"]);
    let (first_len, second_len) = (first.len(), second.len());
    format!("{first_len:x}{extension}\r\n{first}\r\n{second_len:04X}\r\n{second}\r\n0\r\n{trailer}\r\n")
}
