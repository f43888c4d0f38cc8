//! The memory that an unsynced watcher waits for, before its next events are read again.

use std::sync::Arc;
use std::task::{Context, Wake, Waker};

use futures::FutureExt;
use futures::future::{BoxFuture, MaybeDone, maybe_done};
use tokio::sync::Notify;

use crate::admission::{Account, Permit, Resource};

/// Takes its place in the pool's queue when it is first checked, and leaves it when it is dropped.
pub struct Reservation {
    /// The last revision of the events.
    pub revision: i64,
    account: Account,
    /// The size of the events together with their copies outside the send queue.
    peak_bytes: u64,
    permit: MaybeDone<BoxFuture<'static, Permit>>,
    waker: Waker,
}

impl Reservation {
    /// `granted` is notified when the memory is available.
    pub fn new(account: Account, revision: i64, bytes: u64, peak_bytes: u64, granted: Arc<Notify>) -> Self {
        let owner = account.clone();
        let permit = async move {
            loop {
                // A full queue drops demands, but a watcher can wait for any time.
                if let Ok(permit) = owner.acquire(Resource::Memory, bytes, bytes).await {
                    return permit;
                }
                tokio::task::yield_now().await;
            }
        };
        Reservation {
            revision,
            account,
            peak_bytes,
            permit: maybe_done(permit.boxed()),
            waker: Arc::new(Notifier(granted)).into(),
        }
    }

    /// Whether the events exceed the whole pool. This can change, as the pool shrinks when the store grows.
    pub fn exceeds_pool(&self) -> bool {
        matches!(self.permit, MaybeDone::Future(_)) && self.peak_bytes > self.account.max_memory()
    }

    pub fn is_granted(&mut self) -> bool {
        !self.exceeds_pool()
            && self
                .permit
                .poll_unpin(&mut Context::from_waker(&self.waker))
                .is_ready()
    }

    /// The memory, if it was granted.
    pub fn into_permit(self) -> Option<Permit> {
        match self.permit {
            MaybeDone::Done(permit) => Some(permit),
            _ => None,
        }
    }
}

struct Notifier(Arc<Notify>);

impl Wake for Notifier {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}
