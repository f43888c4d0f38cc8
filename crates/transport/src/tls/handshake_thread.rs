//! Runs TLS handshakes on a dedicated thread.
//!
//! An unauthenticated client chooses how much computation its handshake needs, and a handshake may read
//! certificate files. Neither may delay the caller's runtime, if that runtime sends heartbeats.
//!
//! The single thread is the bound on concurrency: handshakes use at most one core, and take turns between
//! their messages. There is deliberately no limit on the handshakes in progress, because clients that stall
//! would exhaust it and lock out the others. The callers' timeouts end those.
//!
//! The thread has no I/O driver. A socket stays registered with the runtime that opened it, which serves the
//! connection after the handshake.

use std::io;

use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;

/// The thread for handshakes. The default has no thread, and runs them in the caller's task.
#[derive(Default)]
pub struct HandshakeThread(Option<Runtime>);

impl HandshakeThread {
    pub fn start(name: &str) -> io::Result<HandshakeThread> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name(name)
            .build()?;
        Ok(HandshakeThread(Some(runtime)))
    }

    /// Runs a handshake. It is cancelled if the caller is.
    pub async fn run<T: Send + 'static>(
        &self,
        handshake: impl Future<Output = io::Result<T>> + Send + 'static,
    ) -> io::Result<T> {
        let Some(runtime) = &self.0 else {
            return handshake.await;
        };
        let mut task = JoinSet::new();
        task.spawn_on(handshake, runtime.handle());
        task.join_next().await.expect("a task was spawned")?
    }
}

impl Drop for HandshakeThread {
    fn drop(&mut self) {
        // The owner may be dropped in a task, which must not block.
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use futures::FutureExt;
    use tokio::sync::oneshot;

    use super::*;

    #[test]
    async fn stalled_handshake_blocks_no_other_and_is_cancelled_with_its_caller() {
        let thread = HandshakeThread::start("handshakes").unwrap();
        let (socket, closed) = oneshot::channel::<()>();
        let mut stalled = Box::pin(thread.run(async move {
            let _socket = socket;
            pending::<io::Result<()>>().await
        }));
        assert!(stalled.as_mut().now_or_never().is_none());
        let name = thread.run(async { Ok(std::thread::current().name().map(String::from)) });
        assert_eq!(name.await.unwrap().as_deref(), Some("handshakes"));
        drop(stalled);
        assert!(closed.await.is_err());
    }
}
