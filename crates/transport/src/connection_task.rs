//! Runs a connection and its requests in a single task, on both the client and the server side.
//!
//! By default, hyper spawns a task for each request of an HTTP/2 connection. Each response then wakes the
//! connection's task, possibly on another core, and is often sent alone in its own system call. Here one task
//! polls all ready requests and then the connection, which sends their output at once. The trade-off is that
//! the requests of a connection share a core, so a handler must move long-running work to a separate task or
//! thread and await it.
//!
//! On the client side, the futures that hyper would spawn are request bodies and pending responses.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use futures::task::AtomicWaker;
use parking_lot::{Mutex, MutexGuard};
use tokio::io::AsyncWrite;
use tokio::task::unconstrained;

use super::deferred_flush::FlushHandle;

/// After this many rounds the task yields, even if there is more to do.
const MAX_ROUNDS: usize = 4;
/// A closed connection drops this many requests between two yields, so that other connections keep their turns.
const DROPS_PER_TURN: usize = 128;

type Request = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The executor for hyper: it collects the futures of new requests, and the connection task polls them.
#[derive(Clone, Default)]
pub struct InlineExecutor(Arc<Mutex<Vec<Request>>>);

impl InlineExecutor {
    fn lock(&self) -> MutexGuard<'_, Vec<Request>> {
        self.0.lock()
    }
}

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for InlineExecutor {
    fn execute(&self, request: F) {
        self.lock().push(Box::pin(request));
    }
}

tokio::task_local! {
    /// The executor of the connection that is being polled.
    static CURRENT: InlineExecutor;
}

/// Runs the reader of a request stream in the task of the current connection, or else in a new task.
///
/// h2 closes a connection that has too many small unread frames. A reader in the connection's task runs
/// between any two turns of reads, so it cannot fall behind as one in another task can.
pub fn spawn_inline(reader: impl Future<Output = ()> + Send + 'static) {
    match CURRENT.try_with(InlineExecutor::clone) {
        Ok(executor) => executor.lock().push(Box::pin(reader)),
        Err(_) => drop(tokio::spawn(reader)),
    }
}

/// The waker shared by a connection and all its requests. They usually wake each other while the task is
/// running, in which case the task just polls another round.
#[derive(Default)]
struct TaskWaker {
    /// Something is ready to be polled.
    is_ready: AtomicBool,
    is_asleep: AtomicBool,
    task: AtomicWaker,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.is_ready.store(true, Ordering::SeqCst);
        if self.is_asleep.swap(false, Ordering::SeqCst) {
            self.task.wake();
        }
    }
}

/// The connection's own waker. Polling an idle HTTP/2 connection takes thousands of instructions, so a round
/// skips it unless it was woken.
struct ConnectionWaker {
    is_woken: AtomicBool,
    task: Arc<TaskWaker>,
}

impl Wake for ConnectionWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.is_woken.store(true, Ordering::SeqCst);
        self.task.wake_by_ref();
    }
}

/// Polls a connection and its requests until the connection ends.
pub struct ConnectionTask<C, S> {
    connection: Pin<Box<C>>,
    flush_handle: FlushHandle<S>,
    new_requests: InlineExecutor,
    running: FuturesUnordered<Request>,
    task_waker: Arc<TaskWaker>,
    connection_waker: Arc<ConnectionWaker>,
}

impl<C: Future, S: AsyncWrite + Unpin> ConnectionTask<C, S> {
    /// `new_requests` must be the executor of `connection`, and `flush_handle` that of its stream.
    pub fn new(connection: C, new_requests: InlineExecutor, flush_handle: FlushHandle<S>) -> Self {
        let task_waker = Arc::<TaskWaker>::default();
        ConnectionTask {
            connection: Box::pin(connection),
            flush_handle,
            new_requests,
            running: FuturesUnordered::new(),
            connection_waker: Arc::new(ConnectionWaker {
                is_woken: AtomicBool::new(true),
                task: task_waker.clone(),
            }),
            task_waker,
        }
    }

    /// Returns the connection, and schedules it to be polled afterwards.
    pub fn connection(&mut self) -> Pin<&mut C> {
        self.connection_waker.wake_by_ref();
        self.connection.as_mut()
    }

    /// Drops the connection, and then its unfinished requests. It yields meanwhile, as there can be very many.
    pub async fn close(self) {
        drop((self.connection, self.flush_handle));
        for (count, request) in (1..).zip(self.running) {
            drop(request);
            if count % DROPS_PER_TURN == 0 {
                tokio::task::yield_now().await;
            }
        }
    }

