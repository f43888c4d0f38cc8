//! Storage limits: the quota on the applied state, and a reserve of free disk space.
//!
//! Either limit can raise the NOSPACE alarm for this member. The alarm goes through the log, and makes every
//! member reject writes that add data (`state/alarm.rs`). The request that exceeds the limit also fails.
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
//!   down to a hard floor ([`DiskBudget`](crate::storage::DiskBudget)), because a put that is already in the
//!   log must not block the deletes after it.
//!
//! **A read replica** never raises the alarm. While it is short of space it reports itself as not ready, and
//! while it exceeds its quota it rejects writes that add data.
//!
//! Before either limit raises the alarm, space is reclaimed as fast as possible from compacted versions, the
//! log, and value files that only the snapshot links. The quota raises it only once the member has caught up,
//! because the cluster may have deleted the data since.
//!
//! Measuring sizes costs system calls, so it is done periodically. Until a measurement includes an admitted
//! write, its estimated cost is [charged](charges): once against the quota, and against the disk once for
//! each copy that is written. Charges are only estimates, so they delay other writes but raise no alarm.

mod charges;
mod own_alarm;
mod policy;
mod recovery;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::{AlarmRequest, AlarmType};
use pontoon_proto::pb::pontoon::command::command::Op;
use tokio::sync::Mutex;
use tokio::time::Instant;

use self::charges::{Charge, Charges};
use self::own_alarm::OwnAlarm;
use self::recovery::Recovery;
use crate::journal::event::TransferReason;
use crate::raft::replica::{DiskSpace, Replica, WRITES_PER_COMMAND};
use crate::server::proposals::Proposer;
use crate::server::read_barrier::ReadBarrier;
use crate::state;
use crate::storage::fs::Fs;

/// How often sizes are measured. A disk that writes 1 GB/s fills the default reserve in this time.
const REFRESH_INTERVAL: Duration = Duration::from_millis(250);
/// How long a write may wait for garbage collection, or for other writes to finish.
const MAX_WAIT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The storage limits.
#[derive(Clone)]
pub struct QuotaConfig {
    /// `--quota-backend-bytes`. `None` means no quota.
    pub quota: Option<u64>,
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
    /// The free space on the data disk or the WAL disk, whichever is lower.
    pub fn free_bytes(&self) -> io::Result<u64> {
        let of_log = self.fs.free_bytes(&self.data_dir.join("wal")).unwrap_or(u64::MAX);
        Ok(self.fs.free_bytes(&self.data_dir)?.min(of_log))
    }
}

/// Admits writes while there is space for them. Cheap to clone.
#[derive(Clone)]
pub struct QuotaGuard {
    inner: Arc<Inner>,
}

struct Inner {
    replica: Replica,
    proposer: Proposer,
    barrier: ReadBarrier,
    limits: QuotaConfig,
    /// The bytes that counted against the quota at the last measurement.
    size: AtomicU64,
    /// The log entries that were not applied at the last measurement. They count like charges, because they
    /// include the writes of other members, and those whose clients have given up.
    unapplied: AtomicU64,
    charges: Charges,
    /// The free disk space at the last measurement, minus the reserve and pending writes. `u64::MAX` if disk
    /// space is not checked.
    disk_room: AtomicU64,
    /// Disk space is low, and the other members cannot commit without this one.
    is_needed: AtomicBool,
    /// Held while an alarm is being raised or cleared.
    alarm: Mutex<OwnAlarm>,
}

