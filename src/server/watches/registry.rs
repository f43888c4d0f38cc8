//! The streams and watchers of a member: the keys that each watcher covers, its delivery position, and
//! whether it is synced.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::WatchCreateRequest;
use pontoon_proto::pb::etcdserverpb::watch_create_request::FilterType;
use pontoon_store::injected_bugs::{InjectedBug, is_injected};
use pontoon_store::state::auth::{Access, Auth, Principal};
use tokio::time::Instant;

use super::fan_out::{Deferred, WatchFilter};
use super::interval_tree::{Keys, WatcherIntervalTree};
use super::message::{Message, StoredEvents};
use super::send_queue::SendQueue;
use super::sweep::{self, Position};
use crate::admission::{OpenWatch, Permit};
use crate::server::credentials::Caller;

/// The most watchers that one read serves. Their events are queued under the hub's lock.
const MAX_GROUP: usize = 16_384;

/// etcd's error text for an empty range.
const EMPTY_RANGE: &str = "mvcc: watcher range is empty";
/// etcd's error text for a watch id that is in use.
const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";

/// A map keyed by stream or watcher number. Numbers are assigned here, so a fast hash is safe. It pays off
/// because there is a lookup for each event of each watcher.
pub(super) type ById<T> = HashMap<u64, T, foldhash::fast::FixedState>;

/// All streams and watchers.
pub(super) struct Registry {
    pub streams: ById<Stream>,
    pub watchers: ById<Watcher>,
    /// Finds the synced watchers of a key.
    pub synced: WatcherIntervalTree,
    /// Unsynced watchers that are not being served. May include watchers that have been removed.
    pub unsynced: VecDeque<u64>,
    /// Synced watchers have received every event up to this revision.
    pub revision: i64,
    next_number: u64,
    /// The number of reads of the history so far.
    turn: u64,
    pub closed: bool,
    /// The users and roles against which all watchers were last checked.
    pub auth: Arc<Auth>,
}

/// A client's watch stream.
pub(super) struct Stream {
    pub queue: Arc<SendQueue>,
    /// Watcher numbers by the client's watch ids.
    pub watchers: BTreeMap<i64, u64>,
    /// The next watch id to assign.
    next_id: i64,
    pub unsynced: usize,
}

/// A watcher on a client's stream.
pub(super) struct Watcher {
    pub stream: u64,
    pub owner: Owner,
    pub queue: Arc<SendQueue>,
    pub id: i64,
    pub keys: Keys,
    pub filter: WatchFilter,
    pub fragment: bool,
    /// When its next progress notification is due, if nothing else is sent.
    pub progress: Option<Instant>,
    pub is_synced: bool,
    /// See [`Position::waiting_since`].
    waiting_since: u64,
    /// The revision of the last event that was queued for it.
    pub last_sent: i64,
    /// The memory of the watcher itself.
    _memory: Permit,
    _count: OpenWatch,
}

/// The user who owns a watcher. Empty if authentication is disabled.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Owner(Caller);

impl From<&Caller> for Owner {
    fn from(caller: &Caller) -> Owner {
        Owner(caller.clone())
    }
}

impl Owner {
    pub(super) fn may_watch(&self, keys: &Keys, auth: &Auth) -> Result<(), Error> {
        // A watcher outlives changes to users and roles. Check it against the current permissions, and check
        // separately whether its original credentials were revoked.
        let then = self.0.principal();
        let now = Principal {
            revision: auth.revision(),
            ..then
        };
        let (key, range_end) = keys.as_range();
        auth.permit_keys(&now, Access::Read, key, &range_end)?;
        if auth.enabled() && auth.has_revoked_credentials(then.user, then.revision) {
            return Err(Error::InvalidAuthToken);
        }
        Ok(())
    }
}

/// Formats an error as etcd formats a cancel reason.
pub(super) fn cancel_reason(error: Error) -> String {
    format!("rpc error: code = {:?} desc = {error}", error.code())
}

/// Unsynced watchers that one read of the store may serve.
pub(super) struct UnsyncedGroup {
    pub filters: ById<WatchFilter>,
    pub keys: BTreeMap<u64, Keys>,
}

impl UnsyncedGroup {
    /// Builds the index of the watchers, which takes too long to do under the hub's lock.
    pub fn index(&self) -> WatcherIntervalTree {
        let mut index = WatcherIntervalTree::default();
        for (number, keys) in &self.keys {
            index.insert(keys, *number);
        }
        index
    }

    /// The earliest revision that any of the watchers still needs.
    pub fn first(&self) -> i64 {
        let next_revisions = self.filters.values().map(|filter| filter.next);
        next_revisions.min().unwrap_or(i64::MAX)
    }
}

