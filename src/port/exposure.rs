//! Reports the client sockets that are open to other machines, in the log and in the member's status.

use pontoon_proto::status::exposure::RISKS;

use super::listen::bind::{Encryption, Socket};
use crate::config::Tls;
use crate::server::Server;
use crate::server::member_status::exposure::{ClientSocket, Protection};

/// Unix sockets are left out, because only this machine reaches them.
pub(super) fn describe(sockets: &[Socket], tls: &Tls) -> Vec<ClientSocket> {
    let has_ca = matches!(tls, Tls::On(options) if !options.files.ca.is_empty());
    let describe = |socket: &Socket| {
        let address = socket.listener.tcp_address()?;
        let protection = match socket.encryption {
            Encryption::Off | Encryption::Optional(_) => Protection::Plaintext,
            Encryption::On(_) if has_ca => Protection::ClientCertificate,
            Encryption::On(_) => Protection::Tls,
        };
        Some(ClientSocket { address, protection })
    };
    sockets.iter().filter_map(describe).collect()
}

pub(super) fn report(server: &Server, sockets: &[ClientSocket]) {
    let reporter = server.status_reporter();
    reporter.client_sockets.get_or_init(|| sockets.to_vec());
    let exposure = reporter.exposure().unwrap_or_default();
    for risk in RISKS {
        let addresses = (risk.addresses)(&exposure).join(",");
        if !addresses.is_empty() {
            tracing::warn!(addresses, "{}: {}", risk.problem, risk.fix);
        }
    }
}
