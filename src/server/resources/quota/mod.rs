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
//! **The disk.** A member stops if a log write hits a full disk. It therefore acts earlier, when the free
//! space, minus pending writes, falls below `--disk-reserve-bytes`. The reserve is the space that deletes,
//! compactions and defragmentation need in order to free more.
//!
//! * As long as the other members can commit entries without this one, one small disk does not stop writes. A
//!   leader transfers its leadership, and a member with only half of the reserve left accepts no entries that
//!   add data. It catches up once there is space.
//! * Otherwise the alarm is raised, which stops new data at its source. The member then accepts all entries
//!   down to a hard floor ([`DiskBudget`](pontoon_store::storage::DiskBudget)), because a put that is already in the
//!   log must not block the deletes after it.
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
use crate::raft::disk_space::DiskSpace;
use crate::raft::proposals::space::{Growth, Room, Space};
use crate::raft::replica::Replica;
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
    /// `--disk-reserve-bytes`. 0 disables the check of free disk space.
    pub reserve: u64,
    /// `--auto-recover-space`.
    pub auto_recover: bool,
    /// The file system to check.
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
    /// Disk space is low, and the other members cannot commit without this one.
    is_needed: AtomicBool,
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
                is_needed: AtomicBool::new(false),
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
        } else if self.inner.replica.headroom().disk_space() != DiskSpace::Enough {
            Some("its disk is nearly full")
        } else {
            None
        }
    }

    /// Rejects a write that adds data, if this member is a read replica without space for it.
    pub fn check_read_replica(&self, growth: Growth) -> Result<(), Error> {
        if growth.stored > 0 && self.inner.refuses_writes.load(Ordering::Relaxed) {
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
        (replica.headroom().disk_space() != DiskSpace::Enough && replica.housekeeping().reclaim_disk_space())
            || has_garbage
    }

    /// Measures the sizes periodically, and more often while writes wait for space. Frees space while disk
    /// space is low. Runs until it is aborted.
    pub async fn measure(self) {
        let inner = &*self.inner;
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
            self.refresh();
            let is_low = inner.replica.headroom().disk_space() != DiskSpace::Enough;
            let is_needed = is_low
                && !inner.replica.is_read_replica()
                && !inner.replica.headroom().others_have_disk_space().await;
            inner.is_needed.store(is_needed, Ordering::Relaxed);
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
            let is_needed = self.inner.is_needed.load(Ordering::Relaxed);
            recovery.step(&mut alarm, is_needed).await;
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
            let appending = replica.headroom().appending_bytes();
            let unapplied = replica.headroom().unapplied_bytes();
            Space {
                quota: limits.quota.map_or_else(Room::default, |quota| {
                    policy::room(self.counted_bytes(quota), quota)
                }),
                memory: policy::room(replica.reader().quota_footprint(), limits.index_limit()),
                disk: self.measure_disk(appending + unapplied).unwrap_or_default(),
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

    /// Returns the space above the reserve, or `None` if it is unknown or not checked. `accepted` is the size of
    /// the entries that are not applied yet.
    fn measure_disk(&self, accepted: u64) -> Option<Room> {
        let inner = &*self.inner;
        if inner.limits.reserve == 0 {
            return None;
        }
        let unsaved = inner.replica.reader().unsaved_bytes();
        let free = inner.limits.free_bytes().ok()?;
        inner.replica.snapshots().leave_free(accepted + unsaved);
        let half = inner.limits.reserve / 2;
        let floor = half.min(inner.replica.headroom().disk_budget().log_floor());
        // The member accepts entries that add data down to this much free space.
        let data_floor = if inner.is_needed.load(Ordering::Relaxed) {
            floor
        } else {
            half
        };
        let space = match free.saturating_sub(unsaved) {
            left if left < floor => DiskSpace::Full,
            left if left < data_floor => DiskSpace::Critical,
            left if left <= inner.limits.reserve => DiskSpace::Low,
            _ => DiskSpace::Enough,
        };
        // A burst may pass that level, or the member would lag without ever reporting a full disk. It stops
        // well above the hard floor, because snapshots also take space.
        let burst_floor = data_floor.midpoint(floor);
        let headroom = free.saturating_sub(accepted + unsaved + burst_floor);
        if inner.replica.headroom().set_disk_space(space, headroom) != space {
            self.log_disk_space(space, free);
        }
        Some(Room {
            left: free.saturating_sub(inner.limits.reserve + unsaved),
            slack: inner.limits.reserve / 3,
        })
    }

    fn log_disk_space(&self, space: DiskSpace, free_bytes: u64) {
        let data_dir = self.inner.limits.data_dir.display();
        let reserve_bytes = self.inner.limits.reserve;
        match space {
            DiskSpace::Enough => tracing::info!(%data_dir, free_bytes, "the disk has free space again"),
            DiskSpace::Low => {
                tracing::warn!(%data_dir, free_bytes, reserve_bytes, "the disk is nearly full: free some space");
            }
            DiskSpace::Critical | DiskSpace::Full => tracing::warn!(
                %data_dir,
                free_bytes,
                reserve_bytes,
                "the disk is full: this member falls behind until space is freed"
            ),
        }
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
        if is_only_disk && replica.headroom().others_have_disk_space().await {
            replica.transfers().step_down(TransferReason::LowDisk).await;
            return;
        }
        if own_alarm::is_active(replica) {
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
                reserve_bytes = limits.reserve,
                "the disk is nearly full: raising NOSPACE; free some space (see pontoon explain no-space)"
            );
        }
        if let Err(error) = alarm.raise().await {
            tracing::warn!(%error, "cannot raise the alarm yet");
        }
    }
}
