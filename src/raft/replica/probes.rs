//! The probe streams, and the upkeep of the connections to each peer.
//!
//! A stream stays open for as long as its connection does, so its end shows at once that the connection
//! closed. Probes are sent without waiting for replies, and touch neither Raft nor the disk. They also
//! exchange log positions between followers ([`rollback`](crate::raft::recovery::rollback)).
//!
//! **A failover never depends on opening a connection,** which needs DNS and a valid certificate. So the
//! connections that a change of leader needs are opened in advance, and a silent connection is replaced only
//! once a new one has responded.

use std::convert::Infallible;
use std::time::Duration;

use futures::{FutureExt, StreamExt};
use pontoon_proto::pb::pontoon::peer::{ProbeReply, ProbeRequest};
use pontoon_store::injected_bugs::{InjectedBug, is_injected};
use pontoon_transport::peer_channel::{is_closed_by_peer, is_connect_error};
use pontoon_transport::root_cause::root_cause;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::{Code, Status};

use super::Replica;
use crate::raft::Node;
use crate::raft::leadership::{Event, LinkEvent, Machine};
use crate::raft::network::{ChannelKind, unless_stalled};

/// More bytes than a jumbo packet has.
const MTU_TEST_BYTES: usize = 9_500;

/// Probes `peer` until the task is aborted.
pub(super) async fn run(replica: Replica, peer: u64) {
    let health = replica.health();
    let node = replica.view().node(peer).unwrap_or_default();
    let mut pause = Duration::ZERO;
    loop {
        let url = replica.peers().url(peer, &node);
        let (replied, replies) = watch::channel(false);
        let error = tokio::select! {
            biased;
            error = stream_probes(&replica, peer, &node, &replied) => error,
            () = wait_until_stalled(&replica, peer, &url, replies.clone()) => {
                tracing::info!(member = %node.name, "replaced stalled connections");
                replica.peers().close_connections(peer, &url);
                Status::unavailable("the connection stalled")
            }
            never = keep_connected(&replica, peer, &node, replies) => match never {},
        };
        if error.code() == Code::FailedPrecondition {
            // An outdated address may have led to another member.
            replica.peers().close_connections(peer, &url);
        }
        let failed = LinkEvent::ProbesFailed {
            why: root_cause(&error),
            is_connect_error: is_connect_error(&error),
            is_closed: is_closed_by_peer(&error),
        };
        health.handle(Event::Link(peer, failed));
        if *replied.borrow() {
            // Redial at once: the result distinguishes a crash from a reset connection.
            pause = Duration::ZERO;
            continue;
        }
        replica.peers().rotate_url_from(peer, &url);
        pause = (2 * pause).clamp(Duration::from_millis(1), replica.timing().max_redial_interval());
        // A peer that connects to this member has probably restarted.
        let known = health.link(peer, |link| link.inbound_stream);
        let peer_connected = health.wait_for_link(peer, |link| Some(link.inbound_stream) != known);
        let _ = timeout(pause, peer_connected).await;
    }
}

/// Sends probes and records the replies. Returns why the stream ended.
async fn stream_probes(replica: &Replica, peer: u64, node: &Node, replied: &watch::Sender<bool>) -> Status {
    let opened = Instant::now();
    let sender = replica.clone();
    let probe = move |()| ProbeRequest {
        target: Some(sender.peers().target(peer)),
        sender: sender.identity().member_id(),
        report: Some(sender.health().report()),
        sent_micros: opened.elapsed().as_micros() as u64,
    };
    // The connection owns the probes, and would go on sending them after this future is dropped.
    let (_running, dropped) = oneshot::channel::<()>();
    let probes = replica.health().probes_due().map(probe).take_until(dropped);
    let exchange = async {
        let mut client = replica.peers().client(peer, node, ChannelKind::Control)?;
        let mut replies = client.probe(probes).await?.into_inner();
        while let Some(reply) = replies.message().await? {
            replica.rollback().record_probed_position(peer, &reply)?;
            replica.capacity().record(peer, &reply);
            let sent = Duration::from_micros(reply.sent_micros);
            let round_trip = opened.elapsed().saturating_sub(sent);
            let run = reply.position.map(|position| position.run);
            let event = LinkEvent::ProbeReply(round_trip, run, reply.report.unwrap_or_default());
            replica.health().handle(Event::Link(peer, event));
            replied.send_replace(true);
            if let Some(traffic) = replica.metrics().peer_traffic.peer(peer) {
                traffic.record_probe(Some(round_trip));
            }
        }
        Ok(())
    };
    let closed = || Status::unavailable("the connection was closed");
    exchange.await.err().unwrap_or_else(closed)
}