impl QuotaGuard {
    /// Creates the guard and takes the first measurement.
    pub fn new(
        replica: Replica,
        proposer: Proposer,
        barrier: ReadBarrier,
        limits: QuotaConfig,
    ) -> QuotaGuard {
        let alarm = OwnAlarm::new(
            replica.clone(),
            proposer.clone(),
            barrier.clone(),
            limits.fs.clone(),
            &limits.data_dir,
        );
        let guard = QuotaGuard {
            inner: Arc::new(Inner {
                replica,
                proposer,
                barrier,
                limits,
                size: AtomicU64::new(0),
                unapplied: AtomicU64::new(0),
                charges: Charges::default(),
                disk_room: AtomicU64::new(u64::MAX),
                is_needed: AtomicBool::new(false),
                alarm: Mutex::new(alarm),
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
        if !self.quota_fits(0) {
            Some("its data exceeds --quota-backend-bytes")
        } else if self.inner.replica.disk_space() != DiskSpace::Enough {
            Some("its disk is nearly full")
        } else {
            None
        }
    }

    /// Whether the disk has space for a file of this size in addition to the reserve. Returns true if the
    /// free space is unknown.
    pub fn has_disk_space_for(&self, bytes: u64) -> bool {
        let inner = &*self.inner;
        let wanted = inner.limits.reserve + inner.replica.reader().unsaved_bytes() + bytes;
        inner.limits.free_bytes().map_or(true, |free| free >= wanted)
    }

    /// Rejects a write for which there is no space, and raises the alarm. As in etcd, an alarm that is
    /// already active is checked when the command is proposed. The caller keeps the charge until the write
    /// has finished.
    pub async fn admit(&self, op: &Op) -> Result<Option<Charge<'_>>, Error> {
        let cost = state::quota_cost(op);
        if cost == 0 {
            return Ok(None);
        }
        match self.try_charge(cost) {
            Some(charge) => Ok(Some(charge)),
            // Boxed to keep the future of every write small.
            None => Box::pin(self.admit_when_full(cost)).await.map(Some),
        }
    }

    async fn admit_when_full(&self, cost: u64) -> Result<Charge<'_>, Error> {
        if self.inner.alarm.try_lock().is_err() && self.inner.replica.reader().has_alarm(AlarmType::Nospace) {
            // The holder may be waiting for a quorum.
            return Err(Error::NoSpace);
        }
        // Space may have been freed. After a defragmentation, the next put must not raise the alarm again.
        self.refresh();
        match self.try_charge(cost) {
            Some(charge) => Ok(charge),
            None => self.make_room(cost).await,
        }
    }

    /// Waits for space for `cost`, or else raises the alarm. Fails if the write must be rejected.
    async fn make_room(&self, cost: u64) -> Result<Charge<'_>, Error> {
        let inner = &*self.inner;
        // A member that is short of disk space may be unable to catch up.
        if self.disk_fits(cost) && !own_alarm::is_active(&inner.replica) {
            inner.barrier.wait_linearizable().await?;
            self.refresh();
        }
        let deadline = Instant::now() + MAX_WAIT;
        loop {
            if let Some(charge) = self.try_charge(cost) {
                return Ok(charge);
            }
            let has_alarm = inner.replica.reader().has_alarm(AlarmType::Nospace);
            let is_late = Instant::now() >= deadline;
            if self.fits(cost) && !has_alarm {
                // Only other writes in flight are in the way.
                if is_late {
                    return Err(Error::TooManyRequests);
                }
            } else if has_alarm || is_late || !self.request_space(cost) {
                break;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            self.refresh();
        }
        if self.raise_alarm(cost).await {
            Err(Error::NoSpace)
        } else {
            Ok(inner.charges.add(cost))
        }
    }

    /// Starts freeing space for `cost`. Returns whether there is any to free.
    fn request_space(&self, cost: u64) -> bool {
        let replica = &self.inner.replica;
        let has_garbage = replica.reclaim_garbage();
        (!self.disk_fits(cost) && replica.reclaim_disk_space()) || has_garbage
    }

    fn try_charge(&self, cost: u64) -> Option<Charge<'_>> {
        let inner = &*self.inner;
        let fits = |total| self.fits(total + inner.unapplied.load(Ordering::Relaxed));
        inner.charges.try_add(cost, fits)
    }

    fn fits(&self, charged: u64) -> bool {
        self.disk_fits(charged) && self.quota_fits(charged)
    }

    fn quota_fits(&self, charged: u64) -> bool {
        let size = self.inner.size.load(Ordering::Relaxed) + charged;
        self.inner.limits.quota.is_none_or(|quota| size < quota)
    }

    /// Whether `charged` bytes fit into the disk space found by the last measurement.
    fn disk_fits(&self, charged: u64) -> bool {
        let room = self.inner.disk_room.load(Ordering::Relaxed);
        self.inner.replica.disk_space() == DiskSpace::Enough
            && charged.saturating_mul(WRITES_PER_COMMAND) <= room
    }

    /// Measures the sizes periodically, as other members also admit writes and other processes use the disk.
    /// Frees space while disk space is low. Runs until it is aborted.
    pub async fn measure(self) {
        let inner = &*self.inner;
        loop {
            tokio::time::sleep(REFRESH_INTERVAL).await;
            self.refresh();
            let is_low = inner.replica.disk_space() != DiskSpace::Enough;
            let is_needed =
                is_low && !inner.replica.is_read_replica() && !inner.replica.others_have_disk_space().await;
            inner.is_needed.store(is_needed, Ordering::Relaxed);
            if is_low {
                self.request_space(0);
            }
        }
    }

