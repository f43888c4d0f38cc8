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

use crate::raft::resources::disk_space::{Disk, NoRoom, Use, policy};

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
    fresh_engine: FreshEngine,
    /// Requests that arrive during a defragmentation share its result, which empties the list.
    waiting: Arc<Mutex<Vec<oneshot::Sender<DefragmentResult>>>>,
    requested: Arc<Notify>,
    completed: watch::Sender<u64>,
}

impl Defragmenter {
    pub fn new(fresh_engine: FreshEngine) -> Defragmenter {
        Defragmenter {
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
    pub(super) fn step(
        &self,
        persister: &Persister,
        disk: &Disk,
    ) -> Result<bool, pontoon_store::storage::Error> {
        if !persister.is_defragmenting() && !self.is_requested() {
            return Ok(false);
        }
        if let Err(NoRoom { needed, free }) = check_room(persister, disk) {
            persister.abort_defragmentation();
            self.respond(Err(DefragmentError::NoRoom { needed, free }));
            return Ok(false);
        }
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
        let engine = self.fresh_engine()?;
        tracing::info!("defragmenting the applied state");
        persister.defragment(engine)?;
        Ok(true)
    }

    fn respond(&self, result: DefragmentResult) {
        for waiting in self.waiting.lock().drain(..) {
            // The receiver is gone if the request was cancelled.
            let _ = waiting.send(result);
        }
    }
}

/// sled cannot recover from a full disk. So the whole copy must fit when it starts, and it is aborted if other
/// writes take the space meanwhile.
fn check_room(persister: &Persister, disk: &Disk) -> Result<(), NoRoom> {
    let bytes = if persister.is_defragmenting() {
        0
    } else {
        policy::defragmentation_bytes(persister.store().usage())
    };
    disk.check(Use::Copy, |_| bytes)
}

/// Opens each engine under the next number. No number is used twice, even if a snapshot is loaded during a
/// defragmentation.
pub fn numbered_engines(engines: EngineDirs) -> FreshEngine {
    let last_used = Mutex::new(0);
    Arc::new(move || {
        let newest = engines.numbers()?.pop().unwrap_or(0);
        let number = {
            let mut last_used = last_used.lock();
            // The directory listing alone would miss an engine that another thread is about to open.
            *last_used = newest.max(*last_used) + 1;
            *last_used
        };
        engines.open(number).map_err(io::Error::other)
    })
}
