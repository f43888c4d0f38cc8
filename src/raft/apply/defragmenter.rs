//! Defragmentation: copies the state into a fresh engine while the member keeps serving, and deletes the old
//! engine.
//!
//! The engine (sled) does not return space to the file system on its own. Defragmentation requests are queued
//! here, and the persist thread picks them up and copies the state in slices (`Defragmenter::step`).
//!
//! Engines live in numbered directories: `state/1`, `state/2`, and so on. A copied or installed state uses
//! the next number.

use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use pontoon_proto::message;
use pontoon_store::state::{DefragResult, Persister};
use pontoon_store::storage::{Engine, EngineDirs};
use tokio::sync::{Notify, oneshot, watch};

/// Why the state was not defragmented. Nothing has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DefragmentError {
    /// The disk has too little free space for the copy.
    #[error("{}", message::no_room_to_defragment(.needed, .free))]
    NoRoom {
        /// Bytes needed.
        needed: u64,
        /// Bytes free.
        free: u64,
    },
    /// The member is shutting down.
    #[error("this member is stopping")]
    Stopped,
}

type DefragmentResult = Result<DefragResult, DefragmentError>;

/// Opens an empty engine.
pub type FreshEngine = Arc<dyn Fn() -> io::Result<Arc<dyn Engine>> + Send + Sync>;

/// Opens engines, and holds pending defragmentation requests. Clones share the requests.
#[derive(Clone)]
pub struct Defragmenter {
    dirs: EngineDirs,
    fresh_engine: FreshEngine,
    /// Requests that arrive during a defragmentation share its result, which empties the list.
    waiting: Arc<Mutex<Vec<oneshot::Sender<DefragmentResult>>>>,
    requested: Arc<Notify>,
    completed: watch::Sender<u64>,
}

impl Defragmenter {
    /// `fresh_engine` opens engines in `dirs`.
    pub fn new(dirs: EngineDirs, fresh_engine: FreshEngine) -> Defragmenter {
        Defragmenter {
            dirs,
            fresh_engine,
            waiting: Arc::default(),
            requested: Arc::default(),
            completed: watch::Sender::default(),
        }
    }

    pub fn fresh_engine(&self) -> io::Result<Arc<dyn Engine>> {
        (self.fresh_engine)()
    }

    /// Requests a defragmentation and waits until it is done.
    pub async fn defragment(&self) -> DefragmentResult {
        let (tx, rx) = oneshot::channel();
        {
            // Clients that time out and retry would otherwise grow the list without a bound.
            let mut waiting = self.waiting.lock();
            waiting.retain(|request| !request.is_closed());
            waiting.push(tx);
        }
        self.requested.notify_one();
        rx.await.unwrap_or(Err(DefragmentError::Stopped))
    }

    /// Counts the defragmentations that have completed.
    pub fn completed(&self) -> watch::Receiver<u64> {
        self.completed.subscribe()
    }

    /// Waits for the next request.
    pub(super) async fn wait_for_request(&self) {
        self.requested.notified().await;
    }

    /// Whether a defragmentation is running or requested.
    pub fn is_requested(&self) -> bool {
        !self.waiting.lock().is_empty()
    }

    /// Copies one slice, if a defragmentation is requested. Returns whether there is more to copy.
    pub(super) fn step(&self, persister: &Persister) -> Result<bool, pontoon_store::storage::Error> {
        if persister.is_defragmenting() {
            let step = persister.defragment_step();
            if step.as_ref().is_err_and(|error| error.is_repairable()) {
                // The copy continues when the block has been rewritten.
                return Ok(false);
            }
            if let Some(done) = step? {
                tracing::info!(
                    bytes_before = done.before,
                    bytes_after = done.after,
                    "defragmented the applied state"
                );
                self.completed.send_modify(|count| *count += 1);
                self.respond(Ok(done));
                return Ok(false);
            }
            return Ok(true);
        }
        if self.waiting.lock().is_empty() {
            return Ok(false);
        }
        if let Some(refusal) = self.refusal(persister) {
            self.respond(Err(refusal));
            return Ok(false);
        }
        let engine = self.fresh_engine()?;
        tracing::info!("defragmenting the applied state");
        persister.defragment(engine)?;
        Ok(true)
    }

    /// sled cannot recover from a full disk, so the copy is not started if it might fill the disk.
    fn refusal(&self, persister: &Persister) -> Option<DefragmentError> {
        // An engine adds overhead to its contents.
        let needed = 2 * persister.store().logical_bytes() + self.dirs.budget.gc_floor();
        let free = self.free_bytes()?;
        (free < needed).then_some(DefragmentError::NoRoom { needed, free })
    }

    /// Whether the disk has room for the data that garbage collection copies. Returns true if the free space
    /// is unknown.
    pub fn can_collect_garbage(&self) -> bool {
        self.free_bytes()
            .is_none_or(|free| free >= self.dirs.budget.gc_floor())
    }

    fn free_bytes(&self) -> Option<u64> {
        self.dirs.fs.free_bytes(&self.dirs.dir).ok()
    }

    fn respond(&self, result: DefragmentResult) {
        for waiting in self.waiting.lock().drain(..) {
            // The receiver is gone if the request was cancelled.
            let _ = waiting.send(result);
        }
    }
}

/// Opens each engine under the next number. No number is used twice, even if a snapshot is loaded during a
/// defragmentation.
pub fn numbered_engines(engines: EngineDirs) -> FreshEngine {
    let last_used = Mutex::new(0);
    Arc::new(move || {
        let newest = engines.numbers()?.pop().unwrap_or(0);
        let number = {
            let mut last_used = last_used.lock();
            *last_used = newest.max(*last_used) + 1;
            *last_used
        };
        engines.open(number).map_err(io::Error::other)
    })
}
