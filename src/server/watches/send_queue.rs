//! The bounded queue of messages to one client.
//!
//! A full queue neither drops messages nor blocks. Watchers whose events don't fit become unsynced, and
//! continue from the store once there is space. The memory cost of a slow client is therefore at most the
//! limit, plus the messages that it took last, plus one more message, as the events of one revision are never
//! split. All of that is charged to the client's account, and a queue that gets no memory is full too.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use parking_lot::{Mutex, MutexGuard};
use pontoon_proto::error::Error;
use smallvec::SmallVec;
use tokio::sync::Notify;

use super::message::Message;
use crate::admission::{Need, Permit, Ticket};

/// The base limit of a client's queue, in bytes.
const LIMIT: usize = 1 << 20;
/// The additional limit for each of the client's watchers, as one event may match all of them.
const LIMIT_PER_WATCHER: usize = 1 << 10;

/// The memory that a queue of this size needs in addition to its ticket. It is rounded up, so that most
/// messages do not lock the pool.
fn charge(bytes: usize) -> u64 {
    (bytes as u64)
        .saturating_sub(Ticket::SMALL_BYTES)
        .next_multiple_of(4096)
}

/// The queue of one stream.
pub struct SendQueue {
    inner: Mutex<Inner>,
    ticket: Ticket,
    /// Notified when there is space again.
    room: Notify,
    /// Notified when there is space again for unsynced watchers.
    catch_up_signal: Arc<Notify>,
}

struct Inner {
    queue: Queue,
    bytes: usize,
    limit: usize,
    /// The size of the messages that were taken last. They are in use until the next ones are requested.
    taken: usize,
    memory: Permit,
    /// The pool refused more memory, so the queue must drain first.
    is_out_of_memory: bool,
    /// Why the stream has ended.
    end: Option<Error>,
    /// An unsynced watcher is waiting for space.
    has_unsynced: bool,
    /// The task that is waiting for a message or for the end of the stream, unless it has been woken already.
    receiver: Option<Waker>,
}

impl Inner {
    /// The low watermark. Unsynced watchers continue once the queue has drained below it.
    fn low_watermark(&self) -> usize {
        // Without memory, only an empty queue is below the watermark.
        if self.is_out_of_memory { 1 } else { self.limit / 2 }
    }

    /// Acquires the memory for the messages and for `more` bytes, unless that would mean waiting.
    fn try_reserve(&mut self, more: usize) -> bool {
        // The events are in the store too, so they do not need the pool's reserve.
        let needed = charge(self.bytes + self.taken + more);
        let is_reserved = self.memory.try_grow_to(Need::Lasting, needed);
        // Only taking a message clears the flag, so an empty queue must not set it.
        self.is_out_of_memory |= !is_reserved && self.bytes > 0;
        is_reserved
    }

    fn release_unused(&mut self) {
        self.memory.shrink_to(charge(self.bytes + self.taken));
    }

    fn has_room(&mut self) -> bool {
        // An empty queue has room even without memory, because no later take would wake a waiting request.
        self.bytes == 0 || (self.bytes < self.limit && self.try_reserve(0))
    }

    /// Adds a message, unless the stream has ended.
    fn add(&mut self, message: Message) {
        if self.end.is_none() {
            self.bytes += message.size();
            self.queue.push(message);
        }
    }
}

/// Messages that are taken together. The common case of one message needs no allocation.
pub type Messages = SmallVec<Message, 1>;

/// Queued messages. One event may match a million watchers on a stream and be taken in thousands of batches,
/// so taking a message must not move the rest.
#[derive(Default)]
struct Queue {
    first: Option<Message>,
    rest: VecDeque<Message>,
}

impl Queue {
    fn is_empty(&self) -> bool {
        self.first.is_none() && self.rest.is_empty()
    }

    fn push(&mut self, message: Message) {
        if self.is_empty() {
            self.first = Some(message)
        } else {
            self.rest.push_back(message)
        }
    }

    fn pop(&mut self) -> Option<Message> {
        let message = self.first.take().or_else(|| self.rest.pop_front());
        if self.rest.is_empty() {
            // Otherwise a client that was slow once would keep the memory of its longest backlog.
            self.rest = VecDeque::new();
        }
        message
    }

