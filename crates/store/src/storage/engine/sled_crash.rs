//! Keeps damage that crashes sled from crashing it again.
//!
//! On some damage, sled panics, either at once or during a later write. If a page is missing, it searches for
//! that page forever. A panic ends the process, so it cannot be returned as an error. Instead, a panic hook
//! creates the file `crashed` in each open database, which is then refused as corrupt, and so is rebuilt.
//! A [`Watchdog`] turns the endless search into such a panic.

use std::cell::Cell;
use std::fs::File;
use std::panic::PanicHookInfo;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Once, OnceLock};
use std::time::Duration;
use std::{io, thread};

use parking_lot::Mutex;

use crate::storage::{Error, Result};

const MARKER: &str = "crashed";
/// The names of sled's own threads, and of the watchdog, begin with one of these.
const THREAD_PREFIXES: [&str; 2] = ["sled-", "log flusher"];
/// One step of a scan normally takes microseconds of CPU time.
const MAX_BUSY_SECONDS: u32 = 10;

type CrashHandler = Box<dyn Fn(String) + Send + Sync>;

static OPEN_DIRS: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());
static HANDLER: OnceLock<CrashHandler> = OnceLock::new();

thread_local! {
    static IS_IN_SLED: Cell<bool> = const { Cell::new(false) };
}

/// Calls `handler` with a description of the damage after sled has panicked. If the handler returns, the panic
/// proceeds. A process keeps its first handler.
pub fn on_sled_crash(handler: impl Fn(String) + Send + Sync + 'static) {
    HANDLER.get_or_init(|| Box::new(handler));
}

/// Runs a call into sled, so that a panic in it is attributed to sled.
pub(super) fn in_sled<T>(call: impl FnOnce() -> T) -> T {
    let before = IS_IN_SLED.replace(true);
    let result = call();
    IS_IN_SLED.set(before);
    result
}

/// A database that is marked if sled panics while this value exists.
pub(super) struct CrashGuard(PathBuf);

impl CrashGuard {
    /// Fails if sled has crashed with this database before.
    pub(super) fn new(dir: &Path) -> Result<CrashGuard> {
        static HOOK: Once = Once::new();
        HOOK.call_once(|| {
            let previous = std::panic::take_hook();
            std::panic::set_hook(Box::new(move |panic| {
                handle_panic(panic);
                previous(panic);
            }));
        });
        if dir.join(MARKER).exists() {
            return Err(Error::corrupt("the applied state has crashed the storage engine"));
        }
        OPEN_DIRS.lock().push(dir.to_path_buf());
        Ok(CrashGuard(dir.to_path_buf()))
    }
}

impl Drop for CrashGuard {
    fn drop(&mut self) {
        OPEN_DIRS.lock().retain(|dir| *dir != self.0);
    }
}

fn handle_panic(panic: &PanicHookInfo<'_>) {
    let thread = thread::current();
    let name = thread.name().unwrap_or_default();
    if !IS_IN_SLED.get() && !THREAD_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
        return;
    }
    // All databases share sled's threads, so any of them may be the cause.
    for dir in OPEN_DIRS.lock().iter() {
        // Not synced, because the state is rebuilt after a power loss in any case.
        if let Err(error) = File::create(dir.join(MARKER)) {
            tracing::warn!(dir = %dir.display(), %error, "cannot mark the applied state as damaged");
        }
    }
    if let Some(handler) = HANDLER.get() {
        // sled's messages may include stored values.
        let location = panic.location().map(ToString::to_string).unwrap_or_default();
        handler(format!(
            "the applied state crashed the storage engine at {location}"
        ));
    }
}

/// Panics if the thread that has started it keeps running without making progress.
pub(super) struct Watchdog {
    busy_seconds: Arc<AtomicU32>,
    /// Dropping it ends the thread.
    _stop: mpsc::Sender<()>,
}

impl Watchdog {
    pub(super) fn start() -> io::Result<Watchdog> {
        let (stop, stopped) = mpsc::channel();
        let busy_seconds = Arc::new(AtomicU32::new(0));
        let seconds = busy_seconds.clone();
        let watched = std::fs::canonicalize("/proc/thread-self").ok();
        let watch = move || {
            while stopped.recv_timeout(Duration::from_secs(1)) == Err(RecvTimeoutError::Timeout) {
                if !watched.as_deref().is_some_and(is_waiting) {
                    let busy = seconds.fetch_add(1, Ordering::Relaxed);
                    assert!(busy < MAX_BUSY_SECONDS, "sled is in an endless loop");
                }
            }
        };
        thread::Builder::new().name("sled-watchdog".into()).spawn(watch)?;
        Ok(Watchdog {
            busy_seconds,
            _stop: stop,
        })
    }

    pub(super) fn record_progress(&self) {
        self.busy_seconds.store(0, Ordering::Relaxed);
    }
}

/// Whether a Linux thread is blocked. A slow disk is no evidence of damage.
fn is_waiting(thread: &Path) -> bool {
    std::fs::read_to_string(thread.join("status")).is_ok_and(|status| !status.contains("\nState:\tR"))
}
