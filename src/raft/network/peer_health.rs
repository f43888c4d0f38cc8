//! Tracks which peers are responding.
//!
//! Two decisions depend on it, and each has its own rule:
//!
//! * **Should a snapshot be sent now?** The last heartbeat decides. A snapshot for a partitioned member would
//!   be resent repeatedly, so it waits for the next successful heartbeat.
//! * **Is the link down?** The journal records that only after half an election timeout without a response,
//!   as a member may be busy for a moment. A refused connection counts immediately.
//!
//! ```text
//!   heartbeats   ok   ok   timeout   timeout   timeout   ok
//!   snapshots              wait ···························► sent
//!   journal                          link-down           link-up
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use pontoon_transport::peer_channel::is_connect_error;
use pontoon_transport::root_cause::root_cause;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Status;

use crate::journal::{Event, Id, Journal};

/// How long a snapshot waits for a heartbeat. A member may be so slow that every heartbeat times out, and
/// still be able to receive a snapshot.
const MAX_SNAPSHOT_DELAY: Duration = Duration::from_secs(10);

/// The health of each peer.
#[derive(Default)]
pub struct PeerHealth {
    peers: Mutex<BTreeMap<u64, Peer>>,
}

/// The state of the link to a peer, as recorded in the journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Link {
    /// Whether the peer responds.
    pub is_up: bool,
    /// When the state last changed, in milliseconds since the Unix epoch.
    pub since: u64,
}

struct Peer {
    /// Whether it responded to the last heartbeat; true before the first.
    responds_to_heartbeats: watch::Sender<bool>,
    /// The state in the last link event in the journal; `None` before the first event.
    link: Option<Link>,
    /// The start of the current run of failed requests.
    silent_since: Option<Instant>,
}

impl Default for Peer {
    fn default() -> Self {
        Peer {
            responds_to_heartbeats: watch::channel(true).0,
            link: None,
            silent_since: None,
        }
    }
}

impl Peer {
    /// Records the state of the link. Returns whether it changed.
    fn set_link_state(&mut self, is_up: bool, since: u64) -> bool {
        let is_new = self.link.is_none_or(|link| link.is_up != is_up);
        if is_new {
            self.link = Some(Link { is_up, since });
        }
        is_new
    }
}

impl PeerHealth {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Peer>> {
        self.peers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records whether a heartbeat got a response.
    pub fn record_heartbeat(&self, id: u64, responded: bool) {
        let mut peers = self.lock();
        let responds = &peers.entry(id).or_default().responds_to_heartbeats;
        responds.send_if_modified(|responds| std::mem::replace(responds, responded) != responded);
    }

    /// Whether the peer responded to the last heartbeat.
    pub fn responds_to_heartbeats(&self, id: u64) -> bool {
        *self.lock().entry(id).or_default().responds_to_heartbeats.borrow()
    }

    /// Waits until the peer responds to a heartbeat, for [`MAX_SNAPSHOT_DELAY`] at most.
    pub async fn wait_for_heartbeat(&self, id: u64) {
        let mut responds = self
            .lock()
            .entry(id)
            .or_default()
            .responds_to_heartbeats
            .subscribe();
        // An error means that the wait timed out or that the peer is no longer a member.
        let _ = tokio::time::timeout(MAX_SNAPSHOT_DELAY, responds.wait_for(|responds| *responds)).await;
    }

    /// Records the outcome of a request that was sent at `sent_at`, and journals it if the link went up or
    /// down. The link is down after `max_silence` without a response.
    pub fn record_response(
        &self,
        journal: &Journal,
        id: u64,
        sent_at: Instant,
        max_silence: Duration,
        response: Result<(), &Status>,
    ) {
        let event = {
            let mut peers = self.lock();
            let peer = peers.entry(id).or_default();
            match response {
                Ok(()) => {
                    peer.silent_since = None;
                    peer.set_link_state(true, journal.now())
                        .then_some(Event::LinkUp { peer: Id(id) })
                }
                Err(status) => {
                    let silence = peer.silent_since.get_or_insert(sent_at).elapsed();
                    let is_down = silence >= max_silence || is_connect_error(status);
                    let since = journal.now().saturating_sub(silence.as_millis() as u64);
                    (is_down && peer.set_link_state(false, since)).then(|| Event::LinkDown {
                        peer: Id(id),
                        why: root_cause(status),
                    })
                }
            }
        };
        if let Some(event) = event {
            journal.record(event);
        }
    }

    /// The link state last recorded in the journal.
    pub fn link(&self, id: u64) -> Option<Link> {
        self.lock().get(&id)?.link
    }

    /// Drops the state of peers that are not in `ids`.
    pub fn retain(&self, ids: &BTreeSet<u64>) {
        self.lock().retain(|id, _| ids.contains(id));
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn snapshot_waits_for_a_successful_heartbeat() {
        let health = PeerHealth::default();
        assert!(
            health.wait_for_heartbeat(2).now_or_never().is_some(),
            "nothing is known yet"
        );
        health.record_heartbeat(2, false);
        let mut waiting = std::pin::pin!(health.wait_for_heartbeat(2));
        assert!(waiting.as_mut().now_or_never().is_none());
        health.record_heartbeat(2, true);
        assert!(waiting.now_or_never().is_some());
        health.record_heartbeat(2, false);
        health.retain(&BTreeSet::new());
        assert!(health.responds_to_heartbeats(2), "a removed peer is forgotten");
    }

    #[test]
    fn link_changes_are_journaled_once_and_brief_outages_are_ignored() {
        let health = PeerHealth::default();
        let journal = Journal::default();
        let timeout = Status::unavailable("request timed out");
        let lines = || -> Vec<String> {
            let records = journal.records_after(0, 99);
            records.into_iter().map(|record| record.says).collect()
        };
        let hour = Duration::from_secs(3600);
        for response in [Ok(()), Err(&timeout), Err(&timeout)] {
            health.record_response(&journal, 2, Instant::now(), hour, response);
        }
        assert_eq!(lines(), ["2 is reachable"]);
        for _ in 0..3 {
            health.record_response(&journal, 2, Instant::now(), Duration::ZERO, Err(&timeout));
        }
        health.record_response(&journal, 2, Instant::now(), hour, Ok(()));
        assert_eq!(
            lines()[1..],
            ["2 is unreachable: request timed out", "2 is reachable"]
        );
        health.retain(&BTreeSet::new());
        assert_eq!(health.link(2), None);
    }
}
