//! Threads outside the async runtimes, for blocking work such as disk writes and long computations.
//!
//! A [`Thread`] runs one future, which may block indefinitely between await points. [`spawn_blocking`] and
//! [`block_in_place`] run a single blocking closure.
//!
//! The simulator's members share one thread, so that runs are deterministic. In a simulation,
//! a [`Thread`] is a task, and blocking work is interleaved with everything else. Only this file
//! distinguishes the two modes.

use std::any::Any;
use std::io;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tokio::runtime::{Builder, Handle};
pub use tokio::sync::Notify;
pub use tokio::sync::mpsc::{
    UnboundedReceiver as Receiver, UnboundedSender as Sender, unbounded_channel as channel,
};
use tokio::task::{JoinError, JoinHandle};
pub use tokio::time::timeout;

/// A timer for background work. It cannot be read as a time, so no stored byte can depend on the clock.
#[derive(Debug, Clone, Copy)]
pub struct Timer(tokio::time::Instant);

impl Timer {
    pub fn start(length: std::time::Duration) -> Timer {
        Timer(tokio::time::Instant::now() + length)
    }

    pub fn has_expired(self) -> bool {
        self.0 <= tokio::time::Instant::now()
    }

    /// Awaits `future`, unless the timer expires first.
    pub async fn limit<T>(self, future: impl Future<Output = T>) -> Option<T> {
        tokio::time::timeout_at(self.0, future).await.ok()
    }
}

/// A future running on a dedicated thread. Dropping the handle detaches the thread.
pub struct Thread<T = ()>(Kind<T>);

enum Kind<T> {
    Own {
        thread: std::thread::JoinHandle<Option<T>>,
        stop: Arc<Notify>,
    },
    Simulated(simulated::Task<T>),
}

impl<T: Send + 'static> Thread<T> {
    /// Spawns a thread that runs `work`.
    pub fn start(name: &str, work: impl Future<Output = T> + Send + 'static) -> io::Result<Thread<T>> {
        if simulated::is_enabled() {
            return Ok(Thread(Kind::Simulated(simulated::Task::spawn(name, work))));
        }
        let stop = Arc::new(Notify::new());
        let stopped = stop.clone();
        let run = move || {
            let runtime = Builder::new_current_thread().enable_time().build().ok()?;
            runtime.block_on(async move {
                tokio::select! {
                    biased;
                    done = work => Some(done),
                    () = stopped.notified() => None,
                }
            })
        };
        let thread = std::thread::Builder::new().name(name.to_string()).spawn(run)?;
        Ok(Thread(Kind::Own { thread, stop }))
    }

    /// Whether the future has finished.
    pub fn has_ended(&self) -> bool {
        match &self.0 {
            Kind::Own { thread, .. } => thread.is_finished(),
            Kind::Simulated(task) => task.has_ended(),
        }
    }

    /// Waits for the future to finish. Returns `None` if it panicked.
    pub fn join(self) -> Option<T> {
        match self.0 {
            Kind::Own { thread, .. } => thread.join().ok().flatten(),
            Kind::Simulated(task) => task.join(),
        }
    }

    /// Cancels the future at its next await point, and waits for the thread to exit.
    pub fn stop(self) {
        match self.0 {
            Kind::Own { thread, stop } => {
                stop.notify_one();
                // A panic on that thread would already have aborted the process.
                let _ = thread.join();
            }
            Kind::Simulated(task) => task.stop(),
        }
    }

    /// Cancels the future at its next await point, without waiting.
    pub fn abandon(self) {
        match self.0 {
            Kind::Own { stop, .. } => stop.notify_one(),
            Kind::Simulated(task) => task.stop(),
        }
    }
}

/// Runs blocking work concurrently with the current task. The work starts even if the result is not awaited.
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Blocking<T> {
    Blocking(spawn_erased(Box::new(|| Box::new(work()))), PhantomData)
}

/// The result of [`spawn_blocking`].
pub struct Blocking<T>(JoinHandle<AnyResult>, PhantomData<fn() -> T>);

type AnyResult = Box<dyn Any + Send>;

impl<T: 'static> Future for Blocking<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let result = Pin::new(&mut self.0).poll(cx);
        result.map_ok(|result| *result.downcast().expect("the work returns a T"))
    }
}

