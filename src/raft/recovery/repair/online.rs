//! Repairs damaged versions and a damaged snapshot while the member keeps serving.
//!
//! 1. The persist thread replaces the damaged versions with placeholders ([`pontoon_store::mvcc::repair`]).
//! 2. This task requests copies from all other members.
//! 3. If some remain that the member's own snapshot and log can restore, it restarts to rebuild its state.
//! 4. Otherwise it takes a new snapshot, because the old one links the damaged file.
//!
//! A member that is down may have a copy, so step 2 is repeated for as long as a placeholder exists.
//!
//! A block that the disk does not return stays in step 1, until it can be read or all its versions have copies.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use pontoon_store::state::{Reader, Revision, Store};
use pontoon_store::storage::wal::Wal;
use pontoon_store::threads;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::RepairSource;
use super::agreement::Agreement;
use super::copies::{MAX_SPANS, fetch_versions};
use super::damage::DAMAGE_POLL_INTERVAL;
use super::damaged_state::would_restore_any;
use super::decision::online::{
    RebuildStep, Remainder, Replacement, SnapshotStep, decide_rebuild, decide_snapshot,
};
use crate::journal::{Event, Journal};
use crate::raft::Raft;
use crate::raft::apply::state_machine::rewrite_snapshot;
use crate::raft::log::log_store::LogStore;
use crate::raft::network::Peers;
use crate::raft::resources::disk_space::Disk;
use crate::raft::snapshot::SnapshotStore;
use crate::raft::view::RaftView;
use crate::tasks::tick;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Delay between searches for versions that no member has provided.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// How long the persist thread may take for the blocks that are known to be damaged.
const REWRITE_TIMEOUT: Duration = Duration::from_secs(120);
/// How long the disk may fail to return a block before copies are requested.
const UNREADABLE_DELAY: Duration = Duration::from_secs(3);
/// Bytes that are read at once in the search for further damage.
const SCAN_SLICE_BYTES: u64 = 16 << 20;
/// The number of lost versions that one repair logs.
const MAX_LOGGED: usize = 10_000;

/// Reports and repairs the damage of a running member, and serves copies to its peers.
pub struct OnlineRepair {
    pub(in crate::raft) raft: Raft,
    pub(in crate::raft) view: RaftView,
    pub(in crate::raft) wal: Wal,
    pub(in crate::raft) log: LogStore,
    pub(in crate::raft) snapshots: Arc<SnapshotStore>,
    pub(in crate::raft) disk: Arc<Disk>,
    pub(in crate::raft) reader: Reader,
    pub(in crate::raft) applied: watch::Receiver<u64>,
    pub(in crate::raft) peers: Arc<Peers>,
    pub(in crate::raft) journal: Arc<Journal>,
    pub(in crate::raft) agreement: Arc<Agreement>,
}

impl OnlineRepair {
    /// Runs until Raft stops.
    pub(in crate::raft) async fn run(self: Arc<Self>) {
        let mut searched_at = Instant::now();
        // Damage that needs a restart ends the online repair.
        while self.view.is_running() && self.damage().is_none() {
            let store = self.reader.store();
            let mut source = None;
            // Earlier repairs may have left placeholders, for which a member that was down has copies.
            if !store.is_repairing() && searched_at.elapsed() >= RETRY_INTERVAL {
                source = fetch_copies(&self.reader, &self.peers).await;
                searched_at = Instant::now();
            }
            if (store.is_repairing() || self.snapshot_damage().is_some())
                && let Err(error) = self.repair_damage(&store, source).await
            {
                store.require_restart(error.to_string());
            }
            drop(store);
            tick::wait(DAMAGE_POLL_INTERVAL).await;
        }
    }

