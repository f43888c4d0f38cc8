//! Reads of the published state.
//!
//! A [`Reader`] does not enforce linearizability. For a linearizable read, the server first waits until this
//! member has applied the read index (`server/read_barrier.rs`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arc_swap::ArcSwap;
use bytes::{Bytes, BytesMut};
use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::{
    AlarmMember, AlarmType, RangeRequest, RangeResponse, TxnRequest, TxnResponse,
};
use pontoon_proto::pb::pontoon::command::MemberRecord;
use pontoon_proto::pb::pontoon::command::command::Op;

use super::auth::Auth;
use super::counts::OpCounts;
use super::outcome::{Lease, header};
use super::range::ReadError;
use super::range::chunks::RangeChunks;
use super::range::read_size::{self, ReadSize};
use super::{alarm, cluster, feature_level, lease, range, txn};
use crate::mvcc::{CacheUsage, GcPace, ReadBudget, Store, Versions, View};
use crate::storage::{self, keys};

/// Reads the published state. Cheap to clone, and remains valid when a snapshot is installed.
#[derive(Clone)]
pub struct Reader {
    pub(super) current: Arc<ArcSwap<Store>>,
    pub(super) auth: Arc<ArcSwap<Auth>>,
    pub(super) refuses_clients: Arc<AtomicBool>,
    pub(super) budget: ReadBudget,
}

impl Reader {
    /// Returns a reader whose reads fail with [`Error::ResponseTooLarge`] when they exceed `budget`. The
    /// budget applies to each read separately.
    pub fn with_budget(&self, budget: ReadBudget) -> Reader {
        Reader {
            budget,
            ..self.clone()
        }
    }

    /// Returns a view of the store at the current revision, which stays pinned while the view exists.
    pub fn view(&self) -> View {
        self.current.load_full().view().with_budget(self.budget)
    }

    /// Returns the users and roles. Call this after taking the view to be authorized, so that the permissions
    /// are at least as new as the data.
    pub fn auth(&self) -> Arc<Auth> {
        self.auth.load_full()
    }

    pub fn is_auth_enabled(&self) -> bool {
        self.auth.load().enabled()
    }

    pub fn revision(&self) -> i64 {
        self.current.load().published_revision()
    }

    /// The compacted revision, or −1 before any compaction. Older revisions cannot be read.
    pub fn compacted(&self) -> i64 {
        self.view().compacted()
    }

    /// Returns the initial size class of a range request.
    pub fn range_size(&self, request: &RangeRequest) -> ReadSize {
        read_size::of_range(&self.current.load(), request)
    }

    /// Returns the initial size class of a read-only transaction.
    pub fn txn_size(&self, request: &TxnRequest) -> ReadSize {
        read_size::of_txn(&self.current.load(), request)
    }

