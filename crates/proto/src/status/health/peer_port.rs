//! Peer ports that need no credentials, although the clients do.

use super::{Check, ClusterHealth, Finding, Reports};

pub(super) fn check(reports: Reports<'_>, health: &mut ClusterHealth) {
    // The members usually report the same reason.
    let mut reasons = reports
        .statuses()
        .filter_map(|status| status.resources.open_peer_port.as_ref());
    if let Some(reason) = reasons.next() {
        let found = format!("anyone who reaches the peer port can read and write all data, because {reason}");
        let next = "upgrade, start or remove the members named, and unset max-feature-level. The port then closes \
                    by itself; until then, allow only members through its firewall";
        health.findings.push(Finding::warn(Check::PeerPort, found, next));
    }
}