    fn iter(&self) -> impl Iterator<Item = &Message> {
        self.first.iter().chain(&self.rest)
    }
}

/// Why nothing was added.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refusal {
    /// The client must read first.
    Full,
    /// The queue is empty, but the pool has no memory.
    NoMemory,
}

impl SendQueue {
    /// An empty queue.
    pub fn new(ticket: Ticket, catch_up_signal: Arc<Notify>) -> SendQueue {
        SendQueue {
            inner: Mutex::new(Inner {
                queue: Queue::default(),
                bytes: 0,
                limit: LIMIT,
                taken: 0,
                memory: ticket.account().no_memory(),
                is_out_of_memory: false,
                end: None,
                has_unsynced: false,
                receiver: None,
            }),
            ticket,
            room: Notify::new(),
            catch_up_signal,
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    /// The ticket of the stream's request.
    pub fn ticket(&self) -> &Ticket {
        &self.ticket
    }

    /// Sets the limit according to the number of watchers.
    pub fn set_watchers(&self, watchers: usize) {
        self.lock().limit = LIMIT + watchers * LIMIT_PER_WATCHER;
    }

    /// Whether one more message fits. Control messages skip this check, as the request that causes one has
    /// already waited for space.
    pub fn has_room(&self) -> bool {
        self.lock().has_room()
    }

    /// Whether there is space for historical events. If not, the catch-up thread is notified when there is.
    pub fn has_room_or_notify(&self) -> bool {
        let mut inner = self.lock();
        let has_room = inner.bytes < inner.low_watermark();
        inner.has_unsynced |= !has_room;
        has_room
    }

    /// The number of queued events.
    pub fn events(&self) -> usize {
        self.lock().queue.iter().map(Message::count).sum()
    }

    /// Adds a message, and wakes the task that waits for one.
    pub fn push(&self, message: Message) {
        let receiver = {
            let mut inner = self.lock();
            inner.add(message);
            inner.receiver.take()
        };
        receiver.into_iter().for_each(Waker::wake);
    }

    /// Adds a group of messages atomically, if there is space for at least one. The caller must wake the
    /// returned task after adding all its messages, so that they are sent together.
    pub fn offer(
        &self,
        messages: impl IntoIterator<Item = Message> + AsRef<[Message]>,
    ) -> Result<Option<Waker>, Refusal> {
        let mut inner = self.lock();
        // The new messages do not count here, or a revision that exceeds the limit would never fit.
        if inner.bytes >= inner.limit {
            return Err(Refusal::Full);
        }
        let size = messages.as_ref().iter().map(Message::size).sum();
        if !inner.try_reserve(size) {
            inner.release_unused();
            if inner.is_out_of_memory {
                assert!(inner.bytes > 0, "an empty queue waits to be drained");
                return Err(Refusal::Full);
            }
            // The queue is empty, so waiting for the client would free nothing.
            return Err(Refusal::NoMemory);
        }
        messages.into_iter().for_each(|message| inner.add(message));
        Ok(inner.receiver.take())
    }

    /// Ends the stream, after the messages that are queued.
    pub fn end(&self, reason: Error) {
        let mut inner = self.lock();
        inner.end.get_or_insert(reason);
        let receiver = inner.receiver.take();
        drop(inner);
        receiver.into_iter().for_each(Waker::wake);
        self.room.notify_waiters();
    }

    /// Takes the next message, and further messages up to about `bytes` bytes. If the queue is empty, the
    /// task is woken when a message arrives. An error means that the stream has ended, and is returned on
    /// every later call. Only one task may call this.
    pub fn poll_take(&self, cx: &Context<'_>, bytes: usize) -> Poll<Result<Messages, Error>> {
        let mut inner = self.lock();
        inner.taken = 0;
        inner.release_unused();
        assert_eq!(
            inner.queue.is_empty(),
            inner.bytes == 0,
            "the queue's size does not match its messages"
        );
        if inner.queue.is_empty() {
            if let Some(reason) = inner.end {
                return Poll::Ready(Err(reason));
            }
            inner.receiver = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let was_full = inner.is_out_of_memory || inner.bytes >= inner.limit;
        // Stored events end the batch, because the stream must send them before any later message.
        let mut taken = Messages::new();
        let mut size = 0;
        while size < bytes
            && taken.last().is_none_or(|last| last.as_stored().is_none())
            && let Some(message) = inner.queue.pop()
        {
            size += message.size();
            taken.push(message);
        }
        inner.bytes -= size;
        // The connection still holds these messages, so their memory stays reserved until the next call.
        inner.taken = size;
        // An empty queue has returned all the memory that it can, so it may request more again.
        inner.is_out_of_memory &= inner.bytes > 0;
        // Unsynced watchers wait for the low watermark, so that each catch-up can add many events.
        let wakes_catch_up = inner.has_unsynced && inner.bytes < inner.low_watermark();
        if wakes_catch_up {
            inner.has_unsynced = false;
        }
        // A request needs space for only one response, so it continues at the high watermark.
        let wakes_requests = was_full && inner.bytes < inner.limit;
        drop(inner);
        if wakes_requests {
            self.room.notify_waiters();
        }
        if wakes_catch_up {
            self.catch_up_signal.notify_one();
        }
        Poll::Ready(Ok(taken))
    }

    /// Waits until there is space for control messages. An error means that the stream has ended.
    pub async fn wait_for_room(&self) -> Result<(), Error> {
        loop {
            let room = self.room.notified();
            tokio::pin!(room);
            // Registered before the check, so that no notification is missed.
            room.as_mut().enable();
            {
                let mut inner = self.lock();
                if let Some(reason) = inner.end {
                    return Err(reason);
                }
                if inner.has_room() {
                    return Ok(());
                }
            }
            room.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(revision: i64) -> Message {
        Message::control(revision, Default::default())
    }

    /// The revisions of the messages that are taken at once.
    fn take(queue: &SendQueue, bytes: usize) -> Poll<Vec<i64>> {
        let taken = queue.poll_take(&Context::from_waker(Waker::noop()), bytes);
        taken.map(|taken| taken.unwrap().iter().map(|message| message.revision).collect())
    }

    #[test]
    fn messages_are_taken_in_order() {
        let queue = SendQueue::new(Ticket::default(), Arc::default());
        (1..=6).for_each(|revision| queue.push(message(revision)));
        assert_eq!(take(&queue, 1), Poll::Ready(vec![1]));
        queue.push(message(7));
        assert_eq!(take(&queue, message(2).size() + 1), Poll::Ready(vec![2, 3]));
        assert_eq!(take(&queue, usize::MAX), Poll::Ready(vec![4, 5, 6, 7]));
        assert_eq!(take(&queue, usize::MAX), Poll::Pending);
        assert_eq!(queue.lock().bytes, 0);
    }

    #[test]
    fn a_drained_backlog_frees_its_memory() {
        let queue = SendQueue::new(Ticket::default(), Arc::default());
        (1..=1000).for_each(|revision| queue.push(message(revision)));
        while take(&queue, 1).is_ready() {}
        assert_eq!(queue.lock().queue.rest.capacity(), 0);
    }

    #[test]
    fn the_waiting_task_is_woken_for_the_first_message() {
        let queue = SendQueue::new(Ticket::default(), Arc::default());
        assert!(take(&queue, 1).is_pending());
        let wakes = (1..=3).map(|revision| queue.offer([message(revision)]).unwrap().is_some());
        assert_eq!(wakes.collect::<Vec<_>>(), [true, false, false]);
    }

    #[test]
    fn messages_after_end_of_stream_are_dropped() {
        let queue = SendQueue::new(Ticket::default(), Arc::default());
        queue.push(message(1));
        queue.end(Error::Stopped);
        queue.push(message(2));
        assert_eq!(take(&queue, usize::MAX), Poll::Ready(vec![1]));
        let end = queue.poll_take(&Context::from_waker(Waker::noop()), 1);
        assert_eq!(end, Poll::Ready(Err(Error::Stopped)));
    }
}
