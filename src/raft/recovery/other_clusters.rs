//! What this member knows about clusters that overlap with its own, and whether it yields to one.
//!
//! The peer service records the other clusters' announcements here, and `lifecycle::conflicts` publishes its
//! conclusion. Both are deliberately kept in memory only: an announcement needs no credentials, so its effect must
//! end soon after its sender stops.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use pontoon_proto::pb::pontoon::peer::{IdentifyRequest, Listing};
use prost::Message;
use tokio::sync::watch;
use tokio::time::Instant;

/// How long evidence of another cluster counts. It outlasts an election there, and a query that times out.
pub const EVIDENCE_TTL: Duration = Duration::from_secs(5);
/// Further announcements are ignored until one expires.
const MAX_ANNOUNCEMENTS: usize = 16;
/// A larger announcement is ignored, because its text is kept and logged.
const MAX_ANNOUNCEMENT_BYTES: usize = 4096;

/// The statement of another cluster's member that its cluster has a member at this address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Announcement {
    pub cluster_id: u64,
    /// The sender's name and peer URL.
    pub name: String,
    pub url: String,
    pub has_quorum: bool,
    /// The member that the sender expected here.
    pub expected: Listing,
    /// The peer port is closed, and the sender had no credentials.
    pub is_anonymous: bool,
}

/// The conclusion about other clusters.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Conflict {
    #[default]
    None,
    /// This member may have to yield, and has not finished its first check.
    Unchecked,
    /// Both clusters keep running. The text has the cause and the fix.
    Alert(String),
    /// This member refuses clients and new members. The text has the cause and the fix.
    Yield(String),
}

/// See the [module documentation](self).
#[derive(Default)]
pub struct OtherClusters {
    /// By cluster id and quorum, so that a partitioned sender does not hide the majority.
    announcements: Mutex<BTreeMap<(u64, bool), (Announcement, Instant)>>,
    conflict: watch::Sender<Conflict>,
    may_yield: AtomicBool,
}

impl OtherClusters {
    /// Records a request from another cluster, if it is an announcement.
    pub fn record(&self, request: &IdentifyRequest, is_anonymous: bool) {
        let Some(expected) = &request.expected else {
            return;
        };
        if request.cluster_id == 0 || request.encoded_len() > MAX_ANNOUNCEMENT_BYTES {
            return;
        }
        let announcement = Announcement {
            cluster_id: request.cluster_id,
            name: request.name.clone(),
            url: request.peer_urls.first().cloned().unwrap_or_default(),
            has_quorum: request.has_quorum,
            expected: expected.clone(),
            is_anonymous,
        };
        let key = (request.cluster_id, request.has_quorum);
        let mut announcements = self.announcements.lock();
        if announcements.len() < MAX_ANNOUNCEMENTS || announcements.contains_key(&key) {
            announcements.insert(key, (announcement, Instant::now()));
        }
    }

    /// The announcements that have not expired.
    pub fn announcements(&self) -> Vec<Announcement> {
        let mut announcements = self.announcements.lock();
        announcements.retain(|_, (_, at)| at.elapsed() < EVIDENCE_TTL);
        announcements.values().map(|(it, _)| it.clone()).collect()
    }

    /// Publishes a conclusion. `may_yield` is whether a later one can be [`Conflict::Yield`].
    pub fn publish(&self, conflict: Conflict, may_yield: bool) {
        self.may_yield.store(may_yield, Ordering::Release);
        if *self.conflict.borrow() != conflict {
            self.conflict.send_replace(conflict);
        }
    }

    /// False for most members, whose requests then need no further check.
    pub fn may_yield(&self) -> bool {
        self.may_yield.load(Ordering::Acquire)
    }

    /// Describes the other cluster, if there is one.
    pub fn description(&self) -> Option<String> {
        match &*self.conflict.borrow() {
            Conflict::None | Conflict::Unchecked => None,
            Conflict::Alert(text) | Conflict::Yield(text) => Some(text.clone()),
        }
    }

    /// Why this member refuses clients and new members, if it does.
    pub fn refusal(&self) -> Option<String> {
        match &*self.conflict.borrow() {
            Conflict::None | Conflict::Alert(_) => None,
            Conflict::Unchecked => Some("checking whether another cluster lists this member".to_string()),
            Conflict::Yield(text) => Some(text.clone()),
        }
    }

    /// Why this member yields, if it does.
    pub fn yield_reason(&self) -> Option<String> {
        match &*self.conflict.borrow() {
            Conflict::Yield(text) => Some(text.clone()),
            Conflict::None | Conflict::Unchecked | Conflict::Alert(_) => None,
        }
    }

    /// Waits until this member yields, and returns the reason. Never returns once the member has stopped.
    pub fn wait_for_yield(&self) -> impl Future<Output = String> + use<> {
        let mut conflict = self.conflict.subscribe();
        async move {
            loop {
                if let Conflict::Yield(text) = &*conflict.borrow_and_update() {
                    return text.clone();
                }
                if conflict.changed().await.is_err() {
                    return std::future::pending().await;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn announcement(cluster_id: u64, has_quorum: bool) -> IdentifyRequest {
        IdentifyRequest {
            cluster_id,
            has_quorum,
            expected: Some(Listing::default()),
            ..IdentifyRequest::default()
        }
    }

    #[test(start_paused)]
    async fn announcements_are_bounded_and_expire() {
        let others = OtherClusters::default();
        let oversized = IdentifyRequest {
            name: "n".repeat(MAX_ANNOUNCEMENT_BYTES),
            ..announcement(1, true)
        };
        others.record(&oversized, false);
        assert_eq!(others.announcements(), []);
        (1..100).for_each(|cluster| others.record(&announcement(cluster, true), false));
        assert_eq!(others.announcements().len(), MAX_ANNOUNCEMENTS);
        tokio::time::advance(EVIDENCE_TTL).await;
        assert_eq!(others.announcements(), []);
    }

    #[test]
    fn sender_without_a_quorum_does_not_hide_the_majority() {
        let others = OtherClusters::default();
        others.record(&announcement(1, true), false);
        others.record(&announcement(1, false), false);
        assert!(others.announcements().iter().any(|it| it.has_quorum));
    }
}
