//! The probe streams: one to each other member, and one from each.
//!
//! A stream stays open for as long as its connection does, so its end shows at once that the connection
//! closed. Probes are sent without waiting for replies, and touch neither Raft nor the disk. They also
//! exchange log positions between followers, which otherwise never connect
//! ([`rollback`](crate::raft::rollback)).

use std::time::Duration;

use futures::StreamExt;
use pontoon_proto::pb::pontoon::peer::{HealthReport, ProbeReply, ProbeRequest};
use pontoon_transport::peer_channel::is_connect_error;
use tokio::sync::oneshot;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_stream::wrappers::IntervalStream;
use tonic::{Code, Status};

use super::link::Link;
use crate::raft::Node;
use crate::raft::network::ChannelKind;
use crate::raft::replica::Replica;

/// Probes `peer` until the task is aborted.
pub(super) async fn run(replica: Replica, peer: u64, node: Node) {
    let health = replica.health();
    let mut links_changed = health.links_changed();
    let mut pause = Duration::ZERO;
    let mut has_warned = false;
    loop {
        let url = replica.peers().url(peer, &node);
        let began = Instant::now();
        let error = stream_probes(&replica, peer, &node).await;
        if error.code() == Code::Unimplemented && !std::mem::replace(&mut has_warned, true) {
            tracing::warn!(member = %node, "a member does not support probes: if it runs 0.1.0, upgrade it");
        }
        let now = Instant::now();
        let responded_at = health.with_link(peer, |link| {
            link.record_outbound_failure(now, is_connect_error(&error));
            link.responded_at()
        });
        health.links_changed.send_replace(());
        replica.peers().record_response(peer, now, Err(&error));
        if responded_at.flatten().is_some_and(|at| at >= began) {
            // Redial at once: the result distinguishes a crash from a reset connection.
            pause = Duration::ZERO;
            continue;
        }
        if let Some(traffic) = replica.metrics().peer_traffic.peer(peer) {
            traffic.record_probe(None);
        }
        replica.peers().rotate_url_from(peer, &url);
        pause = (2 * pause).clamp(Duration::from_millis(1), replica.timing().election / 4);
        // A peer that connects to this member has probably restarted.
        let inbound_stream = || health.with_link(peer, |link| link.inbound_stream());
        let known = inbound_stream();
        let peer_connected = links_changed.wait_for(|()| inbound_stream() != known);
        let _ = tokio::time::timeout(pause, peer_connected).await;
    }
}

/// Sends probes and records the replies. Returns why the stream ended.
async fn stream_probes(replica: &Replica, peer: u64, node: &Node) -> Status {
    let opened = Instant::now();
    let mut ticks = interval(replica.timing().heartbeat);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let sender = replica.clone();
    let probe = move |_| ProbeRequest {
        target: Some(sender.peers().target(peer)),
        sender: sender.identity().member_id(),
        report: Some(sender.health().report()),
        sent_micros: opened.elapsed().as_micros() as u64,
    };
    // The connection owns the probes, and would go on sending them after this future is dropped.
    let (_running, dropped) = oneshot::channel::<()>();
    let probes = IntervalStream::new(ticks).map(probe).take_until(dropped);
    let exchange = async {
        let mut client = replica.peers().client(peer, node, ChannelKind::Control)?;
        let mut replies = client.probe(probes).await?.into_inner();
        while let Some(reply) = replies.message().await? {
            replica.record_probed_position(peer, &reply)?;
            let run = reply.position.map(|position| position.run);
            replica.health().with_link(peer, |link| link.record_run(run));
            let round_trip = opened
                .elapsed()
                .saturating_sub(Duration::from_micros(reply.sent_micros));
            record_reply(replica, peer, round_trip, reply.report.unwrap_or_default());
        }
        Ok(())
    };
    exchange
        .await
        .err()
        .unwrap_or_else(|| Status::unavailable("the connection was closed"))
}

fn record_reply(replica: &Replica, peer: u64, round_trip: Duration, report: HealthReport) {
    let now = Instant::now();
    let health = replica.health();
    let is_busy = health.is_busy() || report.is_busy;
    let sample = (!is_busy).then_some(round_trip);
    health.with_link(peer, |link| link.record_reply(now, sample, report));
    replica.peers().record_response(peer, now, Ok(()));
    if let Some(traffic) = replica.metrics().peer_traffic.peer(peer) {
        traffic.record_probe(Some(round_trip));
    }
}

/// The receiving end of a probe stream. Dropping it records that the stream ended.
pub(in crate::raft) struct InboundProbes {
    replica: Replica,
    /// The sender and the number of this stream, once a probe of a known member has arrived.
    stream: Option<(u64, u64)>,
}

impl InboundProbes {
    pub fn new(replica: Replica) -> InboundProbes {
        InboundProbes {
            replica,
            stream: None,
        }
    }

    /// Records a probe, and returns its reply.
    pub fn respond(&mut self, probe: ProbeRequest) -> ProbeReply {
        let health = self.replica.health();
        let report = probe.report.unwrap_or_default();
        health.with_link(probe.sender, |link| link.record_probe(Instant::now(), report));
        if self.stream.is_none()
            && let Some(number) = health.with_link(probe.sender, Link::open_inbound)
        {
            self.stream = Some((probe.sender, number));
            health.links_changed.send_replace(());
        }
        ProbeReply {
            report: Some(health.report()),
            position: Some(self.replica.rollback().position()),
            sent_micros: probe.sent_micros,
            recovered: Some(self.replica.rollback().recovered()),
        }
    }
}

impl Drop for InboundProbes {
    fn drop(&mut self) {
        if let Some((peer, number)) = self.stream {
            let health = self.replica.health();
            health.with_link(peer, |link| link.close_inbound(Instant::now(), number));
            health.links_changed.send_replace(());
        }
    }
}
