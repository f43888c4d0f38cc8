//! Notifies systemd, if the unit requests that (`Type=notify`, `WatchdogSec=`).
//!
//! Sending never blocks: the socket queues only a few messages, and a busy service manager must not stall the
//! member.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

use crate::tasks::erased;
use parking_lot::Mutex;
use sd_notify::NotifyState;
use tokio::task::JoinHandle;

const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Reports that the member serves clients. The task then sends keep-alives, if the unit has a watchdog.
pub fn ready() -> Option<JoinHandle<()>> {
    socket()?;
    Some(erased::spawn(async {
        notify(&[NotifyState::Ready, NotifyState::Status("serving clients")]).await;
        if let Some(timeout) = sd_notify::watchdog_enabled() {
            loop {
                notify(&[NotifyState::Watchdog]).await;
                tokio::time::sleep(timeout / 2).await;
            }
        }
    }))
}

/// Reports why the member does not serve yet, if the reason has changed.
pub fn waiting(problem: &str) {
    static REPORTED: Mutex<String> = Mutex::new(String::new());
    let mut reported = REPORTED.lock();
    if *reported != problem && try_notify(&[NotifyState::Status(problem)]) {
        *reported = problem.to_string();
    }
}

/// Reports that the member is shutting down.
pub fn stopping() {
    try_notify(&[NotifyState::Stopping]);
}

async fn notify(states: &[NotifyState<'_>]) {
    while !try_notify(states) {
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Returns false if the socket's queue is full. `sd_notify::notify` would block, and does not support
/// abstract sockets.
fn try_notify(states: &[NotifyState<'_>]) -> bool {
    let Some(name) = socket() else { return true };
    let message: String = states.iter().map(|state| format!("{state}\n")).collect();
    let send = || {
        let sender = UnixDatagram::unbound()?;
        sender.set_nonblocking(true)?;
        sender.send_to_addr(message.as_bytes(), &address(&name)?)
    };
    match send() {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => return false,
        Err(error) => tracing::warn!(%error, "cannot notify systemd"),
        Ok(_) => {}
    }
    true
}

fn socket() -> Option<OsString> {
    std::env::var_os("NOTIFY_SOCKET").filter(|name| !name.is_empty())
}

/// A leading `@` selects Linux's abstract namespace.
fn address(name: &OsStr) -> io::Result<SocketAddr> {
    #[cfg(target_os = "linux")]
    if let Some(name) = name.as_encoded_bytes().strip_prefix(b"@") {
        use std::os::linux::net::SocketAddrExt;
        return SocketAddr::from_abstract_name(name);
    }
    SocketAddr::from_pathname(name)
}
