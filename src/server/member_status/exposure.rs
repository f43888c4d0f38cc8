//! Works out from a member's client sockets how it is open to other machines. This module has no I/O.
//!
//! A member cannot see firewalls or port mappings, so every address other than loopback counts as reachable.

use std::net::SocketAddr;

use pontoon_proto::status::exposure::Exposure;

/// A TCP socket of the client port.
#[derive(Debug, Clone, Copy)]
pub struct ClientSocket {
    pub address: SocketAddr,
    pub protection: Protection,
}

/// The least that a socket requires of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protection {
    Plaintext,
    Tls,
    ClientCertificate,
}

pub fn assess(sockets: &[ClientSocket], is_auth_enabled: bool) -> Exposure {
    let mut exposure = Exposure::default();
    let is_remote = |socket: &&ClientSocket| !socket.address.ip().to_canonical().is_loopback();
    for socket in sockets.iter().filter(is_remote) {
        let addresses = match (socket.protection, is_auth_enabled) {
            (Protection::Plaintext | Protection::Tls, false) => &mut exposure.without_credentials,
            (Protection::Plaintext, true) => &mut exposure.plaintext_passwords,
            (Protection::Tls, true) | (Protection::ClientCertificate, _) => continue,
        };
        addresses.push(socket.address.to_string());
    }
    exposure
}

#[cfg(test)]
mod tests {
    use super::Protection::{ClientCertificate, Plaintext, Tls};
    use super::*;

    #[test]
    fn only_unprotected_sockets_beyond_loopback_are_exposed() {
        for (protection, is_auth_enabled, expected) in [
            (Plaintext, false, (1, 0)),
            (Plaintext, true, (0, 1)),
            (Tls, false, (1, 0)),
            (Tls, true, (0, 0)),
            (ClientCertificate, false, (0, 0)),
            (ClientCertificate, true, (0, 0)),
        ] {
            let count = |address: &str| {
                let address = address.parse().unwrap();
                let found = assess(&[ClientSocket { address, protection }], is_auth_enabled);
                (found.without_credentials.len(), found.plaintext_passwords.len())
            };
            for address in ["0.0.0.0:1", "[::]:1", "10.0.0.1:1", "[fd00::1]:1"] {
                assert_eq!(count(address), expected, "{address}, {protection:?}");
            }
            for address in ["127.0.0.1:1", "127.0.1.1:1", "[::1]:1", "[::ffff:127.0.0.1]:1"] {
                assert_eq!(count(address), (0, 0), "{address}, {protection:?}");
            }
        }
    }
}
