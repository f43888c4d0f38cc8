//! Stores segments in order, each followed by the mark.

use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::session::Session;
use super::{RETRY_DELAY, millis};
use crate::archive::envelope::Privacy;
use crate::archive::records::Mark;
use crate::archive::segment::{ChainEnd, Segment};
use crate::tasks::threads;

/// An upload should take no longer than this, plus a second per MiB.
const EXPECTED_LATENCY: Duration = Duration::from_secs(2);
const MAX_DAMAGED_IN_MARK: usize = 1000;

pub struct Upload {
    pub segment: Option<Segment>,
    pub end: ChainEnd,
    pub complete_ms: i64,
}

/// Uploads until the queue is closed. It never skips a segment.
pub async fn run(session: &Session, mut queue: mpsc::Receiver<Upload>) {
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
            store(session, "failed to store a segment", &path, sealed).await;
            tracing::debug!(first = end.tip.first, last = end.tip.last, "stored a segment");
            session.update(|progress| progress.end = Some(end));
        }
        let damaged = session
            .progress()
            .borrow()
            .damaged
            .iter()
            .take(MAX_DAMAGED_IN_MARK)
            .cloned()
            .collect();
        let mark = Mark {
            tip: end.tip.to_string(),
            complete_ms,
            written_ms: archiver.cluster.now_ms(),
            auth_changed_ms: end.auth_changed_ms,
            interval_ms: millis(archiver.settings.interval),
            keep_ms: millis(archiver.settings.keep),
            damaged,
        };
        let path = session.timeline.mark(session.number);
        let sealed = archiver
            .archive
            .seal(&path, &mark.encode_to_vec(), Privacy::Readable);
        store(session, "failed to store the mark", &path, sealed).await;
        session.update(|progress| progress.complete_ms = complete_ms);
    }
}

/// Repeats an upload until it succeeds.
///
/// A hung upload cannot be distinguished from a slow one. So if it takes longer than expected, it continues
/// alongside a second attempt. After twice that time the session ends, as a standby may be able to reach the
/// storage.
async fn store(session: &Session, event: &str, path: &str, sealed: Bytes) {
    let archiver = &session.archiver;
    let expected = EXPECTED_LATENCY + Duration::from_secs_f64(sealed.len() as f64 / f64::from(1 << 20));
    let upload = async |delay| {
        let mut failures = archiver.failure_log();
        if let Some(delay) = delay {
            sleep(delay).await;
        }
        while let Err(error) = archiver.archive.put(path, sealed.clone()).await {
            failures.report(event, &error);
            sleep(RETRY_DELAY).await;
        }
    };
    let give_up = async {
        sleep(2 * expected).await;
        if !session.give_up.is_cancelled() {
            tracing::warn!("released the archiver lock because uploads are failing");
            session.give_up.cancel();
        }
        std::future::pending().await
    };
    tokio::select! {
        biased;
        () = upload(None) => {}
        () = upload(Some(expected)) => {}
        () = give_up => {}
    }
}
