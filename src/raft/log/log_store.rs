//! openraft's log storage over the write-ahead log.
//!
//! Votes, appends, truncations, purges and commit indexes go through one queue into one sequence of segment
//! files. They therefore reach the disk in the order in which openraft issued them, which is all that Raft's
//! safety requires.
//!
//! | operation | openraft waits until it |
//! |---|---|
//! | `append` | can be read; the callback fires when it is durable, in the order of the appends |
//! | `save_vote` | is durable |
//! | `truncate_after`, `purge` | is queued: a later append or vote makes it durable first |
//! | `save_committed` | is queued: if it is lost, a restart applies fewer entries until a leader makes contact |
//!
//! openraft reads the log on the thread that also sends heartbeats and votes, so no read may block it. The
//! vote and all log ids are in memory, and entries that are not cached are read on a blocking thread.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{OptionalSend, RaftLogReader};
use parking_lot::Mutex;
use pontoon_store::injected_bugs::{InjectedBug, is_injected};
use pontoon_store::storage::wal::Wal;
use pontoon_store::threads;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use super::backlog::Backlog;
use crate::raft::entry::{decode_log_id, decode_vote, encode_log_id, encode_vote, log_id_from_prefix};
use crate::raft::snapshot::SnapshotStore;
use crate::raft::{Entry, LogId, Types, Vote};

/// The latest vote that this run has saved.
#[derive(Debug, Clone, Copy)]
pub struct VoteWrite {
    pub vote: Vote,
    /// When it became durable, and how long that took.
    pub synced: Option<(Instant, Duration)>,
    /// The number of votes for candidates since the last one for an elected leader.
    pub elections: u32,
}

/// This member's Raft log. Clones share it.
#[derive(Clone)]
pub struct LogStore {
    wal: Wal,
    appended: watch::Sender<u64>,
    backlog: Backlog,
    vote_write: watch::Sender<Option<VoteWrite>>,
    /// The last vote that this run has synced.
    durable_vote: Arc<Mutex<Option<Vote>>>,
    /// The highest log id that this run has synced.
    durable_entry: Arc<Mutex<Option<LogId>>>,
    /// For assertions: the snapshots that cover what is purged.
    snapshots: Option<Arc<SnapshotStore>>,
}

impl LogStore {
    pub fn new(wal: Wal) -> Self {
        LogStore {
            wal,
            appended: watch::Sender::new(0),
            backlog: Backlog::new(usize::MAX),
            vote_write: watch::Sender::new(None),
            durable_vote: Arc::default(),
            durable_entry: Arc::default(),
            snapshots: None,
        }
    }

    /// Bounds the [`Backlog`].
    pub fn with_max_backlog(self, bytes: usize) -> Self {
        LogStore {
            backlog: Backlog::new(bytes),
            ..self
        }
    }

    /// Enables the assertion that the log is never purged beyond the current snapshot in this store.
    pub fn covered_by(self, snapshots: Arc<SnapshotStore>) -> Self {
        LogStore {
            snapshots: Some(snapshots),
            ..self
        }
    }

    /// Asserts that this vote or a later one is on disk, before a response relies on it.
    pub fn assert_durable(&self, granted: &Vote) {
        // Until this run has synced a vote, the log holds the one that it recovered from disk.
        let durable = self.synced_vote().or_else(|| self.vote().ok().flatten());
        assert!(
            durable.is_some_and(|durable| durable.leader_id >= granted.leader_id),
            "vote {granted} was granted, but {durable:?} is on disk"
        );
    }

    /// The last vote that this run has synced.
    pub fn synced_vote(&self) -> Option<Vote> {
        *self.durable_vote.lock()
    }

    /// The highest log id that this run has synced. A later leader may have truncated that entry.
    pub fn synced_entry(&self) -> Option<LogId> {
        *self.durable_entry.lock()
    }

    /// The last entry that is known to be committed.
    pub fn committed(&self) -> io::Result<Option<LogId>> {
        let committed = self.wal.state().committed;
        committed.map(|mark| decode_log_id(&mark)).transpose()
    }

    /// The index of the last appended entry; 0 before the first append of this run.
    pub fn appended(&self) -> watch::Receiver<u64> {
        self.appended.subscribe()
    }

    /// This member's vote, which may not be durable yet. openraft saves a vote before acting on it, so it is
    /// never older than any vote promised to a peer.
    pub fn vote(&self) -> io::Result<Option<Vote>> {
        self.wal.vote().map(|vote| decode_vote(&vote)).transpose()
    }

    /// The writes that are not durable yet.
    pub fn backlog(&self) -> &Backlog {
        &self.backlog
    }

