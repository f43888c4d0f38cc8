//! Owns the current connection, and decides when to check it.
//!
//! One task runs all searches. Concurrent calls therefore share a search, and it continues if they are
//! canceled.
//!
//! A connection works only while its runtime runs, so each runtime that uses the client has its own [`Route`].

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Duration;

use futures::FutureExt;
use parking_lot::Mutex;
use tokio::runtime::{self, Handle};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::Connection;
use super::search::Search;
use super::target::Target;
use crate::{ClientError, Options};

/// How often an endpoint is probed while it is in use. An idle client sends nothing.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// A write is preceded by a probe if its endpoint has been silent for this long.
const MAX_SILENCE_BEFORE_WRITE: Duration = Duration::from_millis(100);

pub(crate) struct Router {
    initial_endpoints: Vec<String>,
    shared: Arc<Shared>,
    /// The first call in a runtime adds its route, because a client can be created outside any runtime.
    routes: Mutex<Vec<(Arc<Route>, JoinSet<()>)>>,
}

struct Shared {
    target: watch::Sender<Target>,
    options: Options,
    /// The endpoint to try first if there is no current one, modulo the number of endpoints.
    next: AtomicUsize,
}

struct Route {
    shared: Arc<Shared>,
    runtime: runtime::Id,
    /// The result of the last search.
    found: watch::Sender<Option<Result<Arc<Connection>, ClientError>>>,
    /// Whether a call has started since the last periodic probe.
    was_used: AtomicBool,
    search_requested: Notify,
}

impl Router {
    pub fn new(endpoints: Vec<String>, options: Options) -> Router {
        let target = Target {
            endpoints: endpoints.clone().into(),
            cluster_id: None,
        };
        Router {
            initial_endpoints: endpoints,
            shared: Arc::new(Shared {
                target: watch::Sender::new(target),
                options,
                next: AtomicUsize::new(0),
            }),
            routes: Mutex::default(),
        }
    }

    pub fn initial_endpoints(&self) -> &[String] {
        &self.initial_endpoints
    }

    pub fn target(&self) -> Target {
        self.shared.target.borrow().clone()
    }

    /// The client stays on its current endpoint if that is among the new ones.
    pub fn set_endpoints(&self, endpoints: Vec<String>) {
        let current = self.current();
        let position = current.and_then(|current| endpoints.iter().position(|it| *it == current.endpoint));
        self.shared.target.send_if_modified(|target| {
            let is_new = *target.endpoints != endpoints;
            if is_new {
                self.shared.next.store(position.unwrap_or(0), SeqCst);
                target.endpoints = endpoints.into();
            }
            is_new
        });
    }

    pub fn require_cluster(&self, id: u64) {
        let change = |target: &mut Target| target.cluster_id.replace(id) != Some(id);
        self.shared.target.send_if_modified(change);
    }

    pub fn options(&self) -> &Options {
        &self.shared.options
    }

    /// The connection of the caller's runtime. Outside a runtime, that of the newest one.
    pub fn current(&self) -> Option<Arc<Connection>> {
        let runtime = Handle::try_current().ok().map(|handle| handle.id());
        let routes = self.routes.lock();
        let mut routes = routes.iter().map(|(route, _)| route);
        routes
            .rfind(|route| runtime.is_none_or(|id| id == route.runtime))?
            .current()
    }

    /// The current connection, or a new one.
    pub async fn connection(&self) -> Result<Arc<Connection>, ClientError> {
        self.route().current_or_search(|_| true).await
    }

    /// A connection for a call that cannot be repeated, and so should not go to a member that has already
    /// failed.
    pub async fn verified_connection(&self) -> Result<Arc<Connection>, ClientError> {
        let is_usable = |it: &Connection| !it.has_alternatives || it.silence() < MAX_SILENCE_BEFORE_WRITE;
        self.route().current_or_search(is_usable).await
    }