    /// Reads a range. The response's header has only the revision.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse, ReadError> {
        self.check_readable()?;
        let view = self.view();
        let at = range::revision_of(request, &view)?;
        let mut response = range::range(&view, request, at)?;
        response.header = header(view.revision());
        Ok(response)
    }

    /// Like [`range`](Self::range), but appends the encoded key-value pairs to `kvs` instead of returning them.
    pub fn encoded_range(
        &self,
        request: &RangeRequest,
        kvs: &mut BytesMut,
    ) -> Result<RangeResponse, ReadError> {
        self.check_readable()?;
        let view = self.view();
        let at = range::revision_of(request, &view)?;
        let mut response = range::encode_range(&view, request, at, kvs)?;
        response.header = header(view.revision());
        Ok(response)
    }

    /// Reads a range as a stream of responses. The request must satisfy
    /// [`is_in_key_order`](super::is_in_key_order).
    pub fn range_chunks(&self, request: &RangeRequest) -> Result<RangeChunks, ReadError> {
        self.check_readable()?;
        RangeChunks::new(self.clone(), request)
    }

    /// Runs a read-only transaction. The operations are counted even if it is rejected.
    pub fn read_txn(&self, request: &TxnRequest) -> (Result<TxnResponse, ReadError>, OpCounts) {
        let mut counts = OpCounts::default();
        let result = match self.check_readable() {
            Ok(()) => txn::read_txn(&self.view(), request, &mut counts),
            Err(error) => Err(error.into()),
        };
        counts.end_pass();
        (result, counts)
    }

    /// Makes all later reads and writes of keys fail, because this state is known to be wrong. The error
    /// makes clients try another member.
    pub fn refuse_clients(&self) {
        self.refuses_clients.store(true, Ordering::Relaxed);
    }

    /// Fails after [`Reader::refuse_clients`].
    pub fn check_serving(&self) -> Result<(), Error> {
        if self.refuses_clients.load(Ordering::Relaxed) {
            return Err(Error::Stopped);
        }
        Ok(())
    }

    /// Rejects reads of a wrong state, and while the CORRUPT alarm is active.
    pub fn check_readable(&self) -> Result<(), Error> {
        self.check_serving()?;
        if self.has_alarm(AlarmType::Corrupt) {
            Err(Error::Corrupt)
        } else {
            Ok(())
        }
    }

    /// Computes a checksum of everything that is readable at `revision` (0 means the current revision).
    /// Returns the checksum, the compacted revision and the revision that was hashed.
    pub fn hash_kv(&self, revision: i64) -> Result<(u32, i64, i64), ReadError> {
        let view = self.view();
        let request = RangeRequest {
            revision,
            ..RangeRequest::default()
        };
        let at = range::revision_of(&request, &view)?;
        Ok((view.hash(at)?, view.compacted(), at))
    }

    /// Computes a checksum of the whole replicated state: keys, values, earlier versions and unversioned
    /// records. The result is never 0.
    pub fn hash(&self) -> Result<u32, ReadError> {
        let view = self.view();
        let mut crc = view.hash(view.revision())?;
        for range in keys::records() {
            for (key, value) in self.current.load().records(range) {
                crc = crc32c::crc32c_append(crc32c::crc32c_append(crc, &key), &value);
            }
        }
        Ok(crc.max(1))
    }

    /// The feature level of the cluster.
    pub fn feature_level(&self) -> u32 {
        feature_level::current(&self.current.load())
    }

    /// Returns all alarms, sorted by type and then by member.
    pub fn alarms(&self) -> Vec<AlarmMember> {
        alarm::alarms(&self.current.load())
    }

    pub fn has_alarm(&self, alarm: AlarmType) -> bool {
        alarm::is_active(&self.current.load(), alarm)
    }

    /// Rejects a command that an active alarm forbids, or that needs a damaged value. Called before the
    /// command is proposed.
    pub fn admit(&self, op: &Op) -> Result<(), Error> {
        if alarm::accesses_keys(op) {
            self.check_serving()?;
        }
        alarm::admit_proposal(&self.current.load(), op)?;
        self.check_needed_values(op)
    }

    /// Returns all members, sorted by id.
    pub fn members(&self) -> Vec<MemberRecord> {
        cluster::members(&self.current.load())
    }

    /// Returns all leases, sorted by id.
    pub fn leases(&self) -> storage::Result<Vec<Lease>> {
        lease::all(&self.current.load())
    }

    /// Returns the keys attached to a lease, in key order, and the revision at which they were read, which
    /// may not be published yet. Returns `None` while a command is partly applied.
    pub fn lease_keys(&self, lease: i64) -> Option<(Vec<Bytes>, i64)> {
        self.current.load().lease_keys(lease)
    }

    /// The first key of a lease that is not less than `from`.
    pub fn next_lease_key(&self, lease: i64, from: &[u8]) -> Option<Bytes> {
        self.current.load().next_lease_key(lease, from)
    }

    pub fn is_removed(&self, id: u64) -> bool {
        cluster::is_removed(&self.current.load(), id)
    }

    /// Whether the cluster has ever removed a member.
    pub fn has_removed_members(&self) -> bool {
        !self
            .current
            .load()
            .records(crate::storage::keys::removed_members())
            .is_empty()
    }

    /// The size on disk, plus the bytes that are applied but not persisted yet.
    pub fn size(&self) -> u64 {
        // In this order, data that is written in between counts twice instead of not at all.
        self.unsaved_bytes() + self.size_on_disk()
    }

    /// An estimate of the memory that keys, versions, leases, users and roles take, without the caches. Takes no
    /// lock.
    pub fn footprint(&self) -> u64 {
        self.current.load().footprint() + self.auth.load().footprint()
    }

    /// The part of [`size`](Self::size) that counts toward NOSPACE. It excludes the tombstones at the compacted
    /// revision, which cannot be removed until another write has succeeded.
    pub fn quota_size(&self) -> u64 {
        let exempt = self.current.load().compacted_tombstones();
        self.size().saturating_sub(exempt.stored_bytes)
    }

    /// Like [`quota_size`](Self::quota_size), for the [`footprint`](Self::footprint).
    pub fn quota_footprint(&self) -> u64 {
        let exempt = self.current.load().compacted_tombstones();
        self.footprint().saturating_sub(exempt.footprint)
    }

    /// An estimate of the [`size`](Self::size) after a defragmentation.
    pub fn size_in_use(&self) -> u64 {
        let usage = self.current.load().usage();
        // sled's files are about half as large again as their contents, even when they are new.
        let stored = usage.live_bytes() + usage.tree / 2;
        stored.max(self.logical_size()).min(self.size())
    }

    /// Total size of the keys and values of all retained versions.
    pub fn logical_size(&self) -> u64 {
        self.current.load().logical_bytes().min(self.size())
    }

    /// Bytes applied but not persisted yet.
    pub fn unsaved_bytes(&self) -> u64 {
        self.current.load().unsaved_bytes() as u64
    }

    /// The size on disk in bytes, or 0 if the engine fails to report it.
    fn size_on_disk(&self) -> u64 {
        self.current.load().size_on_disk().unwrap_or(0)
    }

    /// The revision up to which this member has collected garbage.
    pub fn gc_revision(&self) -> i64 {
        self.current.load().gc_revision()
    }

    /// Requests that the persist thread collect garbage at least at this pace. A caller that waits for the
    /// collection must keep repeating the request.
    pub fn request_gc(&self, pace: GcPace) {
        self.current.load().request_gc(pace);
    }

    /// Whether garbage collection can free space.
    pub fn has_garbage(&self) -> bool {
        self.current.load().has_garbage()
    }

    /// The current store, for [repairs](crate::mvcc::repair). An installed snapshot replaces it.
    pub fn store(&self) -> Arc<Store> {
        self.current.load_full()
    }

    /// Returns the current size of each of the store's caches.
    pub fn cache_usage(&self) -> CacheUsage {
        self.current.load().cache_usage()
    }

    /// Number of open views.
    pub fn open_views(&self) -> usize {
        self.current.load().open_views()
    }

    /// The number of keys that currently exist.
    pub fn key_count(&self) -> usize {
        self.current.load().key_count()
    }
}
