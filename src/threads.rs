//! Threads beside the runtimes, for what blocks: writes to the disk, long computations.
//!
//! A [`Thread`] runs one future, which may block between two awaits for as long as it likes. [`spawn_blocking`] and
//! [`block_in_place`] run a single piece of such work.
//!
//! Simulated members (`crate::simulation`) share one thread, so that a run can be repeated exactly. There a [`Thread`] is
//! a task, and what blocks runs in turn with everything else. This file alone knows the difference.

use std::future::Future;
use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;

use tokio::runtime::Builder;
use tokio::sync::Notify;

pub use tokio::sync::mpsc::{
    UnboundedReceiver as Receiver, UnboundedSender as Sender, unbounded_channel as channel,
};
pub use tokio::time::timeout;

/// A future on a thread of its own. It goes on when this handle is dropped.
pub struct Thread<T = ()>(Kind<T>);

enum Kind<T> {
    Own {
        thread: JoinHandle<Option<T>>,
        stop: Arc<Notify>,
    },
    #[cfg(test)]
    Simulated(simulated::Task<T>),
}

impl<T: Send + 'static> Thread<T> {
    /// Starts it.
    pub fn start(name: &str, work: impl Future<Output = T> + Send + 'static) -> io::Result<Thread<T>> {
        #[cfg(test)]
        if simulated::is_on() {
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

    /// Whether its future has ended.
    pub fn has_ended(&self) -> bool {
        match &self.0 {
            Kind::Own { thread, .. } => thread.is_finished(),
            #[cfg(test)]
            Kind::Simulated(task) => task.has_ended(),
        }
    }

    /// Waits for the end of its future; `None` after a panic.
    pub fn join(self) -> Option<T> {
        match self.0 {
            Kind::Own { thread, .. } => thread.join().ok().flatten(),
            #[cfg(test)]
            Kind::Simulated(task) => task.join(),
        }
    }

    /// Ends its future where that awaits next, and waits for this.
    pub fn stop(self) {
        match self.0 {
            Kind::Own { thread, stop } => {
                stop.notify_one();
                // A panic there has aborted the process already.
                let _ = thread.join();
            }
            #[cfg(test)]
            Kind::Simulated(task) => task.stop(),
        }
    }

    /// The same without waiting.
    pub fn abandon(self) {
        match self.0 {
            Kind::Own { stop, .. } => stop.notify_one(),
            #[cfg(test)]
            Kind::Simulated(task) => task.stop(),
        }
    }
}

/// Runs blocking work beside the current task.
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> tokio::task::JoinHandle<T> {
    #[cfg(test)]
    if simulated::is_on() {
        return tokio::spawn(async move {
            simulated::take_disk_time().await;
            work()
        });
    }
    tokio::task::spawn_blocking(work)
}

/// Runs blocking work in the current task, while others go on.
pub fn block_in_place<T>(work: impl FnOnce() -> T) -> T {
    #[cfg(test)]
    if simulated::is_on() {
        return work();
    }
    tokio::task::block_in_place(work)
}

/// Whether there is only this thread, so that no runtime may have its own.
pub fn is_only_one() -> bool {
    #[cfg(test)]
    return simulated::is_on();
    #[cfg(not(test))]
    false
}

#[cfg(test)]
pub mod simulated {
    //! Threads as tasks of the current runtime.

    use std::cell::Cell;
    use std::future::{Future, poll_fn};
    use std::pin::Pin;
    use std::sync::{Arc, Mutex, MutexGuard};
    use std::task::{Context, Poll, Waker};
    use std::time::Duration;

    use tokio::time::{Instant, Sleep, sleep};

    thread_local! {
        static IS_ON: Cell<bool> = const { Cell::new(false) };
        static DISK_DELAY: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    }

    /// The thread that waits for the disk.
    const LOG_THREAD: &str = "wal";

    /// From now on this thread is the only one of the members that run on it.
    pub fn switch_on() {
        IS_ON.set(true);
    }

    pub fn is_on() -> bool {
        IS_ON.get()
    }

    /// Sets how long the disk of the member takes whose turn it is: the thread of its log, and blocking work, run so much later.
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
            let (waits, mut due) = (name == LOG_THREAD, None);
            tokio::spawn(poll_fn(move |cx| {
                if waits {
                    std::task::ready!(wait_for_disk(&mut due, cx));
                }
                polled.poll(cx)
            }));
            task
        }

        fn lock(&self) -> MutexGuard<'_, State<T>> {
            self.0.lock().expect("no panic")
        }

        fn poll(&self, cx: &mut Context<'_>) -> Poll<()> {
            let mut state = self.lock();
            if let State::Running(work) = &mut *state {
                let Poll::Ready(done) = work.as_mut().poll(cx) else {
                    return Poll::Pending;
                };
                *state = State::Ended(Some(done));
            }
            Poll::Ready(())
        }

        pub fn has_ended(&self) -> bool {
            matches!(*self.lock(), State::Ended(_))
        }

        /// Runs it to its end here, as nobody else can meanwhile.
        pub fn join(self) -> Option<T> {
            let polled = std::pin::pin!(tokio::task::unconstrained(poll_fn(|cx| self.poll(cx))));
            let ended = polled.poll(&mut Context::from_waker(Waker::noop()));
            assert!(ended.is_ready(), "a thread that is waited for waits itself");
            match &mut *self.lock() {
                State::Ended(done) => done.take(),
                State::Running(_) => None,
            }
        }

        pub fn stop(self) {
            // Dropped without the lock, as it may stop others.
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
    fn a_thread_ends_with_its_future_or_where_that_awaits() {
        let thread = Thread::start("adds", async { 1 + 1 }).expect("started");
        assert_eq!(thread.join(), Some(2));
        let (queue, mut queued) = channel();
        let work = async move { while queued.recv().await.is_some() {} };
        let thread = Thread::start("waits", work).expect("started");
        queue.send(()).expect("it waits");
        assert!(!thread.has_ended());
        thread.stop();
        assert!(queue.is_closed());
    }

    #[tokio::test(start_paused = true)]
    async fn a_simulated_thread_is_a_task() {
        simulated::switch_on();
        let (queue, mut queued) = channel();
        let sum = async move {
            let mut sum = 0;
            while let Ok(Some(number)) = timeout(Duration::from_secs(1), queued.recv()).await {
                sum += number;
            }
            sum
        };
        let thread = Thread::start("adds", sum).expect("started");
        queue.send(2).expect("it waits");
        tokio::task::yield_now().await;
        queue.send(3).expect("it waits");
        assert!(!thread.has_ended());
        drop(queue);
        assert_eq!(thread.join(), Some(5));
        assert_eq!(spawn_blocking(|| 7).await.expect("no panic"), 7);
        assert_eq!(block_in_place(|| 7), 7);
    }
}