    /// Polls all requests that are ready. Their number is bounded, so tokio's cooperative budget is not
    /// needed.
    fn poll_running(&mut self, cx: &mut Context<'_>) {
        for _ in 0..=self.running.len() {
            self.task_waker.is_ready.store(false, Ordering::SeqCst);
            let ended = std::future::poll_fn(|cx| self.running.poll_next_unpin(cx));
            let mut ended = std::pin::pin!(unconstrained(ended));
            while let Poll::Ready(Some(())) = ended.as_mut().poll(cx) {}
            // `FuturesUnordered` stops after two futures that woke themselves.
            if !self.task_waker.is_ready.load(Ordering::SeqCst) {
                break;
            }
        }
    }

    /// Returns whether there were any.
    fn take_new_requests(&mut self) -> bool {
        let new_requests = std::mem::take(&mut *self.new_requests.lock());
        let has_any = !new_requests.is_empty();
        if has_any {
            self.running.extend(new_requests);
            self.task_waker.is_ready.store(true, Ordering::SeqCst);
        }
        has_any
    }

    fn poll_rounds(&mut self, task: &Waker, connection_cx: &mut Context<'_>) -> Poll<C::Output> {
        self.task_waker.task.register(task);
        let waker = Waker::from(self.task_waker.clone());
        let cx = &mut Context::from_waker(&waker);
        for round in 1..=MAX_ROUNDS {
            self.task_waker.is_asleep.store(false, Ordering::SeqCst);
            self.poll_running(cx);
            if self.connection_waker.is_woken.swap(false, Ordering::SeqCst)
                && let Poll::Ready(outcome) = self.connection.as_mut().poll(connection_cx)
            {
                return Poll::Ready(outcome);
            }
            let has_new_requests = self.take_new_requests();
            // A concurrent waker either is seen by the load below, or sees that the task is asleep.
            self.task_waker.is_asleep.store(true, Ordering::SeqCst);
            if !self.task_waker.is_ready.load(Ordering::SeqCst) {
                return Poll::Pending;
            }
            let is_turn_over = self.flush_handle.is_turn_over();
            // A request acquires its memory when it is first polled, and the next turn may be far off.
            if has_new_requests && (is_turn_over || round == MAX_ROUNDS) {
                self.task_waker.is_asleep.store(false, Ordering::SeqCst);
                self.poll_running(cx);
            }
            if is_turn_over {
                yield_to_io(task);
                return Poll::Pending;
            }
        }
        task.wake_by_ref();
        Poll::Pending
    }
}

/// Schedules the task to be polled again after the runtime has polled for I/O on other connections. A task
/// that simply wakes itself is polled about sixty times before that happens.
fn yield_to_io(task: &Waker) {
    let yielded = std::pin::pin!(tokio::task::yield_now());
    if yielded.poll(&mut Context::from_waker(task)).is_ready() {
        task.wake_by_ref();
    }
}

