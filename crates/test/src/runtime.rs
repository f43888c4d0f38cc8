//! The runtimes that an async test can select, as in `#[test(multi_thread)]`.

use tokio::runtime::Builder;

/// The default, in which all tasks run on the test's thread.
pub fn current_thread() -> Builder {
    Builder::new_current_thread()
}

/// Spawned tasks, such as a cluster's proxies, keep running while the test blocks.
pub fn multi_thread() -> Builder {
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(2);
    builder
}

/// The clock is paused, and advances to the next timer whenever all tasks are idle.
pub fn start_paused() -> Builder {
    let mut builder = current_thread();
    builder.start_paused(true);
    builder
}