impl Registry {
    /// Creates an empty registry at this revision.
    pub fn new(revision: i64, auth: Arc<Auth>) -> Registry {
        Registry {
            streams: ById::default(),
            watchers: ById::default(),
            synced: WatcherIntervalTree::default(),
            unsynced: VecDeque::new(),
            revision,
            next_number: 0,
            turn: 0,
            closed: false,
            auth,
        }
    }

    /// Adds a stream, and returns its number.
    pub fn open(&mut self, queue: Arc<SendQueue>) -> u64 {
        let number = self.number();
        let stream = Stream {
            queue,
            watchers: BTreeMap::new(),
            next_id: 0,
            unsynced: 0,
        };
        self.streams.insert(number, stream);
        number
    }

    /// Whether there are no streams or watchers, and no leftover state from any.
    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        self.streams.is_empty()
            && self.watchers.is_empty()
            && self.synced.is_empty()
            && self.unsynced.is_empty()
    }

    /// Allocates a number for a stream or watcher. Numbers are never reused.
    fn number(&mut self) -> u64 {
        self.next_number += 1;
        self.next_number
    }

    /// Validates a request to create a watcher. Returns the watcher to add, or the reason for rejecting it.
    pub fn validate(
        &mut self,
        number: u64,
        admitted: Result<(Owner, Permit), Error>,
        request: &WatchCreateRequest,
    ) -> Result<Watcher, String> {
        let (owner, memory) = admitted.map_err(cancel_reason)?;
        let keys = Keys::new(&request.key, &request.range_end).ok_or(EMPTY_RANGE)?;
        owner.may_watch(&keys, &self.auth).map_err(cancel_reason)?;
        if request.start_revision < 0 {
            return Err(Error::Compacted.text().to_string());
        }
        let stream = self.streams.get_mut(&number).ok_or(Error::WatchCanceled.text())?;
        let id = match request.watch_id {
            // In etcd's API, 0 requests an automatically assigned id.
            0 => stream.free_id(),
            taken if stream.watchers.contains_key(&taken) => return Err(DUPLICATE_ID.to_string()),
            id => id,
        };
        let has_filter = |filter: FilterType| request.filters.contains(&(filter as i32));
        let filter = WatchFilter {
            next: request.start_revision,
            no_put: has_filter(FilterType::Noput),
            no_delete: has_filter(FilterType::Nodelete),
            prev_kv: request.prev_kv,
        };
        Ok(Watcher {
            stream: number,
            owner,
            queue: stream.queue.clone(),
            id,
            keys,
            filter,
            fragment: request.fragment,
            progress: None,
            is_synced: false,
            waiting_since: self.turn,
            last_sent: 0,
            _memory: memory,
            _count: OpenWatch::new(stream.queue.ticket().account()),
        })
    }

    /// Adds a watcher, and returns whether it is unsynced. It is unsynced if it needs revisions that the
    /// store already has, even if they are still in the feed, because only the store can detect whether they
    /// are compacted.
    pub fn add(&mut self, mut watcher: Watcher, store_revision: i64) -> bool {
        let number = self.number();
        let is_unsynced = watcher.filter.next <= store_revision;
        if let Some(stream) = self.streams.get_mut(&watcher.stream) {
            let replaced = stream.watchers.insert(watcher.id, number);
            assert!(
                replaced.is_none(),
                "a watcher was added without validating its id"
            );
            stream.queue.set_watchers(stream.watchers.len());
            stream.unsynced += usize::from(is_unsynced);
        }
        if is_unsynced {
            self.unsynced.push_back(number)
        } else {
            self.synced.insert(&watcher.keys, number)
        }
        watcher.is_synced = !is_unsynced;
        self.watchers.insert(number, watcher);
        is_unsynced
    }

    /// Removes a watcher, and returns its stream's queue if there was one.
    pub fn remove(&mut self, stream: u64, id: i64) -> Option<Arc<SendQueue>> {
        let stream = self.streams.get_mut(&stream)?;
        let number = stream.watchers.remove(&id)?;
        stream.queue.set_watchers(stream.watchers.len());
        let queue = stream.queue.clone();
        let watcher = self.drop_watcher(number)?;
        if !watcher.is_synced
            && let Some(stream) = self.streams.get_mut(&watcher.stream)
        {
            stream.unsynced -= 1;
        }
        Some(queue)
    }

    /// Removes a watcher, whether or not its stream still exists.
    pub fn drop_watcher(&mut self, number: u64) -> Option<Watcher> {
        let watcher = self.watchers.remove(&number)?;
        if watcher.is_synced {
            self.synced.remove(&watcher.keys, number);
        }
        Some(watcher)
    }

    /// Makes a synced watcher unsynced, and queues it to catch up. Does nothing to an unsynced one, which the
    /// caller must queue again.
    pub fn mark_unsynced(&mut self, number: u64) {
        if self.stop_live_delivery(number) {
            self.unsynced.push_back(number);
        }
    }

    /// Returns whether the watcher was synced.
    fn stop_live_delivery(&mut self, number: u64) -> bool {
        let Some(watcher) = self.watchers.get_mut(&number).filter(|watcher| watcher.is_synced) else {
            return false;
        };
        watcher.is_synced = false;
        watcher.waiting_since = self.turn;
        self.synced.remove(&watcher.keys, number);
        if let Some(stream) = self.streams.get_mut(&watcher.stream) {
            stream.unsynced += 1;
        }
        true
    }

    /// Queues a watcher that a fan-out has deferred.
    pub fn defer(&mut self, number: u64, deferred: Deferred) {
        let Some(watcher) = self.watchers.get_mut(&number) else {
            return;
        };
        watcher.filter.next = deferred.revision;
        self.stop_live_delivery(number);
        if deferred.is_large {
            self.queue_stored(number, deferred.revision);
        } else {
            self.unsynced.push_back(number);
        }
    }

    /// Leaves the events of an unsynced watcher up to `last` to its stream. The watcher waits meanwhile.
    pub fn queue_stored(&self, number: u64, last: i64) {
        if let Some(watcher) = self.watchers.get(&number) {
            assert!(
                !watcher.is_synced,
                "live events would duplicate the stored events"
            );
            watcher.queue.push(Message::stored(StoredEvents {
                watcher: number,
                watch_id: watcher.id,
                keys: watcher.keys.clone(),
                filter: watcher.filter,
                last,
                fragment: watcher.fragment,
            }));
        }
    }

    /// Records that an unsynced watcher has received every event up to `last`. It becomes synced if it has
    /// caught up.
    pub fn advance(&mut self, number: u64, last: i64) {
        let Some(watcher) = self.watchers.get_mut(&number) else {
            return;
        };
        // A watcher that starts after this slice must not move backwards.
        if watcher.filter.next <= last {
            watcher.filter.next = last + 1;
            watcher.waiting_since = self.turn;
        }
        // Live delivery has passed the watcher's position, so becoming synced would skip events.
        if watcher.filter.next <= self.revision {
            self.unsynced.push_back(number);
            return;
        }
        watcher.is_synced = true;
        self.synced.insert(&watcher.keys, number);
        if let Some(stream) = self.streams.get_mut(&watcher.stream) {
            stream.unsynced -= 1;
        }
    }

    /// Records that the feed has skipped everything up to `revision`. Synced watchers that need those
    /// revisions become unsynced.
    pub fn skip_to(&mut self, revision: i64) {
        let mut missed = Vec::new();
        for (number, watcher) in self.watchers.iter_mut().filter(|(_, watcher)| watcher.is_synced) {
            // Live delivery does not advance `next`. Without this, catch-up would repeat delivered events.
            watcher.filter.next = watcher.filter.next.max(self.revision + 1);
            if watcher.filter.next <= revision && !is_injected(InjectedBug::WatchSkipsGap) {
                missed.push(*number);
            }
        }
        // Keep the order of the queue independent of the hash map.
        missed.sort_unstable();
        missed.into_iter().for_each(|number| self.mark_unsynced(number));
        self.revision = self.revision.max(revision);
    }

    /// Takes the watchers that the next read may serve: the ready ones at or after its start.
    pub fn next_unsynced_group(&mut self) -> Option<UnsyncedGroup> {
        let mut ready = Vec::new();
        self.unsynced.retain(|number| {
            let Some(watcher) = self.watchers.get_mut(number) else {
                return false;
            };
            // Reading the history for a full queue would be wasted.
            let is_ready = watcher.queue.has_room_or_notify();
            if is_ready {
                let position = Position {
                    next: watcher.filter.next,
                    waiting_since: watcher.waiting_since,
                };
                ready.push((*number, position));
            }
            !is_ready
        });
        let from = sweep::start(self.turn, ready.iter().map(|(_, position)| *position))?;
        self.turn += 1;
        // Prefer the watchers at or just after `from`, as the slice is most likely to reach them.
        if ready.len() > MAX_GROUP {
            ready
                .select_nth_unstable_by_key(MAX_GROUP, |(_, at)| (at.next < from, at.next, at.waiting_since));
            self.unsynced
                .extend(ready.drain(MAX_GROUP..).map(|(number, _)| number));
        }
        let mut group = UnsyncedGroup {
            filters: ById::default(),
            keys: BTreeMap::new(),
        };
        for (number, position) in ready {
            let Some(watcher) = self.watchers.get_mut(&number).filter(|_| position.next >= from) else {
                self.unsynced.push_back(number);
                continue;
            };
            if position.next == from {
                // Its turn counts even if it cannot advance, as during a repair.
                watcher.waiting_since = self.turn;
            }
            group.filters.insert(number, watcher.filter);
            group.keys.insert(number, watcher.keys.clone());
        }
        Some(group)
    }
}

impl Stream {
    fn free_id(&mut self) -> i64 {
        while self.watchers.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }
}
