//! Stores the mark. It only adds information, so no segment ever waits for it.

use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Result;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::millis;
use super::session::Session;
use crate::records::Mark;
use crate::storage::Transient;

const UPLOAD_TIMEOUT: Duration = Duration::from_secs(10);
/// A write-once bucket gets a new file this often. Each one stays until the bucket allows its deletion.
const NEW_FILE_INTERVAL: Duration = Duration::from_secs(300);
const MAX_DAMAGED_IN_MARK: usize = 1000;

/// Makes one attempt for each signal, until the sender is dropped.
pub async fn run(session: &Session, mut due: watch::Receiver<()>) {
    let mut failures = session.archiver.failure_log();
    let mut next_file = Instant::now();
    while due.changed().await.is_ok() {
        let mut stored = store(session, next_file).await;
        if stored.as_ref().is_err_and(|error| !error.is::<Transient>()) {
            // A higher number would supersede the next archiver's session.
            if Instant::now() < next_file || !*session.has_lock.borrow() {
                continue;
            }
            next_file = Instant::now() + NEW_FILE_INTERVAL;
            session.number.fetch_add(1, Ordering::Relaxed);
            stored = store(session, next_file).await;
        }
        stored.unwrap_or_else(|error| failures.report("failed to store the mark", &error));
    }
}

async fn store(session: &Session, next_file: Instant) -> Result<()> {
    let archiver = &session.archiver;
    let progress = session.progress().borrow().clone();
    let Some(end) = progress.end else { return Ok(()) };
    let mark = Mark {
        tip: end.tip.to_string(),
        complete_ms: progress.complete_ms,
        written_ms: archiver.cluster.now_ms(),
        auth_changed_ms: end.auth_changed_ms,
        interval_ms: millis(archiver.settings.interval),
        keep_ms: millis(archiver.settings.keep),
        damaged: progress.damaged.into_iter().take(MAX_DAMAGED_IN_MARK).collect(),
        renewal_ms: millis(next_file - Instant::now()),
    };
    let path = session.timeline.mark(session.number());
    let stored = timeout(UPLOAD_TIMEOUT, archiver.archive.put_record(&path, &mark)).await;
    stored.map_err(|_| Transient(format!("timed out writing {path}")))?
}
