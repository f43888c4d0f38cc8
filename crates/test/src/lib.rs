//! A `#[test]` attribute with a time limit, which the standard test harness lacks. cargo-nextest has one, but
//! `cargo test` must need only the Rust toolchain.
//!
//! `#[macro_use] extern crate pontoon_test;` replaces the built-in attribute in a whole crate, so that no
//! test can omit the limit. The attribute also accepts async functions, with a choice of [`runtime`].
//!
//! A test fails after five minutes, and the other tests continue. `PONTOON_TEST_TIMEOUT` sets another number
//! of seconds, or no limit if it is 0.
//!
//! An async test is canceled by a panic, so its destructors stop its processes and print their logs. A test
//! that blocks its thread cannot be canceled. That thread is abandoned, together with its processes.
//!
//! This crate also has the helpers that the tests of several crates share: [`fuzz`] and [`script`].

pub mod fuzz;
pub mod runtime;
pub mod script;

use std::pin::Pin;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;
use std::{panic, thread};

pub use pontoon_test_macro::test;
use tokio::runtime::Builder;
use tokio::sync::oneshot;

const DEFAULT_LIMIT: Duration = Duration::from_secs(300);
/// The time that a canceled test has to run its destructors.
const GRACE_PERIOD: Duration = Duration::from_secs(30);

type AsyncTest = fn() -> Pin<Box<dyn Future<Output = ()>>>;

/// Runs a test, and panics if it exceeds the time limit.
pub fn run(test: fn()) {
    supervise(limit(), Duration::ZERO, move |_| test());
}

/// Runs an async test, and cancels it if it exceeds the time limit.
pub fn run_async(runtime: fn() -> Builder, test: AsyncTest) {
    supervise(limit(), GRACE_PERIOD, move |canceled| {
        block_on(runtime(), test, canceled)
    });
}

fn limit() -> Duration {
    let Ok(seconds) = std::env::var("PONTOON_TEST_TIMEOUT") else {
        return DEFAULT_LIMIT;
    };
    match seconds
        .parse()
        .expect("PONTOON_TEST_TIMEOUT must be a number of seconds")
    {
        0 => Duration::MAX,
        seconds => Duration::from_secs(seconds),
    }
}

/// Runs `test` on its own thread. The calling thread measures the time, because the test may block its
/// runtime or pause its clock.
fn supervise(
    limit: Duration,
    grace_period: Duration,
    test: impl FnOnce(oneshot::Receiver<()>) + Send + 'static,
) {
    let (cancel, canceled) = oneshot::channel();
    let (running, finished) = mpsc::channel::<()>();
    let name = thread::current().name().unwrap_or("test").to_string();
    let spawned = thread::Builder::new().name(name).spawn(move || {
        // Closes the channel when the test returns or panics.
        let _running = running;
        test(canceled);
    });
    let thread = spawned.expect("cannot start the test's thread");
    if finished.recv_timeout(limit) == Err(RecvTimeoutError::Timeout) {
        drop(cancel);
        let _ = finished.recv_timeout(grace_period);
        panic!("the test exceeded its time limit of {limit:?} (PONTOON_TEST_TIMEOUT)");
    }
    if let Err(failure) = thread.join() {
        panic::resume_unwind(failure);
    }
}

fn block_on(mut runtime: Builder, test: AsyncTest, canceled: oneshot::Receiver<()>) {
    let runtime = runtime
        .enable_all()
        .build()
        .expect("cannot start the test's runtime");
    runtime.block_on(async {
        // Declared outside `select!`, so that it is dropped during the panic instead of before it.
        let mut test = test();
        tokio::select! {
            biased;
            _ = canceled => panic!("canceled the test"),
            () = &mut test => {}
        }
    });
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::time::Duration;

    use super::{GRACE_PERIOD, block_on, run, run_async, runtime, supervise};

    #[test]
    #[should_panic = "exceeded its time limit"]
    fn blocked_test_fails() {
        supervise(Duration::from_millis(10), Duration::ZERO, |_| {
            std::thread::sleep(GRACE_PERIOD)
        });
    }

    #[test]
    fn pending_test_fails_and_is_dropped_during_a_panic() {
        static WAS_PANICKING: AtomicBool = AtomicBool::new(false);
        struct Guard;
        impl Drop for Guard {
            fn drop(&mut self) {
                WAS_PANICKING.store(std::thread::panicking(), Ordering::SeqCst);
            }
        }
        async fn hang(_guard: Guard) {
            std::future::pending().await
        }

        let test = |canceled| block_on(runtime::current_thread(), || Box::pin(hang(Guard)), canceled);
        let result = std::panic::catch_unwind(|| supervise(Duration::from_millis(10), GRACE_PERIOD, test));
        assert!(result.is_err());
        assert!(WAS_PANICKING.load(Ordering::SeqCst));
    }

    #[test]
    #[should_panic = "its own message"]
    fn failure_keeps_its_message() {
        run(|| panic!("its own message"));
    }

    #[test]
    #[should_panic = "a day later"]
    fn paused_clock_does_not_count_toward_the_limit() {
        async fn sleep_for_a_day() {
            tokio::time::sleep(Duration::from_hours(24)).await;
            panic!("a day later");
        }
        run_async(runtime::start_paused, || Box::pin(sleep_for_a_day()));
    }
}
