//! Extra settings for the members of `pontoon cluster`: the address of its control API, and the proxies to
//! its peers.
//!
//! They come in the variable [`VARIABLE`], not as flags, because they are never set by hand. The process that
//! started the members injects the faults: it proxies the peer connections, sends the signals, and sets disk
//! faults through stdin. A member refuses to start with these settings if other machines could reach it.

use std::collections::BTreeMap;
use std::net::IpAddr;

use anyhow::{Context, bail};
use serde::{Deserialize, Serialize};

/// The environment variable with these settings, as JSON.
pub const VARIABLE: &str = "PONTOON_PLAYGROUND";

/// The content of [`VARIABLE`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Playground {
    /// The URL of the control API, for the web page. It requires a token, which the members do not have.
    pub control: String,
    /// Peer URLs, each with the URL to dial instead.
    #[serde(rename = "detours")]
    pub dial_overrides: BTreeMap<String, String>,
    /// Whether the supervisor holds the member's stdin open. The member then reads disk faults from it, and
    /// stops when it ends.
    #[serde(default)]
    pub stops_with_stdin: bool,
}

/// How the disk of a member behaves.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DiskMode {
    /// No fault.
    #[default]
    Ok,
    /// Each sync is delayed.
    Slow,
    /// Syncs block until the mode changes.
    Hung,
}

/// A disk fault, which the supervisor sends to the member's stdin as a line of JSON.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskState {
    /// The fault.
    pub mode: DiskMode,
    /// The delay for [`DiskMode::Slow`].
    pub ms: u64,
}

impl Playground {
    /// Parses the variable's value, for a member that listens on `listen_urls`.
    pub fn parse(text: &str, listen_urls: &[&[String]]) -> anyhow::Result<Playground> {
        let playground: Playground = serde_json::from_str(text).context(VARIABLE)?;
        let urls = listen_urls
            .iter()
            .copied()
            .flatten()
            .chain(playground.dial_overrides.values())
            .chain([&playground.control]);
        for url in urls {
            if !is_loopback_url(url) {
                bail!(
                    "{VARIABLE} is only for members of `pontoon cluster`, which must use loopback addresses; \
                     {url} is not one"
                );
            }
        }
        Ok(playground)
    }
}

/// Whether `url` is plain HTTP on a loopback address.
fn is_loopback_url(url: &str) -> bool {
    let uri: Option<http::Uri> = url.parse().ok();
    let host = uri.as_ref().filter(|uri| uri.scheme_str() == Some("http"));
    let host = host
        .and_then(http::Uri::host)
        .map(|host| host.trim_matches(['[', ']']));
    host.and_then(|host| host.parse::<IpAddr>().ok())
        .is_some_and(|address| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_urls_are_accepted() {
        for here in ["http://127.0.0.1:2379", "http://[::1]:1", "http://127.9.9.9:1/"] {
            assert!(is_loopback_url(here), "{here}");
        }
        for elsewhere in [
            "http://0.0.0.0:2379",
            "http://10.0.0.1:1",
            "http://localhost.evil.example:1",
            "https://127.0.0.1:1",
            "127.0.0.1:1",
            "",
        ] {
            assert!(!is_loopback_url(elsewhere), "{elsewhere}");
        }
    }
}
