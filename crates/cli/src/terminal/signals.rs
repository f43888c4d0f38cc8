//! SIGINT and SIGTERM handling for commands that have to clean up. They install the handlers before they
//! acquire or write anything. Until then, a signal simply terminates the process.

use tokio::signal::unix::{Signal, SignalKind, signal};

use super::error::{CommandError, exit};

/// Listeners for SIGINT and SIGTERM.
pub struct Signals {
    interrupt: Signal,
    terminate: Signal,
}

impl Signals {
    pub fn listen() -> Result<Signals, CommandError> {
        let listen = |kind| {
            signal(kind)
                .map_err(|error| CommandError::other(format!("cannot install a signal handler: {error}")))
        };
        Ok(Signals {
            interrupt: listen(SignalKind::interrupt())?,
            terminate: listen(SignalKind::terminate())?,
        })
    }

    /// Waits for a signal.
    pub async fn received(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }

    /// Runs `work`, unless a signal arrives first.
    pub async fn unless_interrupted<T>(
        &mut self,
        work: impl Future<Output = Result<T, CommandError>>,
    ) -> Result<T, CommandError> {
        tokio::select! {
            done = work => done,
            () = self.received() => Err(CommandError::silent(exit::ERROR)),
        }
    }
}
