//! The thread that writes the engine behind apply.
//!
//! It takes turns at three jobs: commit what was published since the last commit, collect garbage that a
//! compaction left, and copy a slice of a running defragmentation. As only this thread changes the engine,
//! the jobs need no locks against each other, and none of them holds up reads or apply.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::Notify;

use super::background_throttle::BackgroundThrottle;
use super::defragmenter::Defragmenter;
use crate::metrics::Metrics;
use crate::raft::fatal_error::FatalErrorSignal;
use crate::state::Persister;
use crate::threads::{Thread, timeout};

/// Pause between two commits, so that one transaction covers many entries.
const COMMIT_INTERVAL: Duration = Duration::from_millis(200);
/// Compacted versions that one slice of garbage collection visits.
const GC_SLICE: usize = 1024;

/// Owns the thread.
pub struct PersistThread {
    persister: Arc<Persister>,
    wake: Arc<Notify>,
    failure: FatalErrorSignal,
    /// `None` once it was stopped.
    thread: Option<Thread>,
}

impl PersistThread {
    /// Starts the thread.
    pub fn start(
        persister: Persister,
        defragmenter: Defragmenter,
        failure: FatalErrorSignal,
        metrics: Arc<Metrics>,
    ) -> Self {
        let (persister, wake) = (Arc::new(persister), Arc::<Notify>::default());
        let thread = {
            let (persister, wake, failure) = (persister.clone(), wake.clone(), failure.clone());
            Thread::start("save", async move {
                if let Err(error) = run(&persister, &defragmenter, &metrics, &wake).await {
                    report(&failure, &error);
                }
            })
        };
        PersistThread {
            persister,
            wake,
            failure,
            thread: Some(thread.expect("the system has room for one more thread at start")),
        }
    }

    /// Applied bytes that are not in the engine.
    pub fn unpersisted_bytes(&self) -> usize {
        self.persister.unsaved_bytes()
    }

    /// Waits while more than `limit` applied bytes are not in the engine.
    pub fn wait_below(&self, limit: usize) {
        while self.unpersisted_bytes() > limit && !self.has_ended() {
            self.wake.notify_one();
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Whether the thread has ended, which it does by itself only after a failure.
    fn has_ended(&self) -> bool {
        self.thread.as_ref().is_none_or(Thread::has_ended)
    }

    /// Ends the thread without waiting for it, as another state replaces this one. What is not persisted is lost.
    pub fn abandon(&mut self) {
        self.thread.take().into_iter().for_each(Thread::abandon);
    }

    /// Ends the thread, and persists what is left.
    pub fn stop(&mut self) {
        let has_failed = self.has_ended();
        self.thread.take().into_iter().for_each(Thread::stop);
        if !has_failed && let Err(error) = self.persister.save() {
            report(&self.failure, &error);
        }
    }
}

fn report(failure: &FatalErrorSignal, error: &crate::storage::Error) {
    failure.report(format!("cannot persist the applied state: {error}"));
}

async fn run(
    persister: &Persister,
    defragmenter: &Defragmenter,
    metrics: &Metrics,
    wake: &Notify,
) -> Result<(), crate::storage::Error> {
    let mut throttle = BackgroundThrottle::new();
    loop {
        let began = Instant::now();
        let has_saved = persister.save()?;
        if has_saved {
            metrics.backend_commits.observe(began.elapsed());
        }
        let can_collect = defragmenter.can_collect_garbage();
        if has_saved && can_collect {
            // Regardless of the throttle, so that collection keeps up with steady writes.
            persister.collect_garbage()?;
        }
        // A client waits for the defragmentation, so it comes before garbage collection.
        if defragmenter.step(persister)?
            || can_collect
                && throttle.remaining_pause().is_zero()
                && collect_garbage_slice(persister, metrics, &mut throttle)?
        {
            // Here it may be stopped.
            tokio::task::yield_now().await;
            continue;
        }
        let pause = match throttle.remaining_pause() {
            Duration::ZERO => COMMIT_INTERVAL,
            remaining => remaining.min(COMMIT_INTERVAL),
        };
        let _ = timeout(pause, wake.notified()).await;
    }
}

/// One slice of garbage collection. Returns whether there is more.
fn collect_garbage_slice(
    persister: &Persister,
    metrics: &Metrics,
    throttle: &mut BackgroundThrottle,
) -> Result<bool, crate::storage::Error> {
    let began = Instant::now();
    // Both, as an engine whose garbage waits for the end of a long collection grows meanwhile.
    let (versions, files) = (persister.gc_step(GC_SLICE)?, persister.collect_garbage()?);
    let more = versions || files;
    metrics.versions_reclaimed.add(persister.take_reclaimed());
    match more {
        true => throttle.record_slice(began.elapsed(), persister.take_gc_pace()),
        false => throttle.record_idle(),
    }
    Ok(more)
}
