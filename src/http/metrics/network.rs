//! Traffic with the other members: bytes, round-trip times, failures and snapshots. The labels are the
//! hexadecimal ids of the current members.

use std::sync::Arc;

use super::text::MetricsText;
use crate::metrics::peer_traffic::PeerTraffic;
use crate::metrics::{Histogram, Metrics};

/// Name, description, label and value of a counter.
type Row = (&'static str, &'static str, &'static str, fn(&PeerTraffic) -> u64);

const ROWS: [Row; 8] = [
    (
        "etcd_network_peer_sent_bytes_total",
        "Bytes of requests and responses sent to a peer.",
        "To",
        |exchange| exchange.sent_bytes.get(),
    ),
    (
        "etcd_network_peer_received_bytes_total",
        "Bytes of requests and responses received from a peer.",
        "From",
        |exchange| exchange.received_bytes.get(),
    ),
    (
        "etcd_network_peer_sent_failures_total",
        "Requests to a peer that failed because the connection was missing or broke.",
        "To",
        |exchange| exchange.sent_failures.get(),
    ),
    (
        "etcd_network_peer_received_failures_total",
        "Requests from a peer that were interrupted.",
        "From",
        |exchange| exchange.received_failures.get(),
    ),
    (
        "etcd_network_snapshot_send_success",
        "Snapshots sent successfully to a peer.",
        "To",
        |exchange| exchange.snapshots_sent.succeeded.get(),
    ),
    (
        "etcd_network_snapshot_send_failures",
        "Snapshots that could not be sent to a peer.",
        "To",
        |exchange| exchange.snapshots_sent.failed.get(),
    ),
    (
        "etcd_network_snapshot_receive_success",
        "Snapshots received successfully from a peer.",
        "From",
        |exchange| exchange.snapshots_received.succeeded.get(),
    ),
    (
        "etcd_network_snapshot_receive_failures",
        "Snapshots from a peer that were not received completely.",
        "From",
        |exchange| exchange.snapshots_received.failed.get(),
    ),
];

/// A metric that is labelled with both the local and the remote member.
type Pair = (&'static str, &'static str, &'static str, fn(&PeerTraffic) -> u64);

const PAIRS: [Pair; 3] = [
    (
        "etcd_network_known_peers",
        "gauge",
        "Known members. The value is always 1.",
        |_| 1,
    ),
    (
        ACTIVE_PEERS,
        "gauge",
        "Whether the peer responded to the last probe.",
        |exchange| u64::from(exchange.is_responding()),
    ),
    (
        "etcd_network_disconnected_peers_total",
        "counter",
        "Number of times the peer stopped responding.",
        |exchange| exchange.disconnections.get(),
    ),
];

/// Name, description, label and durations of a histogram.
type Durations = (
    &'static str,
    &'static str,
    &'static str,
    fn(&PeerTraffic) -> &Histogram,
);

const DURATIONS: [Durations; 3] = [
    (
        "etcd_network_peer_round_trip_time_seconds",
        "Round-trip time of a small request to a peer.",
        "To",
        |exchange| &exchange.round_trips,
    ),
    (
        "etcd_network_snapshot_send_total_duration_seconds",
        "Time taken to send a snapshot to a peer.",
        "To",
        |exchange| &exchange.snapshots_sent.durations,
    ),
    (
        "etcd_network_snapshot_receive_total_duration_seconds",
        "Time taken to receive a snapshot from a peer.",
        "From",
        |exchange| &exchange.snapshots_received.durations,
    ),
];

const ACTIVE_PEERS: &str = "etcd_network_active_peers";

/// Another member.
struct Peer {
    id: String,
    is_probed: bool,
    exchange: Arc<PeerTraffic>,
}

/// Writes the metrics of the member `me`. Two read replicas do not probe each other, and would look inactive.
pub fn write(page: &mut MetricsText, me: u64, metrics: &Metrics, is_probed: impl Fn(u64) -> bool) {
    let all = metrics.peer_traffic.all();
    let other = |(id, exchange): (&u64, &Arc<PeerTraffic>)| Peer {
        id: format!("{id:x}"),
        is_probed: is_probed(*id),
        exchange: exchange.clone(),
    };
    let others: Vec<Peer> = all.iter().map(other).collect();
    for (name, help, label, value) in ROWS {
        page.head("counter", name, help);
        for other in &others {
            page.sample(name, &[(label, &other.id)], value(&other.exchange));
        }
    }
    let me = format!("{me:x}");
    for (name, kind, help, value) in PAIRS {
        page.head(kind, name, help);
        for other in others
            .iter()
            .filter(|other| other.is_probed || name != ACTIVE_PEERS)
        {
            let labels = [("Local", me.as_str()), ("Remote", &other.id)];
            page.sample(name, &labels, value(&other.exchange));
        }
    }
    for (name, help, label, histogram) in DURATIONS {
        page.head("histogram", name, help);
        for other in &others {
            page.buckets(name, &[(label, &other.id)], histogram(&other.exchange));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::time::Duration;

    use super::*;

    #[test]
    fn peer_labels_are_hex_ids() {
        let metrics = Metrics::default();
        metrics.peer_traffic.set_peers(&BTreeSet::from([0xab, 0xef]));
        let exchange = metrics.peer_traffic.peer(0xab).unwrap();
        exchange.sent_bytes.add(7);
        exchange.record_probe(Some(Duration::from_millis(1)));
        let mut page = MetricsText(String::new());
        write(&mut page, 0xcd, &metrics, |id| id == 0xab);
        assert!(!page.0.contains("active_peers{Local=\"cd\",Remote=\"ef\"}"));
        for sample in [
            "etcd_network_peer_sent_bytes_total{To=\"ab\"} 7\n",
            "etcd_network_peer_received_bytes_total{From=\"ab\"} 0\n",
            "etcd_network_active_peers{Local=\"cd\",Remote=\"ab\"} 1\n",
            "etcd_network_peer_round_trip_time_seconds_count{To=\"ab\"} 1\n",
        ] {
            assert!(page.0.contains(sample), "{}", page.0);
        }
    }
}
