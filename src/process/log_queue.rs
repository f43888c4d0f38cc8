//! The queues between the threads that log and the outputs of the log.
//!
//! A write to a pipe, a terminal or a file can block forever. So logging only adds the line to a queue, and
//! each output has its own queue and its own thread. A line is dropped and counted if the queue is full, or
//! if the output fails.
//!
//! Queued lines are lost with the process, so call [`flush`] before every exit, abort and `exec`.

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};

/// The size of each queue: several thousand lines. A longer line is accepted only by an empty queue.
const MAX_BYTES: usize = 1 << 20;
/// The limits of [`LogQueue::push_last`] and [`flush`]. Together, they delay an exit by at most a second.
const ORDERING_TIMEOUT: Duration = Duration::from_millis(200);
const FLUSH_TIMEOUT: Duration = Duration::from_millis(800);

static QUEUES: Mutex<Vec<Arc<LogQueue>>> = Mutex::new(Vec::new());
static BEFORE_FLUSH: OnceLock<fn()> = OnceLock::new();
static DROPPED_LINES: AtomicU64 = AtomicU64::new(0);

/// The lines that wait for one output.
#[derive(Default)]
pub struct LogQueue {
    state: Mutex<State>,
    has_lines: Condvar,
    is_drained: Condvar,
    has_written: Condvar,
}

#[derive(Default)]
struct State {
    lines: VecDeque<Box<[u8]>>,
    /// Includes the line that is being written.
    bytes: usize,
    /// The lines that were dropped since the last report.
    dropped: u64,
    /// The number of lines that were queued so far, and that were passed to the output.
    queued: u64,
    written: u64,
    /// The number of the last line that the output refused.
    last_failed: u64,
}

impl State {
    fn count_dropped_line(&mut self) {
        self.dropped += 1;
        DROPPED_LINES.fetch_add(1, Ordering::Relaxed);
    }
}

impl LogQueue {
    /// Creates a queue that [`flush`] waits for.
    pub fn register() -> Arc<LogQueue> {
        let queue = Arc::<LogQueue>::default();
        QUEUES.lock().push(queue.clone());
        queue
    }

    /// Adds a line, or drops it if the queue is full. Never waits for the output.
    pub fn push(&self, line: &[u8]) {
        let mut state = self.state.lock();
        if state.lines.is_empty() || state.bytes + line.len() <= MAX_BYTES {
            self.enqueue(&mut state, line);
        } else {
            state.count_dropped_line();
        }
    }

    /// Adds the reason for an exit, even to a full queue. The other queues are drained first, because their
    /// outputs may lead to the same file.
    pub fn push_last(&self, text: &[u8]) {
        let deadline = Instant::now() + ORDERING_TIMEOUT;
        for other in queues()
            .iter()
            .filter(|other| !std::ptr::eq(other.as_ref(), self))
        {
            other.wait_until_drained(deadline);
        }
        self.enqueue(&mut self.state.lock(), text);
    }

    /// Adds text even to a full queue, and waits until it is written. Returns false if that may have failed.
    pub fn push_and_wait(&self, text: &[u8]) -> bool {
        let mut state = self.state.lock();
        self.enqueue(&mut state, text);
        let number = state.queued;
        self.has_written
            .wait_while(&mut state, |state| state.written < number);
        state.last_failed < number
    }

    fn enqueue(&self, state: &mut State, line: &[u8]) {
        state.queued += 1;
        state.bytes += line.len();
        state.lines.push_back(line.into());
        self.has_lines.notify_one();
    }

    /// Waits for a line, and passes it to `write`. If the output has caught up after dropping lines, also
    /// passes their number to `report`, which may log.
    pub fn write_next(&self, write: impl FnOnce(&[u8]) -> io::Result<()>, report: impl FnOnce(u64)) {
        let mut state = self.state.lock();
        let line = loop {
            match state.lines.pop_front() {
                Some(line) => break line,
                None => self.has_lines.wait(&mut state),
            }
        };
        let result = MutexGuard::unlocked(&mut state, || write(&line));
        state.written += 1;
        self.has_written.notify_all();
        if result.is_err() {
            state.last_failed = state.written;
            state.count_dropped_line();
        } else if state.lines.is_empty() && state.dropped > 0 {
            let dropped = std::mem::take(&mut state.dropped);
            MutexGuard::unlocked(&mut state, || report(dropped));
        }
        state.bytes -= line.len();
        if state.bytes == 0 {
            self.is_drained.notify_all();
        }
    }

    fn wait_until_drained(&self, deadline: Instant) {
        let mut state = self.state.lock();
        self.is_drained
            .wait_while_until(&mut state, |state| state.bytes > 0, deadline);
    }
}

/// Waits until the queued lines are written, but gives up on outputs that are stalled.
pub fn flush() {
    BEFORE_FLUSH.get().inspect(|flush_source| flush_source());
    let deadline = Instant::now() + FLUSH_TIMEOUT;
    for queue in queues() {
        queue.wait_until_drained(deadline);
    }
}

/// Makes [`flush`] begin with a source of lines that has a queue of its own.
pub fn before_flush(flush_source: fn()) {
    BEFORE_FLUSH.get_or_init(|| flush_source);
}

/// The lines that were dropped since the start, summed over all outputs.
pub fn dropped_lines() -> u64 {
    DROPPED_LINES.load(Ordering::Relaxed)
}

/// Returns a copy, so that two threads can wait at the same time.
fn queues() -> Vec<Arc<LogQueue>> {
    QUEUES.lock().clone()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the lengths of the written lines, and the reports.
    fn drain(queue: &LogQueue) -> (Vec<usize>, Vec<u64>) {
        let mut lengths = Vec::new();
        let mut reports = Vec::new();
        while queue.state.lock().bytes > 0 {
            let write = |line: &[u8]| {
                lengths.push(line.len());
                Ok(())
            };
            queue.write_next(write, |dropped| reports.push(dropped));
        }
        (lengths, reports)
    }

    #[test]
    fn full_queue_drops_new_lines_but_keeps_the_last_message() {
        let queue = LogQueue::default();
        for length in [MAX_BYTES - 10, 11, 10, 1] {
            queue.push(&vec![b'x'; length]);
        }
        queue.push_last(b"failed\n");
        assert_eq!(drain(&queue), (vec![MAX_BYTES - 10, 10, 7], vec![2]));
        queue.push(&vec![b'x'; MAX_BYTES + 1]);
        assert_eq!(drain(&queue), (vec![MAX_BYTES + 1], vec![]));
    }

    #[test]
    fn failed_writes_are_reported_after_the_next_success() {
        let queue = LogQueue::default();
        for _ in 0..3 {
            queue.push(b"lost\n");
            queue.write_next(
                |_| Err(io::ErrorKind::StorageFull.into()),
                |_| panic!("reported too early"),
            );
        }
        queue.push(b"ok\n");
        assert_eq!(drain(&queue), (vec![3], vec![3]));
    }
}
