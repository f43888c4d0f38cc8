//! The runtimes of a member, which isolate latency-sensitive work from slow work.
//!
//! A runtime schedules its tasks cooperatively, so each task waits while the others run, and a client's
//! request determines how long its task runs. There are therefore five runtimes, in addition to the threads
//! that write the log, apply entries and send events:
//!
//! | runtime | runs | must not wait for |
//! |---|---|---|
//! | [`ConsensusRuntime`] | openraft, and the connections between members | anything that a client sends |
//! | [`LeaseRuntime`] | batches of lease renewals, the lease clock and expiry | client connections |
//! | the main runtime | client connections, small requests, and the member's own tasks | long reads |
//! | [`LongWork`] | long reads, and the conversion of their results | bulk reads |
//! | `LongWork`'s bulk runtime | bulk reads, which cover a large part of the store ([`ReadSize`]) | |
//!
//! Bulk reads get half of the cores, and an operator can limit them further ([`bulk_throttle`]).
//!
//! Of the peer requests, only Raft's own run on the consensus runtime;
//! [`PeerService`](crate::raft::peer_service::PeerService) hands off the others. The TLS handshakes of peer
//! connections run on two more threads, one for each direction.

pub mod bulk_throttle;

use std::future::{Future, poll_fn};
use std::io;
use std::num::NonZero;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use pontoon_proto::error::Error;
use pontoon_store::state::ReadSize;
use pontoon_store::threads;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::task::JoinSet;
use tokio::time::Instant;

use self::bulk_throttle::{BulkThrottle, timed};
use crate::admission::{Account, Admission, Resource};

/// Reading, converting and sending a larger response counts as bulk work.
pub const BULK_RESPONSE_BYTES: usize = 16 << 20;

/// Runs votes, heartbeats and replication on a dedicated thread. Dropping it cancels its tasks.
pub struct ConsensusRuntime(OwnedRuntime);

/// Renews and expires leases on a dedicated thread. Dropping it cancels its tasks.
///
/// The leader must respond to a renewal within an election timeout of confirming its leadership. On a
/// flooded main runtime, each step of that exchange would wait for every connection.
pub struct LeaseRuntime(OwnedRuntime);

/// Runs long-running client work. Cheap to clone.
#[derive(Clone)]
pub struct LongWork {
    long: Arc<OwnedRuntime>,
    bulk: Arc<OwnedRuntime>,
    throttle: Arc<BulkThrottle>,
}

/// A runtime that can be dropped inside another runtime's task, which must not block on its threads.
struct OwnedRuntime {
    handle: Handle,
    /// `None` if the current runtime is used because there is only one thread.
    runtime: Option<Runtime>,
}

impl OwnedRuntime {
    fn start(name: &str, threads: usize) -> io::Result<OwnedRuntime> {
        if threads::is_single_threaded() {
            return Ok(OwnedRuntime {
                handle: Handle::current(),
                runtime: None,
            });
        }
        let runtime = Builder::new_multi_thread()
            .worker_threads(threads)
            .thread_name(name)
            .enable_all()
            .build()?;
        Ok(OwnedRuntime {
            handle: runtime.handle().clone(),
            runtime: Some(runtime),
        })
    }

    /// Runs a task and waits for its result. If the caller is cancelled first, the task is removed from the
    /// queue.
    async fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, Error> {
        let mut task = JoinSet::new();
        task.spawn_on(work, &self.handle);
        task.join_next().await.and_then(Result::ok).ok_or(Error::Stopped)
    }
}

impl Drop for OwnedRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl ConsensusRuntime {
    /// Starts the consensus thread.
    pub fn start() -> io::Result<Self> {
        OwnedRuntime::start("consensus", 1).map(ConsensusRuntime)
    }

    /// The handle for spawning tasks on this runtime.
    pub fn handle(&self) -> &Handle {
        &self.0.handle
    }
}

impl LeaseRuntime {
    /// Starts the lease thread.
    pub fn start() -> io::Result<Self> {
        OwnedRuntime::start("leases", 1).map(LeaseRuntime)
    }

    /// The handle for spawning tasks on this runtime.
    pub fn handle(&self) -> &Handle {
        &self.0.handle
    }
}