/// Not generic, because Tokio compiles its task code again for each type of work and result.
fn spawn_erased(work: Box<dyn FnOnce() -> AnyResult + Send>) -> JoinHandle<AnyResult> {
    if simulated::is_enabled() {
        return tokio::spawn(async move {
            simulated::take_disk_time().await;
            simulated::run_as(simulated::Runner::Blocking, work)
        });
    }
    tokio::task::spawn_blocking(work)
}

/// Drops a value whose destructor blocks. Outside a runtime, it is dropped immediately.
pub fn drop_in_background(value: impl Send + 'static) {
    if Handle::try_current().is_ok() {
        spawn_blocking(move || drop(value));
    }
}

/// Runs blocking work in the current task without blocking other tasks.
pub fn block_in_place<T>(work: impl FnOnce() -> T) -> T {
    if simulated::is_enabled() {
        return simulated::run_as(simulated::Runner::Blocking, work);
    }
    // Tokio also compiles a task for each type of closure here.
    let (mut work, mut result) = (Some(work), None);
    tokio::task::block_in_place::<&mut dyn FnMut(), ()>(&mut || result = work.take().map(|work| work()));
    result.expect("the work has run")
}

/// Runs work on the state from a task of the consensus runtime. A simulation fails if it reads the disk.
pub fn without_disk_reads<T>(work: impl FnOnce() -> T) -> T {
    if simulated::is_enabled() {
        return simulated::run_as(simulated::Runner::Consensus, work);
    }
    work()
}

/// Whether everything must run on the current thread, in which case no runtime may start its own threads.
pub fn is_single_threaded() -> bool {
    simulated::is_enabled()
}

pub mod simulated {
    //! Simulates threads as tasks of the current runtime. Has no effect until [`enable`] is called.

    use std::cell::Cell;
    use std::future::{Future, poll_fn};
    use std::pin::Pin;
    use std::sync::Arc;
    use std::task::{Context, Poll, Waker};
    use std::time::Duration;

    use parking_lot::{Mutex, MutexGuard};
    use tokio::time::{Instant, Sleep, sleep};

    thread_local! {
        static IS_ON: Cell<bool> = const { Cell::new(false) };
        static DISK_DELAY: Cell<Duration> = const { Cell::new(Duration::ZERO) };
        static RUNNER: Cell<Runner> = const { Cell::new(Runner::AnyRuntime) };
    }

    /// Where the current code would run in a real member.
    #[derive(Clone, Copy, PartialEq, Eq)]
    pub enum Runner {
        /// A thread that may block.
        Blocking,
        /// The consensus runtime.
        Consensus,
        /// One of the runtimes, which are all the same one in a simulation.
        AnyRuntime,
    }

    pub(super) fn run_as<T>(runner: Runner, work: impl FnOnce() -> T) -> T {
        let before = RUNNER.replace(runner);
        let result = work();
        RUNNER.set(before);
        result
    }

    /// Panics if a read of the log or a snapshot could block the consensus runtime. The runtimes cannot be
    /// distinguished, so no task may read these files. Startup and the checkers run outside tasks.
    pub fn check_raft_read() {
        let may_block = RUNNER.get() == Runner::Blocking || tokio::task::try_id().is_none();
        assert!(
            !is_enabled() || may_block,
            "a task read the log or a snapshot from disk"
        );
    }

    /// Panics if a read of the applied state blocks the consensus runtime. Client requests may read it.
    pub fn check_state_read() {
        assert!(
            RUNNER.get() != Runner::Consensus,
            "the consensus runtime read the state from disk"
        );
    }

    /// The name of the thread that is subject to the disk delay.
    const LOG_THREAD: &str = "wal";

    /// Enables simulation: from now on, members on this thread start no other threads.
    pub fn enable() {
        IS_ON.set(true);
    }

    #[inline]
    pub fn is_enabled() -> bool {
        IS_ON.get()
    }

    /// Sets the disk latency of the member that is currently running. Its WAL thread and its blocking work
    /// are delayed by this much.
    pub fn set_disk_delay(delay: Duration) {
        DISK_DELAY.set(delay);
    }

    pub async fn take_disk_time() {
        let mut due = None;
        poll_fn(|cx| wait_for_disk(&mut due, cx)).await;
    }

    /// When a wait for the disk began, and its timer.
    type DiskWait = Option<(Instant, Pin<Box<Sleep>>)>;

