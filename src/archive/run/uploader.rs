//! Stores segments in order, and tracks which revisions are restorable.

use std::time::Duration;

use tokio::sync::{Notify, mpsc, watch};
use tokio::time::sleep;

use super::{FailureLog, RETRY_DELAY};
use crate::archive::Archive;
use crate::archive::names::{ClusterId, SegmentName};
use crate::archive::segment::Segment;
use crate::tasks::threads;

/// If an upload has been failing for this long, the lock is released, as a standby may be able to reach the
/// storage.
const MAX_FAILING: Duration = Duration::from_secs(3);
/// The same for an upload that hangs, which cannot be distinguished from a slow one.
const MAX_UPLOAD: Duration = Duration::from_secs(20);

/// The progress of the active archiver.
#[derive(Clone)]
pub struct Progress {
    /// The last revision of the newest segment, or 0.
    pub stored: i64,
    /// The size of the segments that were stored since the takeover.
    pub bytes: u64,
    /// The number of times that a segment did not continue its predecessor.
    pub gaps: u64,
    /// Whether a base and the segments after it lead to `stored`.
    is_covered: bool,
    restorable: watch::Sender<i64>,
}

impl Progress {
    pub fn new(tip: Option<SegmentName>) -> Progress {
        Progress {
            stored: tip.map_or(0, |tip| tip.last),
            bytes: 0,
            gaps: 0,
            is_covered: false,
            // Revision 1 is the empty store. Acknowledging it enables the alert before the first base exists.
            restorable: watch::Sender::new(1),
        }
    }

    /// The newest revision that can be restored.
    pub fn restorable(&self) -> watch::Receiver<i64> {
        self.restorable.subscribe()
    }

    pub fn set_covered(&mut self, is_covered: bool) {
        self.is_covered = is_covered;
        if is_covered {
            self.restorable.send_replace(self.stored);
        }
    }
}

/// Uploads segments until the queue is closed. It never skips one, and notifies `failed` while it cannot
/// store one.
pub async fn run(
    archive: &Archive,
    cluster: ClusterId,
    mut queue: mpsc::Receiver<Segment>,
    progress: &watch::Sender<Progress>,
    failed: &Notify,
) {
    while let Some(segment) = queue.recv().await {
        let name = segment.name;
        let follows_gap = segment.previous.is_none();
        let path = name.path(cluster);
        let sealed = threads::block_in_place(|| archive.seal(&path, &segment.encode()));
        drop(segment);
        let upload = async {
            let started = tokio::time::Instant::now();
            let mut failures = FailureLog::default();
            while let Err(error) = archive.put(&path, sealed.clone()).await {
                failures.report("failed to store a segment", &error);
                if started.elapsed() > MAX_FAILING {
                    failed.notify_one();
                }
                sleep(RETRY_DELAY).await;
            }
        };
        let mut upload = std::pin::pin!(upload);
        if tokio::time::timeout(MAX_UPLOAD, &mut upload).await.is_err() {
            failed.notify_one();
            upload.await;
        }
        tracing::debug!(
            first = name.first,
            last = name.last,
            bytes = sealed.len(),
            "stored a segment"
        );
        progress.send_modify(|progress| {
            progress.stored = name.last;
            progress.bytes += sealed.len() as u64;
            progress.gaps += u64::from(follows_gap);
            progress.set_covered(progress.is_covered && !follows_gap);
        });
    }
}
