//! Reads a watch while earlier events are being written, so that the next write covers everything that has
//! arrived.

use std::sync::Arc;

use pontoon_client::{WatchError, Watcher};
use pontoon_proto::pb::mvccpb::Event;
use prost::Message;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

/// The size of the buffer. When it is full, reading pauses and the source holds the events back.
const MAX_BYTES: usize = 32 << 20;
/// The approximate size of one [`Backlog::take`], so that the consumer can report progress in between.
const TAKE_BYTES: usize = 4 << 20;

type Item = Result<(Vec<Event>, OwnedSemaphorePermit), WatchError>;

/// The events that have been read, but not yet taken.
pub struct Backlog {
    receiver: mpsc::UnboundedReceiver<Item>,
}

/// Runs `consume` on the backlog of a watch, which is read concurrently.
pub async fn read_ahead<T>(mut watcher: Watcher<'_>, consume: impl AsyncFnOnce(Backlog) -> T) -> T {
    let (sender, receiver) = mpsc::unbounded_channel();
    let space = Arc::new(Semaphore::new(MAX_BYTES));
    let read = async {
        let error = loop {
            let events = match watcher.next().await {
                Ok(response) => response.events,
                Err(error) => break error,
            };
            let sizes = events
                .iter()
                .map(|event| size_of::<Event>() + event.encoded_len());
            let bytes = sizes.sum::<usize>().min(MAX_BYTES) as u32;
            // The semaphore is never closed, and the receiver is dropped only together with this future.
            if let Ok(permit) = space.clone().acquire_many_owned(bytes).await {
                let _ = sender.send(Ok((events, permit)));
            }
        };
        let _ = sender.send(Err(error));
        // The consumer finishes its current write before it sees the error.
        std::future::pending().await
    };
    tokio::select! {
        outcome = consume(Backlog { receiver }) => outcome,
        never = read => never,
    }
}

impl Backlog {
    /// Waits for a response, and returns its events and those of further buffered responses. Cancel-safe.
    pub async fn take(&mut self) -> Result<Vec<Event>, WatchError> {
        let mut events = Vec::new();
        let mut bytes = 0;
        let mut next = self.receiver.recv().await;
        while let Some(item) = next {
            let (mut more, permit) = item?;
            events.append(&mut more);
            bytes += permit.num_permits();
            if bytes >= TAKE_BYTES {
                break;
            }
            next = self.receiver.try_recv().ok();
        }
        Ok(events)
    }
}

/// The revision of an event.
pub fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}