/// Returns when the probes get no reply although a new connection works. After a partition, TCP may wait for
/// seconds before it retransmits. A shorter silence is probably packet loss, which a new one suffers too.
async fn wait_until_stalled(replica: &Replica, peer: u64, url: &str, mut replies: watch::Receiver<bool>) {
    let (peers, limit) = (replica.peers(), replica.timing().link_timeout());
    let new_connection_works = async || {
        let round_trip = replica.health().link(peer, |link| link.round_trip());
        let limit = limit / 2 + 4 * round_trip.unwrap_or_default();
        loop {
            let deadline = Instant::now() + limit;
            if let Ok(channel) = peers.channel_to(peer, url, ChannelKind::Control)
                && let Ok(Ok(())) = timeout(limit, peers.ping(peer, channel.duplicate(), 0)).await
            {
                // A peer that was paused responds on both connections.
                return sleep(limit / 10).await;
            }
            sleep_until(deadline).await;
        }
    };
    loop {
        // New connections are tried only after the replies have stopped.
        while timeout(2 * limit, replies.changed()).await.is_ok() {}
        tokio::select! {
            biased;
            _ = replies.changed() => {}
            () = new_connection_works() => return,
        }
    }
}

/// Once the peer has replied, keeps open the connections that are needed if either member becomes the leader.
async fn keep_connected(
    replica: &Replica,
    peer: u64,
    node: &Node,
    mut replies: watch::Receiver<bool>,
) -> Infallible {
    let peers = replica.peers();
    // The caller holds the sender.
    let _ = replies.changed().await;
    loop {
        let may_lead = |id| replica.view().voter_sets().iter().any(|set| set.contains(&id));
        let open = async |kind, is_needed: bool| {
            let channel = peers.channel_to(peer, &peers.url(peer, node), kind).ok()?;
            // A large packet that is always dropped blocks the writes after it, but not the probes.
            let is_in_use =
                kind == ChannelKind::Forward && replica.leader().is_some_and(|(id, _)| id == peer);
            // Leadership must not move to such a member for its priority. A follower sends no entries, so
            // the test blocks nothing.
            let tests_mtu = kind == ChannelKind::Replication
                && replica.health().read(Machine::outranks_leader)
                && !is_injected(InjectedBug::MtuUntested);
            if !is_needed || (channel.is_open() && !is_in_use && !tests_mtu) {
                return None;
            }
            let (padding, timed_out) = if tests_mtu {
                (MTU_TEST_BYTES, "a large request timed out; check the MTU")
            } else {
                (0, "request timed out")
            };
            // On a slow link, the ping waits behind the forwarded commands.
            let ping = peers.ping(peer, channel, padding).map(Ok);
            let pinged = unless_stalled(replica.timing().stream_idle(), peers.progress(peer), ping).await;
            match pinged {
                Ok(Ok(())) => None,
                Ok(Err(status)) => Some(root_cause(&status)),
                Err(_) => Some(timed_out.to_string()),
            }
        };
        let (forward, replication, control) = tokio::join!(
            open(ChannelKind::Forward, may_lead(peer)),
            open(ChannelKind::Replication, may_lead(replica.identity().member_id())),
            // The probes may still use an earlier URL.
            open(ChannelKind::Control, true),
        );
        let can_forward = forward.is_none();
        let error = forward.or(replication).or(control);
        replica
            .health()
            .handle(Event::Link(peer, LinkEvent::Connected { error, can_forward }));
        let timing = replica.timing();
        // Polls are up to a heartbeat interval apart.
        let pause = timing.link_timeout().saturating_sub(timing.heartbeat / 2);
        replica.health().wait_for_poll_after(pause).await;
    }
}

/// The receiving end of a probe stream. Dropping it records that the stream ended.
pub(in crate::raft) struct InboundProbes {
    replica: Replica,
    stream: u64,
    /// Set by the first probe.
    sender: Option<u64>,
    /// This member's newest cluster key when the stream began.
    key: Option<u64>,
}

impl InboundProbes {
    pub fn new(replica: Replica) -> InboundProbes {
        InboundProbes {
            stream: replica.health().next_stream_number(),
            key: newest_key(&replica),
            replica,
            sender: None,
        }
    }

    /// Records a probe, and returns its reply.
    pub fn respond(&mut self, probe: ProbeRequest) -> ProbeReply {
        let health = self.replica.health();
        self.sender = Some(probe.sender);
        let event = LinkEvent::Probe(self.stream, probe.report.unwrap_or_default());
        health.handle(Event::Link(probe.sender, event));
        ProbeReply {
            report: Some(health.report()),
            position: Some(self.replica.rollback().position()),
            sent_micros: probe.sent_micros,
            recovered: Some(self.replica.rollback().recovered()),
            memory_pool: self.replica.capacity().pool(),
            footprint: self.replica.reader().footprint(),
        }
    }
}

fn newest_key(replica: &Replica) -> Option<u64> {
    Some(replica.identity().cluster_keys()?.newest()?.id())
}

impl Drop for InboundProbes {
    fn drop(&mut self) {
        // A new key closes the connections in both directions, which must not count as a crash.
        if let Some(peer) = self.sender
            && self.key == newest_key(&self.replica)
        {
            let event = LinkEvent::InboundClosed(self.stream);
            self.replica.health().handle(Event::Link(peer, event));
        }
    }
}
