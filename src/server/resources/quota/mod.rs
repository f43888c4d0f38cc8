//! Storage limits: the quota on the applied state, a reserve of free disk space, and the memory of the index.
//!
//! Each limit can raise the NOSPACE alarm for this member. The alarm goes through the log, and makes every
//! member reject writes that add data (`state/alarm.rs`).
//! Reads, deletes and compactions continue to work, and the member clears the alarm when its data fits again
//! ([`recovery`]).
//!
//! **The quota** applies to `dbSize`: the applied state on disk, plus the data that is applied but not yet
//! written. Garbage collection shrinks the value files, and defragmentation shrinks sled's files. Dead values
//! are not [counted](policy::counted_bytes), and as in etcd, neither are the log and the snapshot.
//!
//! **The disk** is low when it has no [room for writes](crate::raft::resources::disk_space::policy).
//!
//! * As long as the other members can commit entries without this one, one small disk does not stop writes. A
//!   leader transfers its leadership, and a follower eventually refuses entries that add data. It catches up
//!   once there is space.
//! * Otherwise the alarm is raised, which stops new data at its source. A quorum may be too full even for the
//!   alarm's entry, so each member also rejects writes while the voters' reports show no quorum with space.
//!
//! **Only a voter raises the alarm.** A read replica that is short of space reports itself as not ready, and
//! while it exceeds its quota it rejects writes that add data.
//!
//! Before a limit raises the alarm, space is reclaimed as fast as possible from compacted versions, the
//! log, and value files that only the snapshot links.
//!
//! **Only a member that has caught up raises the alarm,** because the cluster may have deleted data or
//! changed its members since. That suffices: if no quorum has space, every quorum that commits an entry
//! includes a member that is short of it.
//!
//! This module measures. Between measurements, the leader [charges](crate::raft::proposals::space) each write.

mod own_alarm;
mod policy;
mod recovery;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::AlarmType;
use pontoon_store::storage::fs::Fs;
use tokio::time::Instant;

use self::own_alarm::OwnAlarm;
use self::recovery::Recovery;
use super::memory::MemoryLimit;
use crate::journal::event::TransferReason;
use crate::raft::proposals::space::{Growth, Room, Space};
use crate::raft::replica::Replica;
use crate::raft::resources::disk_space::policy::Shortage;
use crate::raft::resources::disk_space::{DiskSpace, Use};
use crate::server::proposals::Proposer;
use crate::server::read_barrier::ReadBarrier;
use crate::tasks::tick;

/// How often sizes are measured. A disk that writes 1 GB/s fills the default reserve in this time.
const REFRESH_INTERVAL: Duration = Duration::from_millis(250);
/// How long the alarm waits for garbage collection. Writes wait a little longer.
const MAX_WAIT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The storage limits.
#[derive(Clone)]
pub struct QuotaConfig {
    /// `--quota-backend-bytes`. `None` means no quota.
    pub quota: Option<u64>,
    pub memory: MemoryLimit,
    /// `--auto-recover-space`.
    pub auto_recover: bool,
    pub fs: Arc<dyn Fs>,
    /// The data directory.
    pub data_dir: PathBuf,
}

impl QuotaConfig {
    /// The memory that the index and the leases may take.
    pub fn index_limit(&self) -> u64 {
        self.memory.plan().index_limit()
    }

    /// The free space on the data disk or the WAL disk, whichever is lower.
    pub fn free_bytes(&self) -> io::Result<u64> {
        let of_log = self.fs.free_bytes(&self.data_dir.join("wal")).unwrap_or(u64::MAX);
        Ok(self.fs.free_bytes(&self.data_dir)?.min(of_log))
    }
}

/// Measures the space for writes, and raises NOSPACE. Cheap to clone.
#[derive(Clone)]
pub struct QuotaGuard {
    inner: Arc<Inner>,
}

struct Inner {
    replica: Replica,
    proposer: Proposer,
    barrier: ReadBarrier,
    limits: QuotaConfig,
    /// This member is a read replica, and exceeds its quota or its memory.
    refuses_writes: AtomicBool,
    /// No quorum has had disk space for longer than the alarm waits.
    is_quorum_full: AtomicBool,
}

