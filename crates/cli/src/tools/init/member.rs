//! A member's name and address, as the user gives them.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::site::CA_DIR;
use crate::terminal::error::CommandError;

const DEFAULT_PORT: u16 = 2379;
/// The distance of the other ports from the client port.
pub const PEERS: u16 = 1;
pub const METRICS: u16 = 2;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub name: String,
    /// A DNS name, or an IP address without brackets.
    pub host: String,
    /// The client port.
    pub port: u16,
}

impl Member {
    /// The name becomes a directory, and a word in the settings and in a script.
    pub fn parse(name: &str, address: &str) -> Result<Member, CommandError> {
        let is_word = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        let is_valid = name.starts_with(|c: char| c.is_ascii_alphanumeric()) && name.chars().all(is_word);
        if !is_valid || name.len() > 64 || name.eq_ignore_ascii_case(CA_DIR) || name.ends_with(".profile") {
            return Err(CommandError::bad_arguments(format!(
                "{name:?} is not a valid member name: use up to 64 letters, digits, dots, dashes and underscores, \
                 other than {CA_DIR:?}"
            )));
        }
        let address = address.trim();
        let (host, port) = match address.rsplit_once(':') {
            // The last part of an IPv6 address is no port, and neither is the rest of a URL.
            Some((host, port)) if (host.ends_with(']') || !host.contains(':')) && !port.starts_with('/') => {
                let port = port
                    .parse()
                    .ok()
                    .filter(|port| (1..=u16::MAX - METRICS).contains(port));
                (host, port)
            }
            _ => (address, Some(DEFAULT_PORT)),
        };
        Ok(Member {
            name: name.to_string(),
            host: parse_host(host)?,
            port: port
                .ok_or_else(|| CommandError::bad_arguments(format!("{address:?} has an invalid port")))?,
        })
    }

    /// The address of the port at this distance from the client port.
    pub fn address(&self, offset: u16) -> String {
        address(&self.host, self.port + offset)
    }

    pub fn url(&self, offset: u16) -> String {
        format!("https://{}", self.address(offset))
    }

    /// The address to listen on. A machine may not have its public address on an interface, so a member listens
    /// on `other_host` unless it is on loopback.
    pub fn listen_address(&self, offset: u16, other_host: &str) -> String {
        let host = if self.is_local() { &self.host } else { other_host };
        address(host, self.port + offset)
    }

    fn is_local(&self) -> bool {
        self.host == "localhost" || self.host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    }

    /// Fails unless both can be members of one cluster.
    pub fn check_against(&self, other: &Member) -> Result<(), CommandError> {
        let problem = if self.name.eq_ignore_ascii_case(&other.name) {
            "have the same name"
        } else if self.host == other.host && self.port.abs_diff(other.port) <= METRICS {
            "need the same ports: on one host, give each a client port with the next two free"
        } else if self.is_local() != other.is_local() {
            "cannot reach each other, because only one of them has a loopback address"
        } else {
            return Ok(());
        };
        Err(CommandError::bad_arguments(format!(
            "{} and {} {problem}",
            other.name, self.name
        )))
    }
}

fn address(host: &str, port: u16) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

/// Returns the form that a certificate has.
pub fn parse_host(text: &str) -> Result<String, CommandError> {
    let host = text.trim().trim_prefix("[").trim_suffix("]").trim_suffix(".");
    let is_label = |label: &str| {
        let is_word = label.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
        is_word && (1..=63).contains(&label.len()) && !label.starts_with('-') && !label.ends_with('-')
    };
    // A name that ends with a number is a mistyped address, or a port.
    let ends_with_number = host
        .rsplit('.')
        .take(1)
        .all(|last| last.chars().all(|c| c.is_ascii_digit()));
    match host.parse::<IpAddr>() {
        Ok(ip) if !ip.is_unspecified() => Ok(ip.to_string()),
        Err(_) if host.split('.').all(is_label) && !ends_with_number => Ok(host.to_ascii_lowercase()),
        _ => Err(CommandError::bad_arguments(format!(
            "{text:?} is not a valid host: give the DNS name or IP address that others connect to, without a scheme"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_may_have_a_port() {
        for (given, url) in [
            ("LocalHost.", "https://localhost:2380"),
            (" 127.0.0.2:3000", "https://127.0.0.2:3001"),
            ("::1", "https://[::1]:2380"),
            ("[::1]", "https://[::1]:2380"),
            ("[::1]:3000", "https://[::1]:3001"),
        ] {
            assert_eq!(Member::parse("n1", given).unwrap().url(PEERS), url);
        }
    }

    #[test]
    fn mistyped_name_or_address_is_refused() {
        for address in [
            "",
            "0.0.0.0",
            "https://a",
            "https://a:1",
            "a b",
            "a\"",
            "127.0.0.300",
            "2379",
            "a:0",
            "a:65535",
        ] {
            assert!(Member::parse("n1", address).is_err(), "{address}");
        }
        for name in ["", "..", "a/b", "-a", "CA", "root.profile", "a'b"] {
            assert!(Member::parse(name, "localhost").is_err(), "{name}");
        }
    }
}
