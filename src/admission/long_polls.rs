//! Limits the time that a client's connections take out of turn, in one pass of a thread over its ready tasks.
//!
//! A connection waits for its turn only after a long poll. If hundreds become ready together, as when memory is
//! freed, the first poll of each would come before another client's request.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;

/// Ordinary clients rarely reach this, and it is short compared with a request's timeout.
const MAX_TIME_PER_PASS: Duration = Duration::from_millis(30);

/// The duration of each client's long polls.
type Pass = Mutex<BTreeMap<u64, Duration>>;

thread_local! {
    /// Dangles unless the thread's current pass has had a long poll.
    static CURRENT: RefCell<Weak<Pass>> = const { RefCell::new(Weak::new()) };
}

/// Records a long poll that a connection of `client` made out of turn.
pub(super) fn record(client: u64, took: Duration) {
    let pass = CURRENT.with_borrow(Weak::upgrade).unwrap_or_else(begin_pass);
    *pass.lock().entry(client).or_default() += took;
}

/// Whether the connections of `client` must yield until the next pass.
pub(super) fn is_at_limit(client: u64) -> bool {
    let pass = CURRENT.with_borrow(Weak::upgrade);
    pass.is_some_and(|pass| pass.lock().get(&client) >= Some(&MAX_TIME_PER_PASS))
}

fn begin_pass() -> Arc<Pass> {
    let pass = Arc::default();
    CURRENT.set(Arc::downgrade(&pass));
    let held = pass.clone();
    // A yield ends at the task's next wake-up. A connection is woken by its requests, so this needs its own task.
    tokio::spawn(async move {
        tokio::task::yield_now().await;
        drop(held);
    });
    pass
}
