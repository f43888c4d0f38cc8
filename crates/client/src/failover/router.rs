//! Owns the current connection, and decides when to check it.
//!
//! One task runs all searches. Concurrent calls therefore share a search, and it continues if they are
//! canceled.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::FutureExt;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::Connection;
use super::search::Search;
use crate::{ClientError, Options, lock};

/// How often an endpoint is probed while it is in use. An idle client sends nothing.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// A write is preceded by a probe if its endpoint has been silent for this long.
const MAX_SILENCE_BEFORE_WRITE: Duration = Duration::from_millis(100);

pub(crate) struct Router {
    state: Arc<State>,
    /// Started by the first call, because a client can be created outside a runtime.
    task: Mutex<JoinSet<()>>,
}

struct State {
    endpoints: Vec<String>,
    options: Options,
    /// The result of the last search.
    route: watch::Sender<Option<Result<Arc<Connection>, ClientError>>>,
    /// The endpoint to try first if there is no current one, modulo the number of endpoints.
    next: AtomicUsize,
    /// Whether a call has started since the last periodic probe.
    was_used: AtomicBool,
    search_requested: Notify,
}

impl Router {
    pub fn new(endpoints: Vec<String>, options: Options) -> Router {
        let state = State {
            endpoints,
            options,
            route: watch::Sender::new(None),
            next: AtomicUsize::new(0),
            was_used: AtomicBool::new(false),
            search_requested: Notify::new(),
        };
        Router {
            state: Arc::new(state),
            task: Mutex::default(),
        }
    }

    pub fn endpoints(&self) -> &[String] {
        &self.state.endpoints
    }

    pub fn options(&self) -> &Options {
        &self.state.options
    }

    pub fn has_alternatives(&self) -> bool {
        self.endpoints().len() > 1
    }

    pub fn current_index(&self) -> Option<usize> {
        self.state.current().map(|current| current.index)
    }

    /// The current connection, or a new one.
    pub async fn connection(&self) -> Result<Arc<Connection>, ClientError> {
        self.current_or_search(|_| true).await
    }

    /// A connection for a call that cannot be repeated, and so should not go to a member that has already
    /// failed.
    pub async fn verified_connection(&self) -> Result<Arc<Connection>, ClientError> {
        self.current_or_search(|current| {
            !self.has_alternatives() || current.silence() < MAX_SILENCE_BEFORE_WRITE
        })
        .await
    }

    async fn current_or_search(
        &self,
        is_usable: impl Fn(&Connection) -> bool,
    ) -> Result<Arc<Connection>, ClientError> {
        self.state.was_used.store(true, SeqCst);
        let mut route = self.state.route.subscribe();
        if let Some(current) = self.state.current().filter(|current| is_usable(current)) {
            return Ok(current);
        }
        loop {
            self.request_search();
            // This cannot fail, because `self` holds the sender.
            let _ = route.changed().await;
            match &*route.borrow_and_update() {
                Some(Ok(connection)) if !connection.is_retired() => return Ok(connection.clone()),
                Some(Err(error)) => return Err(error.clone()),
                _ => {}
            }
        }
    }

    fn request_search(&self) {
        let mut task = lock(&self.task);
        // The task ends with its runtime, which the client may outlive.
        if task.is_empty() || task.try_join_next().is_some() {
            task.spawn(self.state.clone().maintain_route());
        }
        self.state.search_requested.notify_one();
    }

    /// Retires a connection that has failed, so that the next call starts with the following endpoint.
    pub fn abandon(&self, connection: &Connection) {
        if !connection.is_retired() {
            self.state.next.store(connection.index + 1, SeqCst);
            connection.retire();
        }
    }

    pub fn abandon_current(&self) {
        if let Some(current) = self.state.current() {
            self.abandon(&current);
        } else {
            self.state.next.fetch_add(1, SeqCst);
        }
    }
}

impl State {
    fn current(&self) -> Option<Arc<Connection>> {
        let route = self.route.borrow();
        let connection = route.as_ref()?.as_ref().ok()?;
        (!connection.is_retired()).then(|| connection.clone())
    }

    async fn maintain_route(self: Arc<Self>) {
        loop {
            self.search_is_due().await;
            let previous = self.current();
            let next = self.next.load(SeqCst);
            let search = Search {
                endpoints: &self.endpoints,
                options: &self.options,
                start: previous.as_ref().map_or(next, |previous| previous.index),
                current: previous.clone(),
                is_first_search: self.route.borrow().is_none(),
            };
            let found = search.run().await;
            let index = found.as_ref().ok().map(|found| found.index);
            // This result also serves the requests that arrived during the search.
            self.search_requested.notified().now_or_never();
            self.route.send_replace(Some(found));
            if let Some(previous) = previous.filter(|previous| Some(previous.index) != index) {
                tracing::debug!(endpoint = self.endpoints[previous.index], "left endpoint");
                previous.retire();
            }
        }
    }

    async fn search_is_due(&self) {
        if self.endpoints.len() == 1 {
            return self.search_requested.notified().await;
        }
        while timeout(PROBE_INTERVAL, self.search_requested.notified())
            .await
            .is_err()
        {
            let was_used = self.was_used.swap(false, SeqCst);
            if self
                .current()
                .is_some_and(|current| was_used || current.has_waiters())
            {
                return;
            }
        }
    }
}