    pub fn wal(&self) -> &Wal {
        &self.wal
    }

    /// The latest vote of this run. openraft's metrics show a vote only once it is durable.
    pub fn vote_write(&self) -> Option<VoteWrite> {
        *self.vote_write.borrow()
    }

    /// Notified when a vote is saved, and again when it is durable.
    pub fn vote_writes(&self) -> watch::Receiver<Option<VoteWrite>> {
        self.vote_write.subscribe()
    }

    /// The log id of the last entry, or of the last purged one. Never reads the disk.
    pub fn last_log_id(&self) -> io::Result<Option<LogId>> {
        match self.wal.last_prefix() {
            Some((index, prefix)) => Ok(Some(log_id_from_prefix(index, prefix))),
            None => self.last_purged(),
        }
    }

    /// The log id of the entry at `index`, or of the last purged entry. Never reads the disk.
    pub fn log_id_at(&self, index: u64) -> io::Result<Option<LogId>> {
        match self.wal.prefix_at(index) {
            Some(prefix) => Ok(Some(log_id_from_prefix(index, prefix))),
            None => Ok(self.last_purged()?.filter(|purged| purged.index == index)),
        }
    }

    fn last_purged(&self) -> io::Result<Option<LogId>> {
        let purged = self.wal.state().purged;
        purged.map(|(_, mark)| decode_log_id(&mark)).transpose()
    }

    /// Makes the log continue from a snapshot. A snapshot from a leader is durable before the log entries
    /// that it replaces are removed. A crash in between leaves uncommitted entries that conflict with the
    /// snapshot, or a log that ends before it: this removes them.
    pub fn reconcile_with_snapshot(&self, snapshot: &LogId) -> io::Result<()> {
        let index = snapshot.index;
        if self.log_id_at(index)?.is_some_and(|found| found != *snapshot) {
            tracing::warn!(index, "removing log entries that conflict with the snapshot");
            self.wal.truncate_after(index.checked_sub(1));
        }
        let state = self.wal.state();
        // The log ends before the snapshot. The purge makes it continue at the entry after the snapshot.
        if state.last.map_or(state.first, |last| last + 1) <= index {
            self.wal.purge(index, encode_log_id(snapshot));
        }
        Ok(())
    }

    /// The entries of `from..to` that are in the log, limited to the size of one read. It may block on the
    /// disk, so it must not run on the consensus runtime.
    pub fn entries(&self, from: u64, to: u64) -> io::Result<Vec<Entry>> {
        let (from, to) = self.bounds(&(from..to));
        decode_all(self.wal.read(from, to, self.wal.read_bytes())?)
    }

    /// Applies [`entries_before`](super::damaged::entries_before) to this log.
    pub fn entries_before(&self, from: u64, before: LogId) -> io::Result<Vec<Bytes>> {
        super::damaged::entries_before(from, before, |index| {
            Ok(self.entries(index, index.saturating_add(1))?.pop())
        })
    }

    /// Visits all entries in order, without holding them in memory.
    pub fn for_each_entry(&self, mut visit: impl FnMut(&Entry)) -> io::Result<()> {
        let mut next = 0;
        loop {
            let entries = self.entries(next, u64::MAX)?;
            let Some(last) = entries.last() else { return Ok(()) };
            next = last.index() + 1;
            entries.iter().for_each(&mut visit);
        }
    }

    /// Saves a vote, and waits until it is durable.
    async fn sync_vote(&self, vote: Vote) -> io::Result<()> {
        if is_injected(InjectedBug::VoteNotSaved) {
            return Ok(());
        }
        let (tx, rx) = oneshot::channel();
        let durable_vote = self.durable_vote.clone();
        let backlog = self.backlog.clone();
        // A vote has no size in the backlog, but its wait counts toward the log's lag.
        backlog.push(0);
        let saved = move |result: io::Result<()>| {
            backlog.pop();
            if result.is_ok() {
                let mut durable = durable_vote.lock();
                let before = durable.replace(vote);
                assert!(
                    before.is_none_or(|before| before.leader_id <= vote.leader_id),
                    "vote {vote} follows the later vote {before:?}"
                );
            }
            let _ = tx.send(result);
        };
        self.wal.save_vote(encode_vote(&vote), Box::new(saved));
        rx.await
            .map_err(|_| io::Error::other("the write-ahead log stopped"))?
    }

    /// Reads entries without blocking, limited to the size of one read.
    pub async fn read(&self, from: u64, to: u64) -> io::Result<Vec<Entry>> {
        let read = self.wal.start_read(from, to, self.wal.read_bytes());
        // Cached entries cannot block, so they need no thread switch.
        if read.disk_reads() == 0 {
            return decode_all(read.finish()?);
        }
        let entries = threads::spawn_blocking(move || decode_all(read.finish()?));
        entries.await.map_err(io::Error::other)?
    }

