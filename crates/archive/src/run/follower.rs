//! Reads the cluster's changes, and cuts them into segments.
//!
//! A segment is cut at most once per interval, and only if something changed. It is cut early if it is large,
//! if a stream has caught up, or if a stream breaks: in those cases its changes are already old, or the
//! cluster may be gone. While nothing changes, only the mark is renewed.
//!
//! Every stream starts with the last archived revision, to prove that the member continues the same history.

use std::sync::atomic::Ordering;

use anyhow::Result;
use pontoon_client::ClientError;
use pontoon_proto::pb::pontoon::client::FollowResponse;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::Code;

use super::cluster::Changes;
use super::resume::{Discontinuity, Start, as_discontinuity, continue_chain};
use super::session::Session;
use super::uploader::Upload;
use super::{RETRY_DELAY, is_permanent};
use crate::segment::SegmentBuilder;

/// The uncompressed size at which a segment is cut.
const SEGMENT_BYTES: usize = 8 << 20;

pub struct Follower<'a> {
    session: &'a Session,
    builder: SegmentBuilder,
    /// When it is full, the follower stops reading, and the member eventually closes the stream.
    queue: mpsc::Sender<Upload>,
    /// The time up to which all changes have been received.
    complete_ms: i64,
    /// Whether a response has arrived since the last upload was queued.
    has_news: bool,
    last_segment: Instant,
    last_mark: Instant,
}

impl<'a> Follower<'a> {
    pub fn new(session: &'a Session, start: &Start, queue: mpsc::Sender<Upload>) -> Follower<'a> {
        Follower {
            session,
            builder: SegmentBuilder::new(start.revision, start.end),
            queue,
            complete_ms: start.mark.complete_ms,
            has_news: false,
            last_segment: Instant::now(),
            last_mark: Instant::now(),
        }
    }

    /// Follows one member after another, until none continues the chain. Returns only a permanent error.
    /// Cancelling it loses no changes.
    pub async fn run(&mut self) -> Result<()> {
        let archiver = &self.session.archiver;
        let mut failures = archiver.failure_log();
        loop {
            let Err(error) = self.follow(false).await else {
                continue;
            };
            if let Some(cause) = error.downcast_ref::<Discontinuity>() {
                tracing::warn!(revision = self.builder.revision(), "ended the timeline: {cause}");
                self.session.end_at_fork().await;
                return Ok(());
            }
            if is_permanent(&error) {
                return Err(error.context("the archiver needs a user with the root role"));
            }
            // A recovered cluster keeps its leases, so the lock does not show that it has another ID.
            if error.downcast_ref().and_then(ClientError::code) == Some(Code::FailedPrecondition)
                && let Ok(header) = archiver.cluster.header().await
                && header.cluster_id != self.session.timeline.cluster.0
            {
                return Ok(());
            }
            let event = match error.downcast_ref().and_then(ClientError::code) {
                Some(Code::Unimplemented) => "found a member that is etcd or too old for archiving",
                _ => "lost the stream of changes",
            };
            failures.report(event, &error);
            self.cut().await?;
            let attempt = self.session.member.fetch_add(1, Ordering::Relaxed) + 1;
            if attempt.is_multiple_of(archiver.cluster.member_count()) {
                sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Receives all changes that were acknowledged before this call, if a member is available.
    pub async fn catch_up(&mut self) {
        for _ in 0..self.session.archiver.cluster.member_count() {
            if self.follow(true).await.is_ok() {
                return;
            }
            self.session.member.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Queues the remaining changes, and closes the queue.
    pub async fn finish(mut self) -> Result<()> {
        self.cut().await
    }

    async fn open(&mut self) -> Result<(Changes, FollowResponse)> {
        // The proof needs the end of a segment.
        self.cut().await?;
        self.builder.discard_partial();
        let session = self.session;
        let member = session
            .archiver
            .cluster
            .member(session.member.load(Ordering::Relaxed))?;
        let end = self.builder.end();
        let from = self.builder.revision() + i64::from(end.is_none());
        let opened = Changes::open(&*member, session.timeline.cluster, from, Some(session.reports())).await;
        if let Some(end) = end {
            return continue_chain(opened, end).await;
        }
        let mut changes = opened.map_err(as_discontinuity)?;
        anyhow::ensure!(from <= changes.revision, Discontinuity::RolledBack);
        let first = changes.receive(Instant::now()).await?;
        Ok((changes, first))
    }

    /// Reads one stream until it fails or, if requested, until it has caught up.
    async fn follow(&mut self, until_caught_up: bool) -> Result<()> {
        let archiver = &self.session.archiver;
        let (mut changes, mut response) = self.open().await?;
        let mut member_ms = changes.time_ms();
        let mut is_behind = true;
        loop {
            let complete_ms = Some(response.complete_ms).filter(|time| *time > 0);
            member_ms = complete_ms.or(member_ms);
            let now_ms = archiver.cluster.now_ms();
            self.builder.add(response, member_ms.unwrap_or(now_ms))?;
            // One clock that is ahead must not make the archive claim the future.
            self.complete_ms = complete_ms.map_or(self.complete_ms, |time| time.min(now_ms));
            self.has_news = true;
            let is_current = match changes.start {
                Some(_) => complete_ms.is_some(),
                None => self.builder.revision() >= changes.revision,
            };
            if is_current && until_caught_up {
                return Ok(());
            }
            let is_large = !self.builder.is_empty() && self.builder.uncompressed_bytes() >= SEGMENT_BYTES;
            let is_wanted = || self.session.is_cut_wanted.swap(false, Ordering::Relaxed);
            if (is_current && (std::mem::take(&mut is_behind) || is_wanted())) || is_large {
                self.cut().await?;
            }
            let mut waiting_since = Instant::now();
            response = loop {
                let last = if self.builder.is_empty() {
                    self.last_mark
                } else {
                    self.last_segment
                };
                tokio::select! {
                    biased;
                    () = sleep_until(last + archiver.settings.interval), if self.has_news => {
                        self.cut().await?;
                        waiting_since = Instant::now();
                    }
                    response = changes.receive(waiting_since) => break response?,
                }
            };
        }
    }

    /// Queues the complete revisions as a segment, if there are any, and the mark that follows it.
    async fn cut(&mut self) -> Result<()> {
        if !self.has_news {
            return Ok(());
        }
        let slot = self.queue.reserve().await?;
        let mut segment = None;
        if !self.builder.is_empty() {
            segment = Some(self.builder.cut(self.session.archiver.cluster.random() as u32)?);
            self.last_segment = Instant::now();
        }
        if let Some(end) = self.builder.end() {
            slot.send(Upload {
                segment,
                end,
                complete_ms: self.complete_ms,
            });
        }
        self.has_news = false;
        self.last_mark = Instant::now();
        Ok(())
    }
}
