//! Worker threads and their connections.
//!
//! Each worker is a thread with connections and clients of its own. Workers share nothing, so no request
//! moves between cores.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, JoinSet};
use tonic::metadata::AsciiMetadataValue;

use super::grpc_client::connection::SharedConnection;
use super::plan::Plan;
use super::stats::LoadStats;
use crate::terminal::context::Context;
use crate::terminal::error::CommandError;

pub struct Worker {
    handle: Handle,
    /// Dropping this ends the thread.
    _running: oneshot::Sender<()>,
    pub connections: Vec<Arc<SharedConnection>>,
    pub stats: Arc<Mutex<LoadStats>>,
}

pub struct Workers {
    pub workers: Vec<Worker>,
    pub connection_count: usize,
}

impl Workers {
    /// Starts the threads and distributes their connections evenly over the endpoints.
    pub async fn open(context: &Context, plan: &Plan, endpoints: &[String]) -> Result<Workers, CommandError> {
        let (_, streams) = plan.watchers_and_streams();
        let count = plan.threads.min(plan.clients.max(streams));
        let per_worker = match plan.connections {
            Some(connections) => connections.div_ceil(count),
            None => endpoints.len() as u64,
        };
        let token = context.client.token_to_lend().await?;
        let token = token.map(AsciiMetadataValue::try_from).transpose();
        let token = token.map_err(|_| CommandError::other("the server's token is not printable ASCII"))?;
        let mut workers = Vec::new();
        for number in 0..count {
            let mut worker = Worker::start()?;
            for index in 0..per_worker {
                // Evenly across all workers.
                let at = (number * per_worker + index) % endpoints.len() as u64;
                let options = context.options.clone();
                let handle = worker.handle.clone();
                let connection =
                    SharedConnection::open(options, &endpoints[at as usize], token.as_ref(), handle);
                worker.connections.push(connection.await?);
            }
            workers.push(worker);
        }
        let connection_count = workers.iter().map(|worker| worker.connections.len()).sum();
        Ok(Workers {
            workers,
            connection_count,
        })
    }

    /// The worker for a client or a watch stream.
    pub fn for_client(&self, number: u64) -> &Worker {
        &self.workers[number as usize % self.workers.len()]
    }

    /// Takes the statistics of all workers since the last call.
    pub fn take_stats(&self) -> LoadStats {
        let mut all = LoadStats::default();
        for worker in &self.workers {
            all.add(&worker.stats.lock().take());
        }
        all
    }
}

impl Worker {
    /// A single-threaded runtime has one queue: all clients that a connection has woken run before the
    /// connection does.
    fn start() -> Result<Worker, CommandError> {
        let failed = |error| CommandError::other(format!("cannot start a thread: {error}"));
        let runtime = Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(failed)?;
        let (running, ended) = oneshot::channel::<()>();
        let handle = runtime.handle().clone();
        let run = move || {
            let _ = runtime.block_on(ended);
        };
        std::thread::Builder::new()
            .name("bench-worker".into())
            .spawn(run)
            .map_err(failed)?;
        Ok(Worker {
            handle,
            _running: running,
            connections: Vec::new(),
            stats: Arc::default(),
        })
    }

    pub async fn run<T: Send + 'static>(
        &self,
        future: impl Future<Output = Result<T, CommandError>> + Send + 'static,
    ) -> Result<T, CommandError> {
        match self.spawn(future).await {
            Ok(result) => result,
            Err(error) => Err(CommandError::other(error.to_string())),
        }
    }

    pub fn spawn<T: Send + 'static>(
        &self,
        future: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        self.handle.spawn(future)
    }

    pub fn spawn_into(&self, set: &mut JoinSet<()>, future: impl Future<Output = ()> + Send + 'static) {
        set.spawn_on(future, &self.handle);
    }
}
