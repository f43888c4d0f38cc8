//! The thread that writes applied state to the engine in the background.
//!
//! It alternates between four jobs: committing what was published since the last commit, repairing damaged
//! blocks, collecting garbage after a compaction, and copying a slice of a running defragmentation. Only this
//! thread modifies the engine, so the jobs need no locks against each other, and none of them blocks reads or
//! apply. It sleeps while there is no work.

use std::sync::Arc;
use std::time::{Duration, Instant};

use pontoon_store::state::{GcPace, Persister};
use pontoon_store::storage;
use pontoon_store::threads::{Thread, timeout};
use tokio::sync::Notify;

use super::background_throttle::BackgroundThrottle;
use super::collector::Collector;
use super::defragmenter::Defragmenter;
use crate::metrics::Metrics;
use crate::raft::fatal_error::FatalErrorSignal;
use crate::raft::resources::disk_space::Disk;

/// Pause between two commits, so that one transaction covers many entries.
const COMMIT_INTERVAL: Duration = Duration::from_millis(200);
/// The longest sleep. Garbage can also become collectable without a notification, as when a disk has space again.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// The longest that a garbage collection is deferred, so that deleted secrets do not stay in the store.
const MAX_GC_DELAY: Duration = Duration::from_hours(24);

/// Owns the thread.
pub struct PersistThread {
    persister: Arc<Persister>,
    wake: Arc<Notify>,
    failure: FatalErrorSignal,
    /// `None` once it was stopped.
    thread: Option<Thread>,
}

impl PersistThread {
    pub fn start(
        persister: Persister,
        defragmenter: Defragmenter,
        disk: Arc<Disk>,
        failure: FatalErrorSignal,
        metrics: Arc<Metrics>,
    ) -> Self {
        let persister = Arc::new(persister);
        let wake = Arc::<Notify>::default();
        let thread = {
            let persister = persister.clone();
            let wake = wake.clone();
            let failure = failure.clone();
            Thread::start("save", async move {
                if let Err(error) = run(&persister, &defragmenter, &disk, &metrics, &wake).await {
                    report(&failure, &error);
                }
            })
        };
        PersistThread {
            persister,
            wake,
            failure,
            thread: Some(thread.expect("failed to spawn the persist thread")),
        }
    }

    /// The memory for applied changes that have not been written to the engine.
    pub fn unpersisted_bytes(&self) -> usize {
        self.persister.unsaved_memory()
    }

    /// Blocks while more than `limit` applied bytes are unpersisted.
    pub fn wait_below(&self, limit: usize) {
        while self.unpersisted_bytes() > limit && !self.has_ended() {
            // End the pause between commits, because apply cannot continue before the next one.
            self.wake.notify_one();
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Whether the thread has exited. It exits on its own only after a failure.
    fn has_ended(&self) -> bool {
        self.thread.as_ref().is_none_or(Thread::has_ended)
    }

    /// Stops the thread without waiting, when another state replaces this one. Unpersisted data is discarded.
    pub fn abandon(&mut self) {
        self.thread.take().into_iter().for_each(Thread::abandon);
    }

    /// Stops the thread, and persists the remaining data.
    pub fn stop(&mut self) {
        let has_failed = self.has_ended();
        self.thread.take().into_iter().for_each(Thread::stop);
        // A thread that has exited on its own has already reported a failure of the engine.
        if !has_failed && let Err(error) = self.persister.save() {
            report(&self.failure, &error);
        }
    }
}

fn report(failure: &FatalErrorSignal, error: &storage::Error) {
    failure.report(format!("cannot persist the applied state: {error}"));
}

async fn run(
    persister: &Persister,
    defragmenter: &Defragmenter,
    disk: &Arc<Disk>,
    metrics: &Metrics,
    wake: &Notify,
) -> storage::Result<()> {
    let mut throttle = BackgroundThrottle::new();
    let store = persister.store();
    let collector = Collector { persister, disk };
    let mut gc_revision = store.gc_revision();
    let mut collected_at = Instant::now();
    loop {
        let began = Instant::now();
        if store.gc_revision() != gc_revision {
            gc_revision = store.gc_revision();
            collected_at = began;
        } else if began - collected_at > MAX_GC_DELAY {
            store.request_gc(GcPace::Gentle);
        }
        // No other task requests this while the log is replayed.
        if disk.is_low() && store.has_garbage() {
            store.request_gc(GcPace::Full);
        }

        let has_saved = persister.save()?;
        if has_saved {
            metrics.backend_commits.observe(began.elapsed());
        }
        persister.repair_step()?;
        if has_saved {
            // Bypass the throttle, so that collection keeps up with steady writes.
            collector.collect_files()?;
        }

        // A client is waiting for the defragmentation, so it takes priority over garbage collection.
        let is_defragmenting =
            collect_before_defragmenting(collector, defragmenter)? || defragmenter.step(persister, disk)?;
        let may_collect = !is_defragmenting && throttle.remaining_pause().is_zero();
        let has_more_garbage = may_collect && collect_garbage_slice(collector, metrics, &mut throttle)?;
        if is_defragmenting || has_more_garbage {
            // Yield, so that the thread can be stopped here.
            tokio::task::yield_now().await;
            continue;
        }

        // With work left, pause only briefly. Otherwise sleep, so that an idle member rarely wakes up.
        let has_work = has_saved
            || !throttle.remaining_pause().is_zero()
            || defragmenter.is_requested()
            || store.is_repairing()
            || store.is_gc_pending()
            || disk.is_low();
        if !has_work {
            tokio::select! {
                biased;
                () = persister.wait_for_work() => {}
                () = defragmenter.wait_for_request() => {}
                () = tokio::time::sleep(IDLE_INTERVAL) => {}
            }
            throttle.record_idle();
            continue;
        }
        // The throttle limits only garbage collection, so its pause must not delay the next commit.
        let pause = match throttle.remaining_pause() {
            Duration::ZERO => COMMIT_INTERVAL,
            remaining => remaining.min(COMMIT_INTERVAL),
        };
        let _ = timeout(pause, wake.notified()).await;
    }
}

/// One slice of the collection that precedes a defragmentation, which would otherwise copy compacted versions.
/// Returns whether there is more.
fn collect_before_defragmenting(
    collector: Collector<'_>,
    defragmenter: &Defragmenter,
) -> storage::Result<bool> {
    let persister = collector.persister;
    if !defragmenter.is_requested() || persister.is_defragmenting() {
        return Ok(false);
    }
    persister.store().request_gc(GcPace::Gentle);
    collector.collect_versions()
}

/// One slice of garbage collection. Returns whether there is more.
fn collect_garbage_slice(
    collector: Collector<'_>,
    metrics: &Metrics,
    throttle: &mut BackgroundThrottle,
) -> storage::Result<bool> {
    let began = Instant::now();
    let persister = collector.persister;
    let more = collector.collect_slice()?;
    metrics.versions_reclaimed.add(persister.take_reclaimed());
    if more {
        throttle.record_slice(began.elapsed(), persister.take_gc_pace())
    } else {
        throttle.record_idle()
    }
    Ok(more)
}
