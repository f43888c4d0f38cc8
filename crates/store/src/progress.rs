//! The progress of operations whose duration grows with the store: startup, snapshots, backups and restores.
//!
//! An operation only counts bytes, so the layers that have no clock can report too. A [`Reporter`] samples
//! the counts, and ignores operations that end within one interval. Like the log, the reports belong to the
//! process.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytesize::ByteSize;
use parking_lot::Mutex;

use super::threads::Thread;

const INTERVAL: Duration = Duration::from_secs(3);

static OPERATIONS: Mutex<Operations> = Mutex::new(Operations::new());

fn with_operations<T>(access: impl FnOnce(&mut Operations) -> T) -> T {
    access(&mut OPERATIONS.lock())
}

/// A running operation, which ends when this is dropped.
pub struct Progress(Arc<AtomicU64>);

impl Progress {
    /// `total_bytes` may be an estimate. It is 0 for a wait whose progress is unknown.
    pub fn start(operation: &'static str, total_bytes: u64) -> Progress {
        with_operations(|all| all.start(operation, total_bytes))
    }

    pub fn advance(&self, bytes: usize) {
        self.0.fetch_add(bytes as u64, Ordering::Relaxed);
    }
}

/// The state of one operation.
#[derive(Debug, Clone, Copy)]
pub struct Report {
    operation: &'static str,
    done_bytes: u64,
    total_bytes: u64,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.operation)?;
        match (100 * self.done_bytes).checked_div(self.total_bytes) {
            Some(percent) => write!(f, ": {}% of {}", percent.min(99), ByteSize(self.total_bytes)),
            None => Ok(()),
        }
    }
}

/// The latest report of an operation that is still running.
pub fn current() -> Option<Report> {
    with_operations(|all| {
        let mut running = all.running.iter().filter(|operation| operation.is_running());
        running
            .rfind(|operation| operation.report.done_bytes > 0)
            .map(|operation| operation.report)
    })
}

/// The time since a long operation last advanced, if any has.
pub fn since_last_advance() -> Option<Duration> {
    with_operations(|all| all.advanced_at.map(|at| at.elapsed()))
}

/// Reports periodically until it is dropped. It has its own thread, because the operations block theirs.
pub struct Reporter(Option<Thread>);

impl Reporter {
    pub fn start(report: fn(Report)) -> Reporter {
        let thread = Thread::start("progress", async move {
            loop {
                tokio::time::sleep(INTERVAL).await;
                with_operations(|all| all.sample(Instant::now()))
                    .into_iter()
                    .for_each(report);
            }
        });
        // The operations work without reports.
        Reporter(thread.ok())
    }
}

impl Drop for Reporter {
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(Thread::abandon);
    }
}

struct Operations {
    running: Vec<Operation>,
    advanced_at: Option<Instant>,
}

struct Operation {
    done_bytes: Weak<AtomicU64>,
    /// As of the last sample.
    report: Report,
    was_sampled: bool,
}

impl Operation {
    fn is_running(&self) -> bool {
        self.done_bytes.strong_count() > 0
    }
}

impl Operations {
    const fn new() -> Operations {
        Operations {
            running: Vec::new(),
            advanced_at: None,
        }
    }

    fn start(&mut self, operation: &'static str, total_bytes: u64) -> Progress {
        let progress = Progress(Arc::default());
        self.running.retain(Operation::is_running);
        self.running.push(Operation {
            done_bytes: Arc::downgrade(&progress.0),
            report: Report {
                operation,
                done_bytes: 0,
                total_bytes,
            },
            was_sampled: false,
        });
        progress
    }

    /// Returns the operations that have advanced since the last sample, and the waits that have lasted.
    fn sample(&mut self, now: Instant) -> Vec<Report> {
        let mut reports = Vec::new();
        for operation in &mut self.running {
            let Some(done) = operation.done_bytes.upgrade() else {
                continue;
            };
            let report = &mut operation.report;
            let before = std::mem::replace(&mut report.done_bytes, done.load(Ordering::Relaxed));
            if !std::mem::replace(&mut operation.was_sampled, true) {
                continue;
            }
            let has_advanced = report.done_bytes > before;
            if has_advanced {
                self.advanced_at = Some(now);
            }
            if has_advanced || report.total_bytes == 0 {
                reports.push(*report);
            }
        }
        reports
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_long_operations_that_advance_are_reported() {
        let mut all = Operations::new();
        let start = Instant::now();
        let long = all.start("loading", 4096);
        let short = all.start("sending", 4096);
        short.advance(1);
        assert!(all.sample(start).is_empty());
        assert_eq!(all.advanced_at, None);

        drop(short);
        long.advance(1024);
        let reports: Vec<String> = all
            .sample(start + INTERVAL)
            .iter()
            .map(Report::to_string)
            .collect();
        assert_eq!(reports, ["loading: 25% of 4.0 KiB"]);
        assert!(all.sample(start + 2 * INTERVAL).is_empty());
        assert_eq!(all.advanced_at, Some(start + INTERVAL), "a stall is not progress");
    }
}
