//! The runtime that a command runs on.

use std::io;
use std::num::NonZero;

use tokio::runtime::Builder;

/// Runs a command on a new runtime. Tasks that outlive the command end with the process.
pub fn run<T>(command: impl Future<Output = T>) -> io::Result<T> {
    let mut builder = Builder::new_multi_thread();
    // One worker fewer than there are cores leaves a core for the threads that write the log, sync, persist
    // and send watch events. An additional worker would mostly wake up to find no work.
    if std::env::var_os("TOKIO_WORKER_THREADS").is_none() {
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        builder.worker_threads(cores.saturating_sub(1).max(1));
    }
    let runtime = builder.enable_all().build()?;
    let result = runtime.block_on(command);
    // The runtime is never shut down. Waiting for its threads would let a blocked task delay the exit.
    // Without waiting, that task panics at its next timer, which turns a clean exit into an abort.
    std::mem::forget(runtime);
    Ok(result)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn blocked_task_neither_delays_the_exit_nor_panics() {
        let (unblock, unblocked) = mpsc::channel();
        let (finish, finished) = mpsc::channel();
        let command = async {
            let (block, blocked) = oneshot::channel();
            tokio::spawn(async move {
                tokio::task::block_in_place(|| {
                    block.send(()).unwrap();
                    unblocked.recv().unwrap()
                });
                tokio::time::sleep(Duration::from_millis(1)).await;
                finish.send(()).unwrap();
            });
            blocked.await.unwrap();
        };
        run(command).unwrap();
        unblock.send(()).unwrap();
        finished.recv().expect("the task panicked or was cancelled");
    }
}