    async fn read_all(&self, from: u64, to: u64) -> io::Result<Vec<Entry>> {
        let mut entries = Vec::new();
        let mut next = from;
        while next < to {
            let chunk = self.read(next, to).await?;
            // An empty read would not advance `next`, and the loop would never end.
            let Some(last) = chunk.last() else { break };
            next = last.index() + 1;
            entries.extend(chunk);
        }
        Ok(entries)
    }

    /// The given range as `from..to`, clamped to the log.
    fn bounds(&self, range: &impl RangeBounds<u64>) -> (u64, u64) {
        let state = self.wal.state();
        let from = match range.start_bound() {
            Bound::Included(index) => *index,
            Bound::Excluded(index) => index + 1,
            Bound::Unbounded => 0,
        };
        let to = match range.end_bound() {
            Bound::Included(index) => index + 1,
            Bound::Excluded(index) => *index,
            Bound::Unbounded => u64::MAX,
        };
        let end = state.last.map_or(state.first, |last| last + 1);
        (from.max(state.first), to.min(end))
    }
}

fn decode_all(entries: Vec<(u64, Bytes)>) -> io::Result<Vec<Entry>> {
    Entry::decode_all(entries.into_iter().map(|(_, bytes)| bytes))
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> io::Result<Vec<Entry>>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (from, to) = self.bounds(&range);
        self.read_all(from, to).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.read(start, end).await
    }

    /// openraft calls this only for the entries that it passes to the state machine.
    async fn entries_stream<RB>(&mut self, range: RB) -> impl Stream<Item = io::Result<Entry>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (from, to) = self.bounds(&range);
        let log = &*self;
        super::deferred::placeholders(move |index| log.log_id_at(index), from, to)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        self.vote()
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        Ok(LogState {
            last_purged_log_id: self.last_purged()?,
            last_log_id: self.last_log_id()?,
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let began = Instant::now();
        let before = self.vote_write().map_or(0, |write| write.elections);
        let mut write = VoteWrite {
            vote: *vote,
            synced: None,
            elections: if vote.committed { 0 } else { before + 1 },
        };
        self.vote_write.send_replace(Some(write));
        self.sync_vote(*vote).await?;
        write.synced = Some((Instant::now(), began.elapsed()));
        self.vote_write.send_replace(Some(write));
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        if let Some(log_id) = committed {
            self.wal.save_committed(encode_log_id(&log_id));
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        self.committed()
    }

    async fn append<I>(&mut self, entries: I, mut callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries = entries.into_iter();
        let mut encoded: Vec<(u64, Bytes)> = Vec::with_capacity(entries.size_hint().0);
        let mut last = None;
        for mut entry in entries {
            last = Some(entry.log_id);
            encoded.push((entry.index(), entry.encoded()));
        }
        if is_injected(InjectedBug::AppendBeforeDisk) {
            std::mem::replace(&mut callback, IOFlushed::noop()).io_completed(Ok(()));
        }
        let backlog = self.backlog.clone();
        backlog.push(encoded.iter().map(|(_, bytes)| bytes.len()).sum());
        let durable_entry = self.durable_entry.clone();
        let appended = move |result: io::Result<()>| {
            backlog.pop();
            if result.is_ok() {
                let mut durable = durable_entry.lock();
                *durable = last.max(*durable);
            }
            callback.io_completed(result);
        };
        self.wal.append(encoded, Box::new(appended));
        if let Some(last) = last {
            // Only a leader has receivers, and a notification is expensive even without any.
            self.appended.send_if_modified(|appended| {
                *appended = last.index;
                self.appended.receiver_count() > 0
            });
        }
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let is_removed = |committed: &LogId| last.is_none_or(|last| last.index < committed.index);
        if let Some(committed) = self.read_committed().await?.filter(is_removed) {
            // The log may not contain this entry, because a snapshot commits entries that replace those in
            // the log.
            let prefix = self.wal.prefix_at(committed.index);
            let found = prefix.map(|prefix| log_id_from_prefix(committed.index, prefix));
            assert_ne!(found, Some(committed), "a committed entry is truncated");
        }
        self.wal.truncate_after(last.map(|log_id| log_id.index));
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        if let Some(snapshots) = &self.snapshots {
            let covered = snapshots.last_log_id();
            assert!(
                covered >= Some(log_id),
                "the log is purged up to {log_id}, but the durable snapshot ends at {covered:?}"
            );
        }
        self.wal.purge(log_id.index, encode_log_id(&log_id));
        Ok(())
    }
}
