//! Stores segments in order, and requests a mark after each.

use std::time::Duration;

use bytes::Bytes;
use pontoon_store::threads;
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;

use super::RETRY_DELAY;
use super::session::Session;
use crate::envelope::Privacy;
use crate::segment::{ChainEnd, Segment};

/// An upload should take no longer than this, plus a second per MiB.
const EXPECTED_LATENCY: Duration = Duration::from_secs(2);

pub struct Upload {
    pub segment: Option<Segment>,
    pub end: ChainEnd,
    pub complete_ms: i64,
}

/// Uploads until the queue is closed. It never skips a segment.
pub async fn run(session: &Session, mut queue: mpsc::Receiver<Upload>, mark: watch::Sender<()>) {
    let archiver = &session.archiver;
    while let Some(Upload {
        segment,
        end,
        complete_ms,
    }) = queue.recv().await
    {
        if let Some(segment) = segment {
            let path = segment.name.path(session.timeline);
            let seal = move || {
                (
                    archiver
                        .archive
                        .seal(&path, &segment.encode(), Privacy::Encrypted),
                    path,
                )
            };
            let (sealed, path) = threads::block_in_place(seal);
            store(session, &path, sealed).await;
            tracing::debug!(first = end.tip.first, last = end.tip.last, "stored a segment");
            session.update(|progress| progress.end = Some(end));
        }
        session.update(|progress| progress.complete_ms = complete_ms);
        mark.send_replace(());
    }
}

/// Repeats an upload until it succeeds.
///
/// A hung upload cannot be distinguished from a slow one. So if it takes longer than expected, it continues
/// alongside a second attempt. After twice that time the lock is released, as a standby may be able to reach
/// the storage.
async fn store(session: &Session, path: &str, sealed: Bytes) {
    let archiver = &session.archiver;
    let expected = EXPECTED_LATENCY + Duration::from_secs_f64(sealed.len() as f64 / f64::from(1 << 20));
    let upload = async |delay| {
        let mut failures = archiver.failure_log();
        if let Some(delay) = delay {
            sleep(delay).await;
        }
        while let Err(error) = archiver.archive.put(path, sealed.clone()).await {
            failures.report("failed to store a segment", &error);
            sleep(RETRY_DELAY).await;
        }
    };
    let report_stall = async {
        sleep(2 * expected).await;
        session.is_stalled.send_replace(true);
        std::future::pending().await
    };
    tokio::select! {
        biased;
        () = upload(None) => {}
        () = upload(Some(expected)) => {}
        () = report_stall => {}
    }
    session.is_stalled.send_replace(false);
}