    /// `source` is a member that has already provided copies.
    async fn repair_damage(
        self: &Arc<Self>,
        store: &Arc<Store>,
        mut source: Option<RepairSource>,
    ) -> io::Result<()> {
        let began = Instant::now();
        source = source.or(self.wait_until_written(store).await?);
        let Some(what) = store.begin_repair().or_else(|| self.snapshot_damage()) else {
            store.end_repair();
            return Ok(());
        };
        self.journal.record(Event::Damaged { what: what.clone() });

        // Clients may be waiting for these versions, and the scan can take minutes.
        source = source.or(fetch_copies(&self.reader, &self.peers).await);
        scan(store).await?;
        // The scan or a client may have found more damage, so repeat until a round reports none.
        loop {
            source = source.or(self.wait_until_written(store).await?);
            if store.begin_repair().is_none() {
                break;
            }
            source = source.or(fetch_copies(&self.reader, &self.peers).await);
        }

        // No peer has provided these versions. If this member's own files have any, the error restarts it.
        let lost = store.placeholders(Revision::default(), usize::MAX);
        let revisions = lost.iter().map(|placeholder| placeholder.meta.revision).collect();
        let repair = self.clone();
        if threads::spawn_blocking(move || repair.needs_rebuild(&revisions)).await?? {
            return Err(io::Error::other(what));
        }
        store.end_repair();
        for version in lost.iter().take(MAX_LOGGED) {
            tracing::error!(
                key = %version.key.escape_ascii(),
                revision = version.meta.revision.main,
                "found no copy of a damaged version: start all members, or else overwrite the key and compact"
            );
        }

        self.replace_snapshot().await?;
        if lost.is_empty() {
            let source = source.unwrap_or(RepairSource::OwnState);
            self.journal.record_repair(what, source, began.elapsed());
        }
        Ok(())
    }

    /// Returns a member that has provided copies of unreadable versions.
    async fn wait_until_written(&self, store: &Arc<Store>) -> io::Result<Option<RepairSource>> {
        let mut deadline = Instant::now() + REWRITE_TIMEOUT;
        let mut next_search = None;
        let mut source = None;
        // No thread persists a store that a snapshot has replaced.
        while self.view.is_running()
            && store.has_unwritten_repairs()
            && Arc::ptr_eq(store, &self.reader.store())
        {
            if let Some(error) = store.unreadable() {
                let next_search = next_search.get_or_insert_with(|| {
                    tracing::warn!(error, "failed to read the applied state; retrying");
                    Instant::now() + UNREADABLE_DELAY
                });
                if *next_search <= Instant::now() {
                    source = source.or(fetch_copies(&self.reader, &self.peers).await);
                    store.replace_unreadable();
                    *next_search = Instant::now() + RETRY_INTERVAL;
                }
                // A restart would also stop serving the keys that are readable.
                deadline = Instant::now() + REWRITE_TIMEOUT;
            } else if deadline <= Instant::now() {
                return Err(io::Error::other(
                    "timed out rewriting the damaged blocks of the applied state",
                ));
            }
            store.wake_persister();
            sleep(POLL_INTERVAL).await;
        }
        Ok(source)
    }

    /// Whether rebuilding the state from the snapshot and the log would restore any of these versions.
    fn needs_rebuild(&self, lost: &BTreeSet<Revision>) -> io::Result<bool> {
        let current = self.snapshots.current();
        let mut found = Remainder {
            has_lost_versions: !lost.is_empty(),
            has_snapshot: current.is_some(),
            has_whole_log: self.wal.prefix_at(0).is_some(),
            is_snapshot_damaged: None,
            snapshot_restores_any: None,
        };
        loop {
            match decide_rebuild(found) {
                RebuildStep::VerifySnapshot => {
                    found.is_snapshot_damaged = Some(self.snapshots.verify_values().is_err());
                }
                RebuildStep::SearchSnapshot => {
                    let current = current.as_ref().expect("only an existing snapshot is searched");
                    found.snapshot_restores_any = Some(would_restore_any(&current.snapshot, Some(lost))?);
                }
                RebuildStep::Restart => return Ok(true),
                RebuildStep::KeepServing => return Ok(false),
            }
        }
    }