    fn wait_for_disk(wait: &mut DiskWait, cx: &mut Context<'_>) -> Poll<()> {
        let delay = DISK_DELAY.get();
        if !delay.is_zero() {
            let (began, timer) =
                wait.get_or_insert_with(|| (Instant::now(), Box::pin(sleep(Duration::ZERO))));
            while began.elapsed() < delay {
                // A hung disk may heal, so the delay is read again from time to time.
                timer
                    .as_mut()
                    .reset((*began + delay).min(Instant::now() + Duration::from_millis(500)));
                std::task::ready!(timer.as_mut().poll(cx));
            }
        }
        *wait = None;
        Poll::Ready(())
    }

    enum State<T> {
        Running(Pin<Box<dyn Future<Output = T> + Send>>),
        Ended(Option<T>),
    }

    pub struct Task<T>(Arc<Mutex<State<T>>>);

    impl<T: Send + 'static> Task<T> {
        pub fn spawn(name: &str, work: impl Future<Output = T> + Send + 'static) -> Task<T> {
            let task = Task(Arc::new(Mutex::new(State::Running(Box::pin(work)))));
            let polled = Task(task.0.clone());
            let waits = name == LOG_THREAD;
            let mut due = None;
            tokio::spawn(poll_fn(move |cx| {
                if waits {
                    std::task::ready!(wait_for_disk(&mut due, cx));
                }
                polled.poll(cx)
            }));
            task
        }

        fn lock(&self) -> MutexGuard<'_, State<T>> {
            self.0.lock()
        }

        fn poll(&self, cx: &mut Context<'_>) -> Poll<()> {
            let mut state = self.lock();
            if let State::Running(work) = &mut *state {
                let Poll::Ready(done) = run_as(Runner::Blocking, || work.as_mut().poll(cx)) else {
                    return Poll::Pending;
                };
                *state = State::Ended(Some(done));
            }
            Poll::Ready(())
        }

        pub fn has_ended(&self) -> bool {
            matches!(*self.lock(), State::Ended(_))
        }

        /// Polls the future to completion inline, as no other task can run in the meantime.
        pub fn join(self) -> Option<T> {
            let polled = std::pin::pin!(tokio::task::unconstrained(poll_fn(|cx| self.poll(cx))));
            let ended = polled.poll(&mut Context::from_waker(Waker::noop()));
            assert!(ended.is_ready(), "a joined thread must finish without waiting");
            match &mut *self.lock() {
                State::Ended(done) => done.take(),
                State::Running(_) => None,
            }
        }

        pub fn stop(self) {
            // Drop the future outside the lock, as dropping it may stop other tasks.
            let stopped = std::mem::replace(&mut *self.lock(), State::Ended(None));
            drop(stopped);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn thread_exits_on_completion_or_stop() {
        let thread = Thread::start("adds", async { 1 + 1 }).unwrap();
        assert_eq!(thread.join(), Some(2));
        let (queue, mut queued) = channel();
        let work = async move { while queued.recv().await.is_some() {} };
        let thread = Thread::start("waits", work).unwrap();
        queue.send(()).unwrap();
        assert!(!thread.has_ended());
        thread.stop();
        assert!(queue.is_closed());
    }

    #[test(start_paused)]
    async fn simulated_thread_runs_as_task() {
        simulated::enable();
        let (queue, mut queued) = channel();
        let sum = async move {
            let mut sum = 0;
            while let Ok(Some(number)) = timeout(Duration::from_secs(1), queued.recv()).await {
                sum += number;
            }
            sum
        };
        let thread = Thread::start("adds", sum).unwrap();
        queue.send(2).unwrap();
        tokio::task::yield_now().await;
        queue.send(3).unwrap();
        assert!(!thread.has_ended());
        drop(queue);
        assert_eq!(thread.join(), Some(5));
        assert_eq!(spawn_blocking(|| 7).await.unwrap(), 7);
        assert_eq!(block_in_place(|| 7), 7);
    }

    #[test]
    async fn simulation_fails_on_disk_reads_that_could_block_consensus() {
        use simulated::{check_raft_read, check_state_read};
        simulated::enable();
        let passes = async |read: fn()| tokio::spawn(async move { read() }).await.is_ok();
        assert!(spawn_blocking(check_raft_read).await.is_ok());
        assert!(passes(check_state_read).await);
        assert!(!passes(check_raft_read).await);
        assert!(!passes(|| without_disk_reads(check_state_read)).await);
    }
}