    fn route(&self) -> Arc<Route> {
        let runtime = Handle::current().id();
        let mut routes = self.routes.lock();
        // A task ends with its runtime, which the client may outlive.
        routes.retain_mut(|(_, task)| task.try_join_next().is_none());
        if let Some((route, _)) = routes.iter().find(|(route, _)| route.runtime == runtime) {
            return route.clone();
        }
        let route = Arc::new(Route {
            shared: self.shared.clone(),
            runtime,
            found: watch::Sender::new(None),
            was_used: AtomicBool::new(false),
            search_requested: Notify::new(),
        });
        let mut task = JoinSet::new();
        task.spawn(route.clone().maintain());
        routes.push((route.clone(), task));
        route
    }

    /// Retires a connection that has failed, so that the next call starts with the following endpoint.
    pub fn abandon(&self, connection: &Connection) {
        if !connection.is_retired() {
            self.shared.next.store(connection.index + 1, SeqCst);
            connection.retire();
        }
    }

    pub fn abandon_current(&self) {
        if let Some(current) = self.current() {
            self.abandon(&current);
        } else {
            self.shared.next.fetch_add(1, SeqCst);
        }
    }
}

impl Route {
    fn current(&self) -> Option<Arc<Connection>> {
        let found = self.found.borrow();
        let connection = found.as_ref()?.as_ref().ok()?;
        (!connection.is_retired()).then(|| connection.clone())
    }

    async fn current_or_search(
        &self,
        is_usable: impl Fn(&Connection) -> bool,
    ) -> Result<Arc<Connection>, ClientError> {
        self.was_used.store(true, SeqCst);
        let mut found = self.found.subscribe();
        if let Some(current) = self.current().filter(|current| is_usable(current)) {
            return Ok(current);
        }
        loop {
            self.search_requested.notify_one();
            // This cannot fail, because `self` holds the sender.
            let _ = found.changed().await;
            match &*found.borrow_and_update() {
                Some(Ok(connection)) if !connection.is_retired() => return Ok(connection.clone()),
                Some(Err(error)) => return Err(error.clone()),
                _ => {}
            }
        }
    }

    async fn maintain(self: Arc<Self>) {
        loop {
            self.search_is_due().await;
            let (previous, found) = self.search().await;
            let index = found.as_ref().ok().map(|found| found.index);
            // This result also serves the requests that arrived during the search.
            self.search_requested.notified().now_or_never();
            self.found.send_replace(Some(found));
            if let Some(previous) = previous.filter(|previous| Some(previous.index) != index) {
                tracing::debug!(endpoint = previous.endpoint, "left endpoint");
                previous.retire();
            }
        }
    }

    /// Returns the connection before the search, and its result. Starts over if the target changes.
    async fn search(&self) -> (Option<Arc<Connection>>, Result<Arc<Connection>, ClientError>) {
        loop {
            let mut changes = self.shared.target.subscribe();
            let target = changes.borrow_and_update().clone();
            let previous = self.current();
            let next = self.shared.next.load(SeqCst);
            let search = Search {
                target,
                target_changes: changes.clone(),
                options: &self.shared.options,
                start: previous.as_ref().map_or(next, |previous| previous.index),
                current: previous.clone(),
                is_first_search: self.found.borrow().is_none(),
            };
            tokio::select! {
                biased;
                Ok(()) = changes.changed() => {}
                found = search.run() => return (previous, found),
            }
        }
    }

    async fn search_is_due(&self) {
        while self.current().is_some_and(|current| current.has_alternatives) {
            if timeout(PROBE_INTERVAL, self.search_requested.notified())
                .await
                .is_ok()
            {
                return;
            }
            let was_used = self.was_used.swap(false, SeqCst);
            if self
                .current()
                .is_some_and(|current| was_used || current.has_waiters())
            {
                return;
            }
        }
        self.search_requested.notified().await;
    }
}
