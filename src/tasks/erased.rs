//! Type-erased versions of `tokio::spawn` and `join_all`, for cold paths.
//!
//! The originals compile 10 to 20 KiB of machine code for each type of future. These versions share one copy,
//! at the cost of an allocation.

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::task::JoinHandle;

pub fn spawn(task: impl Future + Send + 'static) -> JoinHandle<()> {
    tokio::spawn(task.map(drop).boxed())
}

/// Runs the futures concurrently, and returns their outputs in the same order.
pub fn join_all<F>(futures: impl IntoIterator<Item = F>) -> impl Future<Output = Vec<F::Output>>
where
    F: Future<Output: Send> + Send,
{
    let futures = Vec::from_iter(futures);
    async move {
        let mut outputs = Vec::from_iter(futures.iter().map(|_| None));
        let mut erased: Vec<BoxFuture<'_, ()>> = Vec::new();
        for (future, output) in futures.into_iter().zip(&mut outputs) {
            erased.push(future.map(|value| *output = Some(value)).boxed());
        }
        futures::future::join_all(erased).await;
        outputs.into_iter().flatten().collect()
    }
}