    /// Raises the alarm when a limit is exceeded, without waiting for a write, and recovers from it. Runs
    /// until it is aborted.
    pub async fn watch(self) {
        let replica = &self.inner.replica;
        let mut recovery = Recovery::new(
            replica.clone(),
            self.inner.limits.quota,
            self.inner.limits.auto_recover,
        );
        loop {
            tokio::time::sleep(REFRESH_INTERVAL).await;
            if replica.disk_space() != DiskSpace::Enough && replica.is_snapshot_waiting_for_entry() {
                // Listing the alarms appends an entry that changes nothing. On failure, the next round
                // retries.
                let _ = self
                    .inner
                    .proposer
                    .propose(Op::Alarm(AlarmRequest::default()))
                    .await;
            }
            let is_needed = self.inner.is_needed.load(Ordering::Relaxed);
            recovery.step(&self.inner.alarm, is_needed).await;
            if !self.fits(0) {
                // There is no write to reject, and the next round retries.
                let _ = self.make_room(0).await;
            }
        }
    }

    /// Measures the sizes.
    fn refresh(&self) {
        let inner = &*self.inner;
        let reader = inner.replica.reader();
        // The stages of a write are measured in order, so that it may count twice, but is never missed.
        let appending = inner.replica.appending_bytes();
        let unapplied = inner.charges.settle(|| {
            let unapplied = inner.replica.unapplied_bytes();
            let size = match inner.limits.quota.filter(|_| inner.limits.auto_recover) {
                Some(quota) => {
                    policy::counted_bytes(reader.size(), reader.store().usage().dead_values, quota)
                }
                None => reader.size(),
            };
            inner.size.store(size, Ordering::Relaxed);
            inner.unapplied.store(unapplied, Ordering::Relaxed);
            unapplied
        });
        let unsaved = reader.unsaved_bytes();
        if inner.limits.reserve == 0 {
            return;
        }
        // If the free space is unknown, it is not checked.
        let Ok(free) = inner.limits.free_bytes() else {
            return;
        };
        let wanted = inner.limits.reserve + unsaved;
        inner
            .disk_room
            .store(free.saturating_sub(wanted), Ordering::Relaxed);
        let half = inner.limits.reserve / 2;
        let floor = half.min(inner.replica.disk_budget().log_floor());
        // The member accepts entries that add data down to this much free space.
        let data_floor = if inner.is_needed.load(Ordering::Relaxed) {
            floor
        } else {
            half
        };
        let space = match free.saturating_sub(unsaved) {
            left if left < floor => DiskSpace::Full,
            left if left < data_floor => DiskSpace::Critical,
            left if left < inner.limits.reserve => DiskSpace::Low,
            _ => DiskSpace::Enough,
        };
        // A burst may pass that level, or the member would lag without ever reporting a full disk. It stops
        // well above the hard floor, because snapshots also take space.
        let burst_floor = data_floor.midpoint(floor);
        let headroom = free.saturating_sub(appending + unapplied + unsaved + burst_floor);
        if inner.replica.set_disk_space(space, headroom) != space {
            self.log_disk_space(space, free);
        }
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
    /// member's own disk. Returns whether writes must be rejected. If raising the alarm fails, the next
    /// request retries.
    async fn raise_alarm(&self, cost: u64) -> bool {
        let mut alarm = self.inner.alarm.lock().await;
        let replica = &self.inner.replica;
        // Space may have been freed during the wait for the lock.
        if self.fits(cost) {
            return false;
        }
        if replica.is_read_replica() {
            return !self.quota_fits(cost);
        }
        if self.quota_fits(cost) && replica.others_have_disk_space().await {
            replica.step_down(TransferReason::LowDisk).await;
            return false;
        }
        if own_alarm::is_active(replica) {
            return true;
        }
        if self.quota_fits(cost) {
            tracing::warn!(
                free_bytes = self.inner.limits.free_bytes().unwrap_or(0),
                reserve_bytes = self.inner.limits.reserve,
                "the disk is nearly full: raising NOSPACE; free some space (see pontoon explain no-space)"
            )
        } else {
            tracing::warn!(
                size_bytes = self.inner.size.load(Ordering::Relaxed),
                quota_bytes = self.quota(),
                "no space: raising NOSPACE; delete keys or compact history (--auto-compaction-retention), or \
                 raise --quota-backend-bytes (see pontoon explain no-space)"
            )
        }
        if let Err(error) = alarm.raise().await {
            tracing::warn!(%error, "cannot raise the alarm yet");
        }
        true
    }
}
