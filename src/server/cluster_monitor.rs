//! The state of the whole cluster, as seen from one member: for the web page, `pontoon top` and `pontoon
//! events`.
//!
//! While there are subscribers, this member polls the others a few times a second for their status and new
//! journal records. It keeps each member's last response, so the data remains available if that member dies.
//! Without subscribers there is no polling. It uses the peer port, which a browser may be unable to reach.
//!
//! A member that can't be reached is shown with the age of its last response.
//!
//! Both the number of subscribers ([`MAX_SUBSCRIBERS`]) and the journal records kept per member
//! ([`MAX_JOURNAL_RECORDS`]) are bounded.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use pontoon_proto::pb::pontoon::peer;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::Instant;

use super::archives::hide_locations;
use super::log_positions;
use super::member_status::{MAX_JOURNAL_RECORDS, StatusReporter};
use crate::journal::status::cluster::{ClusterSnapshot, MemberSnapshot, Verbatim};
use crate::journal::status::failover;
use crate::journal::status::health::assess;
use crate::journal::status::member::MemberStatus;
use crate::journal::{Id, Record};
use crate::raft::Node;
use crate::raft::replica::Replica;
use crate::tasks::erased;

/// Interval for polling the other members and updating subscribers.
pub const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Timeout for a poll.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of concurrent subscribers.
const MAX_SUBSCRIBERS: usize = 32;

/// Polls the other members while there are subscribers. Cheap to clone.
#[derive(Clone)]
pub struct ClusterMonitor {
    inner: Arc<Inner>,
}

struct Inner {
    replica: Replica,
    own: StatusReporter,
    others: Mutex<BTreeMap<u64, PeerObservation>>,
    /// Members with a poll in flight.
    in_flight: watch::Sender<BTreeSet<u64>>,
    permits: Arc<Semaphore>,
    subscribers: watch::Sender<usize>,
    closed: watch::Sender<bool>,
}

/// Marks a member as being polled. Dropping it clears the mark, even if the polling task is cancelled.
struct InFlightPoll {
    inner: Arc<Inner>,
    id: u64,
}

impl Drop for InFlightPoll {
    fn drop(&mut self) {
        self.inner.in_flight.send_modify(|ids| _ = ids.remove(&self.id));
    }
}

/// The data that another member has reported.
#[derive(Default)]
struct PeerObservation {
    status: Option<(Verbatim<MemberStatus>, Instant)>,
    poll_failed: bool,
    run: u64,
    after: u64,
    records: Records,
}

/// Journal records of one member, across its restarts.
#[derive(Default)]
struct Records {
    /// The number of older records that were dropped.
    dropped: u64,
    /// Subscribers receive the original JSON, which may be of a later version.
    kept: VecDeque<(Bytes, Option<Record>)>,
}

impl Records {
    fn extend(&mut self, records: impl IntoIterator<Item = Bytes>) {
        for json in records {
            let record = serde_json::from_slice(&json).ok();
            self.kept.push_back((json, record));
        }
        while self.kept.len() > MAX_JOURNAL_RECORDS {
            self.kept.pop_front();
            self.dropped += 1;
        }
    }

    /// Returns the total number of records so far, and the records after the first `seen`.
    fn after(&self, seen: u64) -> (u64, Vec<Bytes>) {
        let skip = usize::try_from(seen.saturating_sub(self.dropped)).unwrap_or(usize::MAX);
        let all = self.dropped + self.kept.len() as u64;
        let unseen = self.kept.iter().skip(skip);
        (all, unseen.map(|(json, _)| json.clone()).collect())
    }
}

/// Keeps polling active until it is dropped.
pub struct Subscription {
    monitor: ClusterMonitor,
    /// How many records of each member this subscriber has received.
    delivered: BTreeMap<u64, u64>,
    _permit: OwnedSemaphorePermit,
}

