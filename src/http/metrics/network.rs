//! Traffic with the other members: bytes, round-trip times, failures and snapshots. The labels are the
//! hexadecimal ids of the current members.

use std::sync::Arc;

use super::text::MetricsText;
use crate::metrics::peer_traffic::PeerTraffic;
use crate::metrics::{Histogram, Metrics};

/// Name, type, description, label and value of a metric.
type Row = (
    &'static str,
    &'static str,
    &'static str,
    &'static str,
    fn(&PeerTraffic) -> u64,
);

const ROWS: [Row; 8] = [
    (
        "etcd_network_peer_sent_bytes_total",
        "counter",
        "Bytes of requests and answers to a member.",
        "To",
        |exchange| exchange.sent_bytes.get(),
    ),
    (
        "etcd_network_peer_received_bytes_total",
        "counter",
        "Bytes of requests and answers from a member.",
        "From",
        |exchange| exchange.received_bytes.get(),
    ),
    (
        "etcd_network_peer_sent_failures_total",
        "counter",
        "Requests to a member for which there was no connection, or whose connection broke.",
        "To",
        |exchange| exchange.sent_failures.get(),
    ),
    (
        "etcd_network_peer_received_failures_total",
        "counter",
        "Requests from a member that were broken off.",
        "From",
        |exchange| exchange.received_failures.get(),
    ),
    (
        "etcd_network_snapshot_send_success",
        "counter",
        "Snapshots that arrived at a member.",
        "To",
        |exchange| exchange.snapshots_sent.succeeded.get(),
    ),
    (
        "etcd_network_snapshot_send_failures",
        "counter",
        "Snapshots that did not arrive at a member.",
        "To",
        |exchange| exchange.snapshots_sent.failed.get(),
    ),
    (
        "etcd_network_snapshot_receive_success",
        "counter",
        "Snapshots that arrived from a member.",
        "From",
        |exchange| exchange.snapshots_received.succeeded.get(),
    ),
    (
        "etcd_network_snapshot_receive_failures",
        "counter",
        "Snapshots of a member that did not arrive whole.",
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
        "Always 1: the member is known.",
        |_| 1,
    ),
    (
        "etcd_network_active_peers",
        "gauge",
        "Whether the member answered the last probe.",
        |exchange| u64::from(exchange.answers()),
    ),
    (
        "etcd_network_disconnected_peers_total",
        "counter",
        "How often the member stopped answering.",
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
        "Round-trip time of a small request to a member.",
        "To",
        |exchange| &exchange.round_trips,
    ),
    (
        "etcd_network_snapshot_send_total_duration_seconds",
        "How long snapshots to a member took.",
        "To",
        |exchange| &exchange.snapshots_sent.durations,
    ),
    (
        "etcd_network_snapshot_receive_total_duration_seconds",
        "How long snapshots from a member took.",
        "From",
        |exchange| &exchange.snapshots_received.durations,
    ),
];

/// Another member.
struct Peer {
    id: String,
    exchange: Arc<PeerTraffic>,
}

/// Writes the metrics of the member `me`.
pub fn write(page: &mut MetricsText, me: u64, metrics: &Metrics) {
    let all = metrics.peer_traffic.all();
    let other = |(id, exchange): (&u64, &Arc<PeerTraffic>)| Peer {
        id: format!("{id:x}"),
        exchange: exchange.clone(),
    };
    let others: Vec<Peer> = all.iter().map(other).collect();
    for (name, kind, help, label, value) in ROWS {
        page.head(kind, name, help);
        for other in &others {
            page.sample(name, &[(label, &other.id)], value(&other.exchange));
        }
    }
    let me = format!("{me:x}");
    for (name, kind, help, value) in PAIRS {
        page.head(kind, name, help);
        for other in &others {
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
        metrics.peer_traffic.set_peers(&BTreeSet::from([0xab]));
        let exchange = metrics.peer_traffic.peer(0xab).expect("a member");
        exchange.sent_bytes.add(7);
        exchange.record_probe(Some(Duration::from_millis(1)));
        let mut page = MetricsText(String::new());
        write(&mut page, 0xcd, &metrics);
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
