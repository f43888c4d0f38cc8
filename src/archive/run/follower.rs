//! Reads the cluster's changes, and cuts them into segments.
//!
//! A segment is cut at most once per interval, and only if something changed. It is cut early if it is large,
//! if a stream has caught up, or if a stream breaks: in those cases its changes are already old, or the
//! cluster may be gone.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use pontoon_client::ClientError;
use pontoon_proto::error::Error;
use pontoon_proto::pb::pontoon::client::{FollowRequest, FollowResponse};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::{Code, Streaming};

use super::uploader::Progress;
use super::{Archiver, FailureLog, RETRY_DELAY, is_error, is_permanent};
use crate::archive::names::{ClusterId, SegmentName};
use crate::archive::segment::{Segment, SegmentBuilder};

/// The uncompressed size at which a segment is cut.
const SEGMENT_BYTES: usize = 8 << 20;
/// A member sends a response every second, unless an election delays it.
const MAX_SILENCE: Duration = Duration::from_secs(3);

pub struct Follower<'a> {
    archiver: &'a Archiver,
    cluster: ClusterId,
    /// `None` while there is no revision to continue from.
    builder: Option<SegmentBuilder>,
    /// When it is full, the follower stops reading, and the member eventually closes the stream.
    queue: mpsc::Sender<Segment>,
    last_cut: Instant,
    /// The last revision that has been received completely.
    received: watch::Sender<i64>,
    /// The revision to acknowledge.
    restorable: watch::Receiver<i64>,
}

impl<'a> Follower<'a> {
    pub fn new(
        archiver: &'a Archiver,
        cluster: ClusterId,
        tip: Option<SegmentName>,
        queue: mpsc::Sender<Segment>,
        progress: &watch::Sender<Progress>,
    ) -> Follower<'a> {
        Follower {
            archiver,
            cluster,
            builder: tip.map(|tip| SegmentBuilder::new(tip.last, Some(tip))),
            queue,
            last_cut: Instant::now(),
            received: watch::Sender::new(0),
            restorable: progress.borrow().restorable(),
        }
    }

    pub fn received(&self) -> watch::Receiver<i64> {
        self.received.subscribe()
    }

    /// Follows one member after another. Returns only a permanent error. Cancelling it loses no changes.
    pub async fn run(&mut self) -> Result<()> {
        let mut failures = FailureLog::default();
        let members = self.archiver.client.endpoints().len();
        let mut attempt = 0;
        loop {
            let Err(error) = self.follow(attempt).await;
            self.cut().await?;
            if is_error(&error, Error::Compacted) {
                let revision = self.builder.take().map(|builder| builder.revision());
                tracing::warn!(
                    after = revision,
                    "skipped compacted revisions; the archive has a gap"
                );
                continue;
            }
            if is_error(&error, Error::FutureRevision) {
                bail!("the archive has newer revisions than the cluster: archive to another location");
            }
            if is_permanent(&error) {
                return Err(error.context("the archiver needs a user with the root role"));
            }
            let event = match error.downcast_ref().and_then(ClientError::code) {
                Some(Code::Unimplemented) => "found a member that is etcd or too old for archiving",
                _ => "lost the stream of changes",
            };
            failures.report(event, &error);
            attempt += 1;
            if attempt % members == 0 {
                sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Queues the remaining changes, and closes the queue.
    pub async fn finish(mut self) -> Result<()> {
        self.cut().await
    }

    async fn follow(&mut self, attempt: usize) -> Result<std::convert::Infallible> {
        let request = FollowRequest {
            from_revision: self.builder.as_ref().map_or(0, |builder| builder.revision() + 1),
            cluster_id: self.cluster.0,
            archived_revision: 0,
        };
        let member = self.archiver.member(attempt)?;
        let opened = timeout(MAX_SILENCE, member.follow(request, self.restorable.clone())).await;
        let mut stream = opened.context("the member did not respond")??;
        let mut response = receive(&mut stream, Instant::now()).await?;
        let mut backlog_end = response.header.map(|header| header.revision);
        let start = response.revision;
        self.builder
            .get_or_insert_with(|| SegmentBuilder::new(start, None))
            .discard_partial();
        loop {
            let builder = self.builder.as_mut().expect("the builder was just created");
            builder.add(response)?;
            self.received.send_replace(builder.revision());
            let has_caught_up =
                !builder.is_empty() && backlog_end.take_if(|end| builder.revision() >= *end).is_some();
            if has_caught_up || builder.uncompressed_bytes() >= SEGMENT_BYTES {
                self.cut().await?;
            }
            let mut waiting_since = Instant::now();
            response = loop {
                let has_changes = self.builder.as_ref().is_some_and(|builder| !builder.is_empty());
                tokio::select! {
                    biased;
                    () = sleep_until(self.last_cut + self.archiver.settings.interval), if has_changes => {
                        self.cut().await?;
                        waiting_since = Instant::now();
                    }
                    response = receive(&mut stream, waiting_since) => break response?,
                }
            };
        }
    }

    /// Queues the complete revisions as a segment, if there are any.
    async fn cut(&mut self) -> Result<()> {
        if let Some(builder) = self.builder.as_mut().filter(|builder| !builder.is_empty()) {
            self.queue.reserve().await?.send(builder.cut()?);
            self.last_cut = Instant::now();
        }
        Ok(())
    }
}

async fn receive(stream: &mut Streaming<FollowResponse>, waiting_since: Instant) -> Result<FollowResponse> {
    let response = tokio::time::timeout_at(waiting_since + MAX_SILENCE, stream.message()).await;
    let response = response
        .context("the member stopped responding")?
        .map_err(ClientError::from)?;
    response.context("the member closed the stream")
}