impl ClusterMonitor {
    /// Starts the polling task.
    pub fn start(own: StatusReporter) -> Self {
        let inner = Inner {
            replica: own.replica.clone(),
            own,
            others: Mutex::default(),
            in_flight: watch::Sender::default(),
            permits: Arc::new(Semaphore::new(MAX_SUBSCRIBERS)),
            subscribers: watch::channel(0).0,
            closed: watch::channel(false).0,
        };
        let monitor = ClusterMonitor {
            inner: Arc::new(inner),
        };
        erased::spawn(monitor.clone().poll_while_subscribed());
        monitor
    }

    /// Ends all subscriptions at shutdown.
    pub fn close(&self) {
        self.inner.closed.send_replace(true);
    }

    /// Waits until the monitor is closed.
    pub async fn closed(&self) {
        // `self` holds the sender, so this cannot fail.
        let _ = self.inner.closed.subscribe().wait_for(|closed| *closed).await;
    }

    /// A new subscription; `None` if there are too many.
    pub fn subscribe(&self) -> Option<Subscription> {
        let permit = self.inner.permits.clone().try_acquire_owned().ok()?;
        self.inner
            .subscribers
            .send_modify(|subscribers| *subscribers += 1);
        Some(Subscription {
            monitor: self.clone(),
            delivered: BTreeMap::new(),
            _permit: permit,
        })
    }

    fn others(&self) -> MutexGuard<'_, BTreeMap<u64, PeerObservation>> {
        self.inner.others.lock()
    }

    async fn poll_while_subscribed(self) {
        let mut subscribers = self.inner.subscribers.subscribe();
        let mut next = tokio::time::interval(POLL_INTERVAL);
        next.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                changed = subscribers.wait_for(|subscribers| *subscribers > 0) => if changed.is_err() { return },
                () = self.closed() => return,
            }
            next.tick().await;
            for (id, node) in self.other_nodes() {
                // A slow member does not delay the others, and has at most one poll in flight.
                if let Some(poll) = self.begin_poll(id) {
                    let own = self.clone();
                    erased::spawn(async move { own.poll_member(poll, &node).await });
                }
            }
        }
    }

    fn other_nodes(&self) -> Vec<(u64, Node)> {
        let me = self.inner.replica.identity().member_id();
        let nodes = self.inner.replica.membership_status().nodes;
        nodes.into_iter().filter(|(id, _)| *id != me).collect()
    }

    /// `None` if a poll of this member is in flight already.
    fn begin_poll(&self, id: u64) -> Option<InFlightPoll> {
        let inner = self.inner.clone();
        let is_new = inner.in_flight.send_if_modified(|ids| ids.insert(id));
        is_new.then(|| InFlightPoll { inner, id })
    }

    async fn poll_member(&self, poll: InFlightPoll, node: &Node) {
        let id = poll.id;
        let position = self.others().get(&id).map(|other| (other.run, other.after));
        let (run, after) = position.unwrap_or_default();
        let reply = self
            .inner
            .replica
            .peers()
            .request_member_status(id, node, run, after, RESPONSE_TIMEOUT)
            .await;
        let mut others = self.others();
        let other = others.entry(id).or_default();
        other.poll_failed = reply.is_err();
        if let Ok(reply) = reply {
            other.take(reply);
        }
    }

    /// Polls all members once, so that the next snapshot is complete.
    pub async fn poll_all(&self) {
        let nodes = self.other_nodes();
        erased::join_all(nodes.iter().map(|(id, node)| self.await_poll(*id, node))).await;
    }

    async fn await_poll(&self, id: u64, node: &Node) {
        if let Some(poll) = self.begin_poll(id) {
            return self.poll_member(poll, node).await;
        }
        // Without the result of another caller's poll, the member would look unreachable.
        let mut in_flight = self.inner.in_flight.subscribe();
        let _ = tokio::time::timeout(RESPONSE_TIMEOUT, in_flight.wait_for(|ids| !ids.contains(&id))).await;
    }

    /// The archive locations that any member has reported.
    pub fn archive_locations(&self) -> Vec<String> {
        let mut archives = self.inner.own.archives.all();
        for (status, _) in self.others().values().filter_map(|other| other.status.as_ref()) {
            archives.extend_from_slice(&status.archives);
        }
        archives.into_iter().map(|archive| archive.location).collect()
    }

    /// The state of all members, as last reported.
    pub fn snapshot(&self) -> ClusterSnapshot {
        let replica = &self.inner.replica;
        let me = replica.identity().member_id();
        let membership = replica.membership_status();
        let others = self.others();
        let seen = |record: pontoon_proto::pb::pontoon::command::MemberRecord| {
            let here = record.id == me;
            let reported = others.get(&record.id).and_then(|other| other.status.as_ref());
            let (status, age) = match (here, reported) {
                (true, _) => (Some(self.inner.own.status().into()), Some(Duration::ZERO)),
                (false, Some((status, at))) => (Some(status.clone()), Some(at.elapsed())),
                (false, None) => (None, None),
            };
            MemberSnapshot {
                id: Id(record.id),
                name: record.name,
                urls: record.client_urls,
                voter: membership.voters.contains(&record.id),
                read_replica: membership.is_read_replica(record.id),
                here,
                age_ms: age.map(|age| age.as_millis() as u64),
                poll_failed: others.get(&record.id).is_some_and(|other| other.poll_failed),
                status,
            }
        };
        let mut members: Vec<MemberSnapshot> = replica.reader().members().into_iter().map(seen).collect();
        log_positions::align(&mut members);
        if replica.reader().is_auth_enabled() {
            for status in members.iter_mut().filter_map(|member| member.status.as_mut()) {
                status.edit(|status| hide_locations(&mut status.archives));
            }
        }
        let journal = replica.journal();
        let own = journal.records_after(0, MAX_JOURNAL_RECORDS);
        let mut records: Vec<(Id, &Record)> = own.iter().map(|record| (Id(me), record)).collect();
        for (id, other) in others.iter() {
            let kept = other.records.kept.iter();
            records.extend(kept.filter_map(|(_, record)| Some((Id(*id), record.as_ref()?))));
        }
        ClusterSnapshot {
            now: journal.now(),
            health: assess(&members),
            leadership: Some(failover::analyze(records, &members)),
            members,
        }
    }
}

