//! Lets the connections that keep a thread busy take turns.
//!
//! The runtime polls its ready tasks in order, so hundreds of busy connections would delay each step of another
//! client's request by seconds. After a long poll, a connection therefore waits for its client's turn.
//!
//! If hundreds become ready together, the first poll of each would still come before that request. So a client's
//! long polls out of turn are also limited in each *pass*, which lasts until the thread next polls for I/O.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::account::{Account, Permit, weight_of};
use super::resource::Resource;

const LONG_POLL: Duration = Duration::from_millis(1);
/// A poll with this many bursts counts as long even on a fast machine, where thousands of them would still add up.
const BURSTS_PER_LONG_POLL: u32 = 4;
/// Ordinary clients rarely reach this, and it is short compared with a request's timeout.
const MAX_TIME_PER_PASS: Duration = Duration::from_millis(30);

/// The duration of each client's long polls out of turn.
type Pass = Mutex<BTreeMap<u64, Duration>>;

thread_local! {
    /// Dangles unless the thread's current pass has had such a poll.
    static CURRENT: RefCell<Weak<Pass>> = const { RefCell::new(Weak::new()) };
}

/// The outcome of an attempt to poll a connection.
enum Polled {
    Ended(Duration),
    /// The connection was not polled, because its client is at the limit for this pass.
    Deferred,
    Long(Duration),
}

impl Account {
    /// Runs the connection in its client's turns, and drops it at once if it is evicted.
    pub async fn run_connection(&self, connection: impl Future<Output = ()>) {
        let connection = pin!(connection);
        let mut connection = pin!(run_in_turns(self, connection));
        poll_fn(|cx| {
            self.wake_on_close(cx.waker());
            // Its own poll can evict it, and hundreds of others may allocate before its next one.
            if self.is_closed() || connection.as_mut().poll(cx).is_ready() || self.is_closed() {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
        .await;
    }
}

async fn run_in_turns(account: &Account, mut connection: Pin<&mut impl Future>) {
    let mut turn = None;
    loop {
        let took = match poll_fn(|cx| poll_once(account, connection.as_mut(), &mut turn, cx)).await {
            // Otherwise the last polls of hundreds of connections could follow each other in one pass.
            Polled::Ended(took) if took >= LONG_POLL && turn.is_some() => return end_of_pass().await,
            Polled::Ended(_) => return,
            // It must not just yield. Hundreds of yielding tasks overflow the thread's queue into the runtime's
            // global one, which delays every task that another thread wakes.
            Polled::Deferred => LONG_POLL,
            Polled::Long(took) => {
                end_of_pass().await;
                took
            }
        };
        drop(turn);
        let next = account.acquire(Resource::BusyConnections, 1, weight_of(took));
        turn = next.await.ok();
    }
}

/// Is pending if the poll was short, and the connection is still open. That ends its turn.
fn poll_once(
    account: &Account,
    connection: Pin<&mut impl Future>,
    turn: &mut Option<Permit>,
    cx: &mut Context<'_>,
) -> Poll<Polled> {
    let client = account.owner().client;
    if turn.is_none() && is_at_limit(client) {
        return Poll::Ready(Polled::Deferred);
    }
    let began = Instant::now();
    let polled = connection.poll(cx);
    let minimum = LONG_POLL * (account.take_bursts() / BURSTS_PER_LONG_POLL);
    let took = began.elapsed().max(minimum);
    if turn.is_none() && took >= LONG_POLL {
        let pass = CURRENT.with_borrow(Weak::upgrade).unwrap_or_else(begin_pass);
        *pass.lock().entry(client).or_default() += took;
    }
    match polled {
        Poll::Ready(_) => Poll::Ready(Polled::Ended(took)),
        Poll::Pending if took >= LONG_POLL => Poll::Ready(Polled::Long(took)),
        Poll::Pending => {
            *turn = None;
            Poll::Pending
        }
    }
}

fn is_at_limit(client: u64) -> bool {
    let pass = CURRENT.with_borrow(Weak::upgrade);
    pass.is_some_and(|pass| pass.lock().get(&client) >= Some(&MAX_TIME_PER_PASS))
}

fn begin_pass() -> Arc<Pass> {
    let pass = Arc::default();
    CURRENT.set(Arc::downgrade(&pass));
    let held = pass.clone();
    tokio::spawn(async move {
        tokio::task::yield_now().await;
        drop(held);
    });
    pass
}

/// While any task is ready, the runtime polls for I/O only once in about sixty polls of its tasks.
async fn end_of_pass() {
    // A yield ends at the task's next wake-up, and a busy connection wakes itself. An error means shutdown.
    let _ = tokio::spawn(tokio::task::yield_now()).await;
}