impl LongWork {
    /// Starts one thread per core, as more would only hold more results in memory. Bulk reads get half as
    /// many threads, to leave cores for other work.
    pub fn start(bulk_cpu_percent: u32, admission: &Admission) -> io::Result<Self> {
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        let bulk_threads = (cores / 2).max(1);
        // The second slot of a thread keeps it busy while the next read is woken.
        admission.pool(Resource::Reads).set_capacity(2 * cores as u64);
        admission
            .pool(Resource::BulkReads)
            .set_capacity(bulk_threads as u64);
        // A checksum of the store takes as much memory as a cache.
        admission.pool(Resource::Hashes).set_capacity(1);
        admission
            .pool(Resource::BusyConnections)
            .set_capacity(cores as u64);
        Ok(LongWork {
            long: Arc::new(OwnedRuntime::start("long work", cores)?),
            bulk: Arc::new(OwnedRuntime::start("bulk reads", bulk_threads)?),
            throttle: Arc::new(BulkThrottle::new(cores, bulk_cpu_percent)),
        })
    }

    /// Runs a task on the long-work runtime, and waits for its result.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, Error> {
        self.long.run(work).await
    }

    /// Runs a read on the runtime for its size class, when it is the turn of its client.
    pub async fn read<T: Send + 'static>(
        &self,
        account: &Account,
        size: ReadSize,
        read: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, Error> {
        let (runtime, threads) = match size {
            ReadSize::Short => return Ok(read.await),
            ReadSize::Long => (&self.long, Resource::Reads),
            ReadSize::Bulk => (&self.bulk, Resource::BulkReads),
        };
        let slot = account.read_slot(threads).await?;
        let throttle = (size == ReadSize::Bulk).then(|| self.throttle.clone());
        let in_slot = async move {
            let began = Instant::now();
            let result = match throttle {
                // The pause is within the slot, so that it also holds back the other bulk reads.
                Some(throttle) => throttled(&throttle, read).await,
                None => read.await,
            };
            slot.release(began.elapsed());
            result
        };
        runtime.run(in_slot).await
    }

    /// Runs one slice of the work on a response of `len` bytes. If that is bulk work, a pause follows.
    pub async fn run_slice<T: Send + 'static>(
        &self,
        len: usize,
        slice: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        let (done, took) = self.run(async { timed(slice) }).await?;
        if len > BULK_RESPONSE_BYTES {
            self.throttle.pause_task(took).await;
        }
        Ok(done)
    }

    pub fn throttle(&self) -> &BulkThrottle {
        &self.throttle
    }

    /// Spawns a task on the long-work runtime.
    pub fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.long.handle.spawn(work.boxed());
    }
}

/// Runs bulk work, and then pauses for the CPU time that it has used.
async fn throttled<T>(throttle: &BulkThrottle, work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    let mut used = Duration::ZERO;
    let result = poll_fn(|cx| {
        let (poll, took) = timed(|| work.as_mut().poll(cx));
        used += took;
        poll
    })
    .await;
    throttle.pause_task(used).await;
    result
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::FutureExt;
    use parking_lot::RwLock;

    use super::*;

    #[test]
    fn bulk_reads_do_not_block_others_and_cancel_on_drop() {
        const READS: usize = 1000;
        let caller = Builder::new_current_thread().enable_time().build().unwrap();
        let admission = Arc::default();
        let work = LongWork::start(100, &admission).unwrap();
        let account = Account::open(&admission, "client");
        let is_served = |size| {
            let read = async {
                tokio::time::timeout(Duration::from_secs(30), work.read(&account, size, async {})).await
            };
            caller.block_on(read).is_ok()
        };
        let gate = Arc::new(RwLock::new(()));
        let begun = Arc::new(AtomicUsize::new(0));
        let closed = gate.write();
        let mut waiting = Vec::new();
        for _ in 0..READS {
            let gate = gate.clone();
            let begun = begun.clone();
            let mut read = Box::pin(work.read(&account, ReadSize::Bulk, async move {
                begun.fetch_add(1, Ordering::SeqCst);
                drop(gate.read());
            }));
            assert!(read.as_mut().now_or_never().is_none());
            waiting.push(read);
        }
        assert!(is_served(ReadSize::Short) && is_served(ReadSize::Long));
        drop((waiting, closed));
        assert!(is_served(ReadSize::Bulk));
        assert!(begun.load(Ordering::SeqCst) <= work.bulk.handle.metrics().num_workers());
    }
}