impl PeerObservation {
    fn take(&mut self, reply: peer::LookReply) {
        let status = serde_json::from_slice(&reply.figures).ok();
        self.status = status.map(|status| (status, Instant::now()));
        self.run = reply.run;
        self.after = reply.after;
        self.records.extend(reply.records);
    }
}

impl Subscription {
    /// Journal records of each member since the last call, as JSON, oldest first.
    pub fn new_events(&mut self) -> BTreeMap<u64, Vec<Bytes>> {
        let mut events = BTreeMap::new();
        let replica = &self.monitor.inner.replica;
        let me = replica.identity().member_id();
        let own_seen = self.delivered.entry(me).or_default();
        let own = replica.journal().records_after(*own_seen, MAX_JOURNAL_RECORDS);
        if let Some(last) = own.last() {
            *own_seen = last.seq;
            let json = |record| Bytes::from(serde_json::to_vec(record).unwrap_or_default());
            events.insert(me, own.iter().map(json).collect());
        }
        for (id, other) in self.monitor.others().iter() {
            let seen = self.delivered.entry(*id).or_default();
            let (all, records) = other.records.after(*seen);
            *seen = all;
            if !records.is_empty() {
                events.insert(*id, records);
            }
        }
        events
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.monitor
            .inner
            .subscribers
            .send_modify(|subscribers| *subscribers -= 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_are_delivered_once_and_the_oldest_are_dropped() {
        let mut records = Records::default();
        let numbered = |from: usize, to: usize| (from..to).map(|n| Bytes::from(n.to_string()));
        records.extend(numbered(0, 3));
        let (seen, first) = records.after(0);
        assert_eq!((seen, first.len()), (3, 3));
        assert_eq!(records.after(3), (3, vec![]));
        records.extend(numbered(3, MAX_JOURNAL_RECORDS + 5));
        assert_eq!(records.dropped, 5);
        let (seen, rest) = records.after(3);
        assert_eq!(seen, MAX_JOURNAL_RECORDS as u64 + 5);
        assert_eq!(rest[0], "5", "two records were dropped");
        assert_eq!(rest.len(), MAX_JOURNAL_RECORDS);
    }
}
