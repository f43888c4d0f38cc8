//! Signal handling for commands that have to clean up. They install the handlers before they acquire or
//! write anything. Until then, a signal simply terminates the process.

use std::future::poll_fn;
use std::task::Poll;

use rustix::process::Signal;
use tokio::signal::unix::{self, SignalKind};

use super::error::{CommandError, Exit};

/// These signals also terminate a process by default. They are handled unless the parent has set them to be
/// ignored, as `nohup` does: a handler would undo that, also for child processes.
const OTHER_SIGNALS: [Signal; 5] = [
    Signal::HUP,
    Signal::QUIT,
    Signal::ALARM,
    Signal::USR1,
    Signal::USR2,
];

/// Listeners for SIGINT, SIGTERM and, on Linux, the other signals that request termination.
pub struct Signals {
    listeners: Vec<(Signal, unix::Signal)>,
    has_received: bool,
}

impl Signals {
    pub fn listen() -> Result<Signals, CommandError> {
        let ignored = ignored_signals().unwrap_or(u64::MAX);
        let others = OTHER_SIGNALS
            .into_iter()
            .filter(|signal| ignored & (1 << (signal.as_raw() - 1)) == 0);
        let listeners = others
            .chain([Signal::INT, Signal::TERM])
            .map(|signal| Ok((signal, unix::signal(SignalKind::from_raw(signal.as_raw()))?)))
            .collect::<std::io::Result<_>>()
            .map_err(|error| CommandError::other(format!("cannot install a signal handler: {error}")))?;
        Ok(Signals {
            listeners,
            has_received: false,
        })
    }

    /// Waits for a signal, and returns it. Cancel-safe.
    pub async fn receive(&mut self) -> Signal {
        let signal = poll_fn(|cx| {
            let mut listeners = self.listeners.iter_mut();
            listeners
                .find_map(|(signal, listener)| listener.poll_recv(cx).is_ready().then_some(*signal))
                .map_or(Poll::Pending, Poll::Ready)
        })
        .await;
        self.has_received = true;
        signal
    }

    /// Waits for a signal.
    pub async fn received(&mut self) {
        self.receive().await;
    }

    /// Waits for a signal, unless one has been received before.
    pub async fn ever_received(&mut self) {
        if !self.has_received {
            self.received().await;
        }
    }

    /// Runs `work`, unless a signal arrives first.
    pub async fn unless_interrupted<T>(
        &mut self,
        work: impl Future<Output = Result<T, CommandError>>,
    ) -> Result<T, CommandError> {
        tokio::select! {
            done = work => done,
            () = self.received() => Err(CommandError::silent(Exit::Error)),
        }
    }
}

/// The mask of ignored signals, whose lowest bit is signal 1. Without `/proc`, reading it needs unsafe code.
fn ignored_signals() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"))?;
    u64::from_str_radix(mask.trim(), 16).ok()
}