    /// Waits for as long as the disk has no room. Returns early after new damage, whose repair repeats this.
    async fn replace_snapshot(&self) -> io::Result<()> {
        let Some(old) = self.snapshots.current().map(|current| current.meta) else {
            return Ok(());
        };
        let applied = *self.applied.borrow();
        while self.view.is_running() {
            let last = self.snapshots.last_log_id();
            let step = decide_snapshot(Replacement {
                is_replaced: last != old.last_log_id && last.is_none_or(|last| last.index >= applied),
                has_new_damage: self.reader.store().is_repairing(),
                has_new_entries: old
                    .last_log_id
                    .is_none_or(|last| *self.applied.borrow() > last.index),
            });
            match step {
                SnapshotStep::Finish => break,
                SnapshotStep::Take if self.disk.has_room_for_snapshot() => {
                    // An error means that Raft has stopped, which ends the loop.
                    let _ = self.raft.trigger().snapshot().await;
                }
                SnapshotStep::Rewrite if self.disk.has_room_for_snapshot() => {
                    let written =
                        rewrite_snapshot(&self.raft, self.snapshots.clone(), self.disk.clone(), old.clone());
                    if let Some(written) = written.await {
                        let has_new_damage = self.reader.store().is_repairing();
                        return if has_new_damage { Ok(()) } else { written };
                    }
                }
                // The disk has no room yet.
                SnapshotStep::Take | SnapshotStep::Rewrite => {}
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

/// Reads the whole state, so that the next snapshot links no damaged block.
async fn scan(store: &Arc<Store>) -> io::Result<()> {
    let mut next = Some(Bytes::new());
    while let Some(from) = next {
        let store = store.clone();
        let read = threads::spawn_blocking(move || store.scrub(from, SCAN_SLICE_BYTES)).await?;
        (_, next) = read.map_err(io::Error::other)?;
    }
    Ok(())
}

/// Fetches copies until it is cancelled. Raft replays the log before it starts, which may need them.
pub(in crate::raft) async fn fetch_during_replay(reader: &Reader, peers: &Peers) -> ! {
    loop {
        sleep(RETRY_INTERVAL).await;
        fetch_copies(reader, peers).await;
    }
}

/// Requests the version of every placeholder from all other members. Returns one that has provided any.
pub(super) async fn fetch_copies(reader: &Reader, peers: &Peers) -> Option<RepairSource> {
    let store = &reader.store();
    let wanted = store.placeholder_count();
    if wanted == 0 {
        return None;
    }
    let mut requests = FuturesUnordered::new();
    for member in reader.members() {
        if member.id == peers.identity().member_id() {
            continue;
        }
        for url in peers.addresses(member.id).unwrap_or(member.peer_urls) {
            let name = member.name.clone();
            requests.push(async move { (name, fetch_from(store, peers, &url).await) });
        }
    }
    let mut source = None;
    while let Some((name, count)) = requests.next().await {
        if count > 0 {
            source = Some(RepairSource::Peer(name));
        }
        // Do not wait for a silent member.
        if count >= wanted {
            break;
        }
    }
    source
}

/// Returns the number of versions that the member at `url` has provided.
async fn fetch_from(store: &Store, peers: &Peers, url: &str) -> usize {
    let mut count = 0;
    let mut after = Revision::default();
    loop {
        let revisions = store
            .placeholders(after, MAX_SPANS)
            .into_iter()
            .map(|placeholder| placeholder.meta.revision);
        let spans: Vec<_> = revisions.map(|revision| revision..=revision).collect();
        let (Some(first), Some(last)) = (spans.first(), spans.last()) else {
            return count;
        };
        let Ok(copies) = fetch_versions(peers, url, &spans).await else {
            return count;
        };
        // A reply may end early because of its size.
        after = copies
            .last()
            .map_or(*last.end(), |copy| copy.revision.max(*first.end()));
        count += store.offer_copies(copies);
    }
}
