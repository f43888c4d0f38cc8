//! Runs the protocol that takes over a connection after an HTTP upgrade, such as WebSocket.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use parking_lot::Mutex;

type Handler = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A slot for the future that serves an upgraded connection. Upgrade requests carry it as an extension. The
/// connection's task runs the future, so the connection still counts as open, and closes when the member
/// stops.
#[derive(Clone, Default)]
pub struct AfterUpgrade(Arc<Mutex<Option<Handler>>>);

impl AfterUpgrade {
    /// Sets the future to run after the response is sent.
    pub fn set(&self, handler: impl Future<Output = ()> + Send + 'static) {
        *self.0.lock() = Some(Box::pin(handler));
    }

    /// Takes the future, if one was set.
    pub fn take(&self) -> Option<Handler> {
        self.0.lock().take()
    }
}