impl QuotaGuard {
    /// Creates the guard and takes the first measurement.
    pub fn new(
        replica: Replica,
        proposer: Proposer,
        barrier: ReadBarrier,
        limits: QuotaConfig,
    ) -> QuotaGuard {
        let guard = QuotaGuard {
            inner: Arc::new(Inner {
                replica,
                proposer,
                barrier,
                limits,
                refuses_writes: AtomicBool::new(false),
                is_quorum_full: AtomicBool::new(false),
            }),
        };
        guard.refresh();
        guard
    }

    /// The quota in force, 0 if there is none.
    pub fn quota(&self) -> u64 {
        self.inner.limits.quota.unwrap_or(0)
    }

    /// Describes the limit that this member has reached, if any.
    pub fn shortage(&self) -> Option<&'static str> {
        let space = self.inner.replica.proposals().space().space();
        if space.quota.is_exhausted() {
            Some("its data exceeds --quota-backend-bytes")
        } else if space.memory.is_exhausted() {
            Some("its index is too large for its memory")
        } else if self.inner.replica.disk().is_low() {
            Some("its disk is nearly full")
        } else {
            None
        }
    }

    /// The shortages that slow readers must yield to.
    pub fn shortage_for_readers(&self) -> Shortage {
        Shortage {
            of_disk: self.inner.replica.disk().is_low(),
            of_anything: self.shortage().is_some(),
        }
    }

    /// Rejects a write that adds data, if there is no space for it although no alarm may be active.
    pub fn check_growth(&self, growth: Growth) -> Result<(), Error> {
        let inner = &*self.inner;
        let refuses =
            inner.refuses_writes.load(Ordering::Relaxed) || inner.is_quorum_full.load(Ordering::Relaxed);
        if growth.stored > 0 && refuses {
            return Err(Error::NoSpace);
        }
        Ok(())
    }

    /// Rejects a growing user or role if no quorum has disk space. The quota and its alarm exempt them, as in etcd.
    pub fn check_auth_growth(&self, growth: Growth) -> Result<(), Error> {
        let space = self.inner.replica.proposals().space().space();
        if growth.memory > 0 && space.quorum_disk.room.is_exhausted() {
            return Err(Error::NoSpace);
        }
        Ok(())
    }

    /// Frees space, or else raises the alarm.
    async fn make_room(&self, alarm: &mut OwnAlarm) {
        let replica = &self.inner.replica;
        if !own_alarm::is_active(replica) && self.inner.barrier.wait_linearizable().await.is_err() {
            return;
        }
        let deadline = Instant::now() + MAX_WAIT;
        loop {
            // Data counts twice while it is being persisted.
            let is_persisting = replica.reader().unsaved_bytes() > 0;
            if !self.refresh().is_exhausted() {
                return;
            }
            if replica.reader().has_alarm(AlarmType::Nospace)
                || Instant::now() >= deadline
                || !(self.request_space() || is_persisting)
            {
                return self.raise_alarm(alarm).await;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Starts freeing space. Returns whether there is any to free.
    fn request_space(&self) -> bool {
        let replica = &self.inner.replica;
        let has_garbage = replica.housekeeping().reclaim_garbage();
        (replica.disk().is_low() && replica.housekeeping().reclaim_disk_space()) || has_garbage
    }

    /// Measures the sizes periodically, and more often while writes wait for space. Frees space while disk
    /// space is low. Runs until it is aborted.
    pub async fn measure(self) {
        let inner = &*self.inner;
        let mut quorum_had_room_at = Instant::now();
        loop {
            if tokio::time::timeout_at(
                tick::next(REFRESH_INTERVAL),
                inner.replica.proposals().space().wait_short(),
            )
            .await
            .is_ok()
            {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            if !self.refresh().quorum_disk.room.is_exhausted() {
                quorum_had_room_at = Instant::now();
            }
            let is_quorum_full = quorum_had_room_at.elapsed() > MAX_WAIT + REFRESH_INTERVAL;
            inner.is_quorum_full.store(is_quorum_full, Ordering::Relaxed);
            let is_low = inner.replica.disk().is_low();
            let is_needed = is_low
                && !inner.replica.is_read_replica()
                && !inner.replica.peer_disks().others_have_disk_space().await;
            inner.replica.disk().set_needed(is_needed);
            if is_low {
                self.request_space();
            }
        }
    }

    /// Raises the alarm when a limit is reached, and recovers from it. Runs until it is aborted.
    pub async fn watch(self) {
        let Inner {
            replica,
            proposer,
            barrier,
            limits,
            ..
        } = &*self.inner;
        let mut alarm = OwnAlarm::new(
            replica.clone(),
            proposer.clone(),
            barrier.clone(),
            limits.fs.clone(),
            &limits.data_dir,
        );
        let mut recovery = Recovery::new(replica.clone(), limits);
        loop {
            tick::wait(REFRESH_INTERVAL).await;
            recovery.step(&mut alarm).await;
            if replica.proposals().space().space().is_exhausted() {
                self.make_room(&mut alarm).await;
            }
        }
    }

    /// Measures the sizes.
    fn refresh(&self) -> Space {
        let Inner { replica, limits, .. } = &*self.inner;
        let space = replica.proposals().space().settle(|| {
            // The stages of a write are measured in order, so that it may count twice, but is never missed.
            let disk = replica.disk();
            let unapplied = disk.unapplied_bytes();
            Space {
                quota: limits.quota.map_or_else(Room::default, |quota| {
                    policy::room(self.counted_bytes(quota), quota)
                }),
                memory: policy::room(replica.reader().quota_footprint(), limits.index_limit()),
                disk: disk.policy().write_room(&disk.measure()),
                quorum_disk: replica.peer_disks().quorum_room(),
                unapplied,
            }
        });
        let refuses =
            (space.quota.is_exhausted() || space.memory.is_exhausted()) && replica.is_read_replica();
        self.inner.refuses_writes.store(refuses, Ordering::Relaxed);
        space
    }

    /// The bytes that count against the quota.
    fn counted_bytes(&self, quota: u64) -> u64 {
        let reader = self.inner.replica.reader();
        let size = reader.quota_size();
        if !self.inner.limits.auto_recover {
            return size;
        }
        policy::counted_bytes(size, reader.store().usage().dead_values, quota)
    }

    /// Raises NOSPACE for this member, unless the alarm is already active or the only problem is this
    /// member's own disk. If that fails, the next round retries.
    async fn raise_alarm(&self, alarm: &mut OwnAlarm) {
        let Inner { replica, limits, .. } = &*self.inner;
        // The last garbage may have been collected since the previous measurement.
        let space = self.refresh();
        if !space.is_exhausted() || !replica.view().is_voter() {
            return;
        }
        let is_only_disk = !space.quota.is_exhausted() && !space.memory.is_exhausted();
        if is_only_disk && replica.peer_disks().others_have_disk_space().await {
            replica.transfers().step_down(TransferReason::LowDisk).await;
            return;
        }
        // This follower is needed for the alarm's entry, but would refuse it. The entry would stall the leader, and
        // commit only when there is space again, with no claim left to clear it.
        let cannot_commit = is_only_disk && replica.disk().level() == DiskSpace::Full && !replica.is_leader();
        if cannot_commit || own_alarm::is_active(replica) {
            return;
        }
        if space.quota.is_exhausted() {
            tracing::warn!(
                size_bytes = self.counted_bytes(self.quota()),
                quota_bytes = self.quota(),
                "no space: raising NOSPACE; delete keys or compact history (--auto-compaction-retention), or \
                 raise --quota-backend-bytes (see pontoon explain no-space)"
            );
        } else if space.memory.is_exhausted() {
            tracing::warn!(
                index_bytes = replica.reader().footprint(),
                limit_bytes = limits.index_limit(),
                "the index is too large for this member's memory: raising NOSPACE; delete keys and compact \
                 history, or give the member more memory (--memory-limit)"
            );
        } else {
            tracing::warn!(
                free_bytes = limits.free_bytes().unwrap_or(0),
                reserve_bytes = replica.disk().policy().floor(&replica.disk().usage(), Use::Write),
                "the disk is nearly full: raising NOSPACE; free some space (see pontoon explain no-space)"
            );
        }
        if let Err(error) = alarm.raise().await {
            tracing::warn!(%error, "cannot raise the alarm yet");
        }
    }
}
