//! The audit log: who changed users, roles, members or alarms, who read which keys, and who was refused.
//!
//! While a request is handled, its methods add what it touches to its [`Trail`]. Once the outcome is known, the
//! trail becomes [`Event`]s. [`record`] passes each event to the [`Queue`] of every output, and never waits.
//! The [`buffer`] of a queue decides what is kept if events arrive faster than they are written.
//!
//! An event is logged once, by the member that handled the request. Logging it during apply would repeat it at every
//! replay, and omit it on a member that receives a snapshot. No event has a field for a value, a password or a token.

mod buffer;
mod event;
mod prefixes;
mod trail;

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard, RwLock};

use self::buffer::Buffer;
pub use self::event::{Event, Object, Outcome};
pub use self::prefixes::Prefixes;
pub use self::trail::Trail;

/// Lines are passed to an output in pieces of about this size.
const PIECE_BYTES: usize = 32 << 10;
/// How long an exit waits for a stalled output.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(300);

static QUEUES: RwLock<Vec<Arc<Queue>>> = RwLock::new(Vec::new());

pub fn record(event: Event) {
    let now = Instant::now();
    for queue in QUEUES.read().iter() {
        queue.state.lock().buffer.add(event.clone(), now);
        queue.has_events.notify_one();
    }
}

/// Waits until all events are written, including the counts, but gives up on outputs that are stalled.
pub fn flush() {
    let deadline = Instant::now() + FLUSH_TIMEOUT;
    for queue in QUEUES.read().iter() {
        // A panic may have happened under the lock.
        let Some(mut state) = queue.state.try_lock_until(deadline) else {
            continue;
        };
        state.buffer.end_window();
        queue.has_events.notify_one();
        let is_busy = |state: &mut State| state.is_writing || state.buffer.has_lines();
        queue.is_drained.wait_while_until(&mut state, is_busy, deadline);
    }
}

/// The events that wait for one output.
#[derive(Default)]
pub struct Queue {
    state: Mutex<State>,
    has_events: Condvar,
    is_drained: Condvar,
}

#[derive(Default)]
struct State {
    buffer: Buffer,
    is_writing: bool,
}

impl Queue {
    /// Creates a queue that receives all events from now on.
    pub fn register() -> Arc<Queue> {
        let queue = Arc::<Queue>::default();
        QUEUES.write().push(queue.clone());
        queue
    }

    /// Waits for events, and passes their lines to `write`, which returns whether it has succeeded.
    pub fn write_next(&self, member: &str, mut write: impl FnMut(&[u8]) -> bool) {
        let mut state = self.state.lock();
        let events = loop {
            let events = state.buffer.take(Instant::now());
            match state.buffer.window_end() {
                _ if !events.is_empty() => break events,
                Some(end) => drop(self.has_events.wait_until(&mut state, end)),
                None => self.has_events.wait(&mut state),
            }
        };
        state.is_writing = true;
        let mut events = events.into_iter().peekable();
        while let Some(since) = events.peek().map(|first| first.time) {
            let failed_count = MutexGuard::unlocked(&mut state, || {
                let mut text = Vec::new();
                let mut count = 0;
                while let Some(event) = events.next_if(|_| text.len() < PIECE_BYTES) {
                    event.write_line(member, &mut text);
                    count += event.count;
                }
                (!write(&text)).then_some(count)
            });
            if let Some(count) = failed_count {
                state.buffer.record_loss(count, since, Instant::now());
            }
        }
        state.is_writing = false;
        self.is_drained.notify_all();
    }
}