impl<C: Future, S: AsyncWrite + Unpin> Future for ConnectionTask<C, S> {
    type Output = C::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<C::Output> {
        let waker = Waker::from(self.connection_waker.clone());
        let connection_cx = &mut Context::from_waker(&waker);
        let polled = CURRENT.sync_scope(self.new_requests.clone(), || {
            self.poll_rounds(cx.waker(), connection_cx)
        });
        // If data can't be written now, or the write fails, the connection is polled again.
        self.flush_handle.flush(connection_cx);
        polled
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use futures::FutureExt;
    use hyper::rt::Executor;

    use super::*;

    const REQUESTS: usize = 100;

    fn flush_handle() -> FlushHandle<tokio::io::Sink> {
        crate::defer_flushes(tokio::io::sink()).1
    }

    /// A mock connection. Its first poll starts all requests and wakes the task; its second poll returns the
    /// number of completed requests.
    fn connection(new_requests: InlineExecutor, completed: Arc<AtomicUsize>) -> impl Future<Output = usize> {
        let mut has_started = false;
        std::future::poll_fn(move |cx| {
            if std::mem::replace(&mut has_started, true) {
                return Poll::Ready(completed.load(Ordering::Relaxed));
            }
            cx.waker().wake_by_ref();
            for _ in 0..REQUESTS {
                let completed = completed.clone();
                new_requests.execute(async move {
                    // Wakes itself, as a watch stream does, and completes on the next poll.
                    let mut has_run = false;
                    std::future::poll_fn(|cx| {
                        if std::mem::replace(&mut has_run, true) {
                            Poll::Ready(())
                        } else {
                            cx.waker().wake_by_ref();
                            Poll::Pending
                        }
                    })
                    .await;
                    completed.fetch_add(1, Ordering::Relaxed);
                });
            }
            Poll::Pending
        })
    }

    #[test]
    fn all_ready_requests_are_polled_before_the_connection() {
        let new_requests = InlineExecutor::default();
        let completed = Arc::default();
        let mut task = ConnectionTask::new(
            connection(new_requests.clone(), completed),
            new_requests,
            flush_handle(),
        );
        let mut cx = Context::from_waker(Waker::noop());
        assert_eq!(Pin::new(&mut task).poll(&mut cx), Poll::Ready(REQUESTS));
    }

    #[test]
    fn new_requests_are_polled_before_the_task_yields() {
        let new_requests = InlineExecutor::default();
        let (executor, unpolled) = (new_requests.clone(), Arc::new(()));
        let connection = std::future::poll_fn(|cx| {
            let request = unpolled.clone();
            executor.execute(async move { drop(request) });
            cx.waker().wake_by_ref();
            Poll::<()>::Pending
        });
        let mut task = ConnectionTask::new(connection, new_requests, flush_handle());
        assert!((&mut task).now_or_never().is_none());
        assert_eq!(Arc::strong_count(&unpolled), 1);
    }

    #[test]
    fn closed_connection_drops_its_requests_in_turns() {
        let (new_requests, open) = (InlineExecutor::default(), Arc::new(()));
        for request in std::iter::repeat_n(open.clone(), DROPS_PER_TURN + 1) {
            new_requests.execute(std::future::pending().map(move |()| drop(request)));
        }
        let mut task = ConnectionTask::new(std::future::pending::<()>(), new_requests, flush_handle());
        assert!((&mut task).now_or_never().is_none());
        let mut closing = Box::pin(task.close());
        assert!((&mut closing).now_or_never().is_none());
        assert_eq!(Arc::strong_count(&open), 2);
        assert!(closing.now_or_never().is_some());
        assert_eq!(Arc::strong_count(&open), 1);
    }

    /// Counts how often a task is woken.
    #[derive(Default)]
    struct Woken(AtomicUsize);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn wake_during_poll_adds_round_without_rescheduling() {
        let new_requests = InlineExecutor::default();
        let turns = AtomicUsize::new(0);
        let connection_waker = Mutex::new(None::<Waker>);
        let turns = Arc::new(turns);
        let connection_waker = Arc::new(connection_waker);
        let polls = turns.clone();
        let saved_waker = connection_waker.clone();
        let connection = std::future::poll_fn(move |cx| {
            polls.fetch_add(1, Ordering::Relaxed);
            *saved_waker.lock() = Some(cx.waker().clone());
            Poll::<()>::Pending
        });
        let (sender, request) = tokio::sync::oneshot::channel::<()>();
        new_requests.execute(async move {
            request.await.unwrap();
            // Wakes the connection, as passing a response to h2 does.
            let connection = connection_waker.lock().take();
            connection.unwrap().wake();
        });
        let mut task = ConnectionTask::new(connection, new_requests, flush_handle());
        let woken = Arc::new(Woken::default());
        let waker = Waker::from(woken.clone());
        let mut poll = || {
            assert!(
                Pin::new(&mut task)
                    .poll(&mut Context::from_waker(&waker))
                    .is_pending()
            );
            (turns.load(Ordering::Relaxed), woken.0.load(Ordering::Relaxed))
        };
        assert_eq!(
            poll(),
            (1, 0),
            "the round for the new request skips the connection"
        );
        sender.send(()).unwrap();
        assert_eq!(
            poll(),
            (2, 1),
            "the request woke the connection, not the task again"
        );
    }

    #[test]
    async fn waking_pending_request_wakes_connection_task() {
        let (new_requests, (send, receive)) = (
            InlineExecutor::default(),
            tokio::sync::oneshot::channel::<usize>(),
        );
        let (respond, response) = tokio::sync::oneshot::channel::<usize>();
        new_requests.execute(async move {
            let number = receive.await.unwrap();
            respond.send(number + 1).unwrap();
        });
        let task = ConnectionTask::new(response, new_requests, flush_handle());
        let driven = tokio::spawn(task);
        tokio::task::yield_now().await;
        send.send(1).unwrap();
        assert_eq!(driven.await.unwrap(), Ok(2));
    }

    /// On the client side, hyper runs the HTTP/2 connection as one of the requests, which has its own waker.
    #[test]
    async fn blocked_writer_resumes_when_the_socket_drains() {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};

        const CHUNK: [u8; 16 << 10] = [7; 16 << 10];
        const CHUNKS: usize = 64;
        let (near, mut far) = tokio::io::duplex(1024);
        let (mut stream, flush_handle) = crate::defer_flushes(near);
        let new_requests = InlineExecutor::default();
        new_requests.execute(async move {
            for _ in 0..CHUNKS {
                stream.write_all(&CHUNK).await.unwrap();
            }
        });
        let connection = std::future::pending::<()>();
        tokio::spawn(ConnectionTask::new(connection, new_requests, flush_handle));
        let mut received = vec![0; CHUNKS * CHUNK.len()];
        let read = tokio::time::timeout(std::time::Duration::from_secs(10), far.read_exact(&mut received));
        read.await.expect("the writer was not woken").unwrap();
    }
}
