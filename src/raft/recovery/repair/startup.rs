//! Drives the repair of a member that cannot start. The [parent module](super) lists the steps.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::storage::RaftLogStorage;
use parking_lot::Mutex;
use pontoon_store::state::Version;
use pontoon_store::state::repair::Span;
use pontoon_store::threads;
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::agreement::{Divergence, SourceFiles};
use super::copies::{CopySource, fetch_entries, fetch_versions, unreadable};
use super::decision::{Copies, Outlook, RemoteStep, Round, decide_remote};
use super::fetch::Fetcher;
use super::files::Files;
use super::{RepairError, RepairSource, Repaired};
use crate::raft::log::damaged::vote_after_snapshot;
use crate::raft::network::Peers;
use crate::raft::recovery::open::Options;
use crate::raft::{LogId, Snapshot};
use crate::tasks::erased;

/// How long a member keeps requesting copies without getting any, in addition to a few election timeouts. The
/// other members may be starting too.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// The interval after the timeout. A snapshot that does not fit may be transferred each time.
const SLOW_RETRY_INTERVAL: Duration = Duration::from_secs(3);

/// The names of other members, by peer URL.
type Members = BTreeMap<String, String>;

/// One repair. Clones share its files, so that they can be served to other members meanwhile.
#[derive(Clone, Default)]
pub struct StartupRepair {
    files: Arc<Mutex<Option<Files>>>,
    /// Set if the repair never gives up.
    on_timeout: Option<OnTimeout>,
}

type OnTimeout = Arc<dyn Fn(&str) + Send + Sync>;

impl StartupRepair {
    /// A repair that continues after each timeout. `report` receives the reason that no member has provided a
    /// snapshot.
    pub fn without_timeout(report: impl Fn(&str) + Send + Sync + 'static) -> StartupRepair {
        StartupRepair {
            files: Arc::default(),
            on_timeout: Some(Arc::new(report)),
        }
    }

    /// Repairs a member after [`OpenError::Damaged`](crate::raft::recovery::open::OpenError) or a `divergence`.
    /// `peer_urls` are tried in addition to those of the members that the log and the snapshot name;
    /// `own_urls` are not. `on_state_read` runs before the wait for other members.
    pub async fn run(
        &self,
        options: &Options,
        divergence: Option<&Divergence>,
        peer_urls: Vec<String>,
        own_urls: &[String],
        on_state_read: impl FnOnce() -> io::Result<()>,
    ) -> Result<Repaired, RepairError> {
        let cloned = options.clone();
        let diverged_at = divergence.map(|divergence| divergence.index);
        let opened = threads::spawn_blocking(move || Files::open(cloned, diverged_at)).await;
        *self.files.lock() = Some(opened.map_err(io::Error::other)??);

        let local = self.with_files(Files::try_local_copies).await??;
        if self.with_files(|files| files.has_lost_vote()).await? {
            return Err(RepairError::VoteLost);
        }
        let repaired = if let Some(source) = local {
            Repaired::From(source)
        } else {
            let mut members: Members = peer_urls.into_iter().map(|url| (url.clone(), url)).collect();
            for (url, name) in self.with_files(Files::members).await?? {
                // A member that was added before it started has no name.
                let name = if name.is_empty() { url.clone() } else { name };
                members.insert(url, name);
            }
            members.retain(|url, _| !own_urls.contains(url));
            self.with_files(Files::open_damaged_state).await?;
            on_state_read()?;
            self.repair_from(&members, options, divergence).await?
        };
        let files = self.files.clone();
        let finished = threads::spawn_blocking(move || {
            let files = files.lock().take();
            files.map_or(Ok(()), Files::finish)
        });
        finished.await.map_err(io::Error::other)??;
        Ok(repaired)
    }

    /// Executes the steps of [`decide_remote`].
    async fn repair_from(
        &self,
        members: &Members,
        options: &Options,
        divergence: Option<&Divergence>,
    ) -> Result<Repaired, RepairError> {
        let peers = options.peers();
        let snapshots = self.with_files(|files| files.snapshots.clone()).await?;
        let mut fetcher = Fetcher::new(&peers, snapshots, options.disk.clone(), divergence);
        let patience = FETCH_TIMEOUT + 5 * options.timing.patience();
        let mut deadline = Instant::now() + patience;
        let mut round = Round::default();
        loop {
            let outlook = Outlook {
                has_peers: !members.is_empty(),
                is_overdue: Instant::now() >= deadline,
            };
            match decide_remote(&round, outlook) {
                RemoteStep::TryCopies => round.copies = Some(self.copy(&peers, members, options).await?),
                RemoteStep::TrySnapshot => {
                    let need = self.with_files(|files| files.need()).await?;
                    round.snapshot = match fetcher.fetch(&Vec::from_iter(members.keys()), need).await {
                        Ok((member, snapshot)) => {
                            let sources = SourceFiles::of(options);
                            // The source is stored first, so that no crash leaves the copy without it.
                            self.with_files(move |_| sources.add(member.member_id)).await??;
                            self.install(snapshot).await?;
                            Some(Ok(member.name))
                        }
                        Err(problems) => Some(Err(problems)),
                    };
                }
                RemoteStep::TryPlaceholders => {
                    self.with_files(Files::accept_placeholders).await??;
                    round.placeholders_suffice = Some(self.with_files(|files| files.is_repaired()).await?);
                }
                RemoteStep::Continue => {
                    deadline = Instant::now() + patience;
                    round = Round::default();
                }
                RemoteStep::Wait => {
                    sleep(RETRY_INTERVAL).await;
                    round = Round::default();
                }
                RemoteStep::Finish(repaired) => return Ok(repaired),
                RemoteStep::Fail(problems) => {
                    let Some(report) = &self.on_timeout else {
                        return Err(RepairError::NoHealthyCopy(problems));
                    };
                    report(&problems);
                    sleep(SLOW_RETRY_INTERVAL).await;
                    round = Round::default();
                }
            }
        }
    }

    async fn copy(&self, peers: &Peers, members: &Members, options: &Options) -> io::Result<Copies> {
        let versions = self.copy_versions(peers, members).await?;
        let entries = self.copy_entries(peers, members, options).await?;
        let Some(source) = versions.or(entries) else {
            return Ok(Copies::Nothing);
        };
        if self.with_files(|files| files.is_repaired()).await? {
            Ok(Copies::Complete(source))
        } else {
            Ok(Copies::Partial)
        }
    }

    /// Returns a source that has repaired a block, if any has.
    async fn copy_versions(&self, peers: &Peers, members: &Members) -> io::Result<Option<RepairSource>> {
        let mut responding = Vec::from_iter(members);
        let mut source = None;
        for span in self.with_files(|files| files.wanted_versions()).await? {
            let spans = [span.clone()];
            let replies = erased::join_all(
                responding
                    .iter()
                    .map(|(url, _)| fetch_versions(peers, url, &spans)),
            )
            .await;
            // The block may have lost nothing but its own checksums.
            let mut attempts = vec![(RepairSource::OwnState, Vec::new())];
            let mut all = Vec::new();
            for (member, reply) in std::mem::take(&mut responding).into_iter().zip(replies) {
                // A member that has failed is left out for the remaining spans, each of which could otherwise
                // wait for its timeout.
                let Ok(copies) = reply else { continue };
                responding.push(member);
                // One member's copies may be wrong, or they may be incomplete.
                all.extend(copies.iter().cloned());
                attempts.extend(
                    [copies, all.clone()].map(|copies| (RepairSource::Peer(member.1.clone()), copies)),
                );
            }
            for (from, copies) in attempts {
                let span = span.clone();
                if self
                    .with_files(move |files| files.offer_versions(&span, &copies))
                    .await??
                {
                    source = Some(from);
                }
            }
        }
        Ok(source)
    }

    /// Returns a member that has provided lost entries, if any has.
    async fn copy_entries<'m>(
        &self,
        peers: &Peers,
        members: &'m Members,
        options: &Options,
    ) -> io::Result<Option<RepairSource>> {
        let Some((from, before)) = self.with_files(|files| files.wanted_entries()).await? else {
            return Ok(None);
        };
        let fetch = |(url, name): (&'m String, &'m String)| async move {
            (name, fetch_entries(peers, url, from, before).await)
        };
        let mut replies: FuturesUnordered<_> = members.iter().map(fetch).collect();
        while let Some((name, reply)) = replies.next().await {
            let Some(reply) = reply.ok().filter(|reply| !reply.entries.is_empty()) else {
                continue;
            };
            let (sources, source) = (SourceFiles::of(options), reply.member_id);
            let offer = move |files: &mut Files| {
                // First, so that no crash leaves the copy without its source.
                if source != 0 {
                    sources.add(source)?;
                }
                files.offer_entries(from, reply.entries)
            };
            if self.with_files(offer).await?? {
                return Ok(Some(RepairSource::Peer(name.clone())));
            }
        }
        Ok(None)
    }

    async fn install(&self, Snapshot { meta, snapshot }: Snapshot) -> io::Result<()> {
        // After a crash, an intact log and the new snapshot would open without another repair.
        if let Some(mut log) = self.with_files(|files| files.intact_log()).await? {
            let vote = log.vote()?;
            if let Some(raised) =
                vote_after_snapshot(vote, meta.last_log_id).filter(|raised| Some(*raised) != vote)
            {
                log.save_vote(&raised).await?;
            }
        }
        self.with_files(move |files| files.snapshots.mark_installed(&snapshot, &meta))
            .await?
    }

    async fn with_files<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Files) -> T + Send + 'static,
    ) -> io::Result<T> {
        let files = self.files.clone();
        let done = threads::spawn_blocking(move || {
            let mut files = files.lock();
            work(files.as_mut().expect("the files are open until the repair ends"))
        });
        Ok(done.await?)
    }

    /// Does not wait, as a step of the repair can take minutes. The other member repeats its request.
    fn read_for_peer<T>(&self, read: impl FnOnce(&mut Files) -> io::Result<T>) -> Result<T, Status> {
        let mut files = self.files.try_lock();
        let files = files.as_mut().and_then(|files| files.as_mut());
        read(files.ok_or_else(|| Status::unavailable("it is busy with its own repair"))?).map_err(unreadable)
    }
}

impl CopySource for StartupRepair {
    fn versions(&self, spans: &[Span]) -> Result<Vec<Version>, Status> {
        self.read_for_peer(|files| files.versions(spans))
    }

    fn entries(&self, from: u64, before: LogId) -> Result<Vec<Bytes>, Status> {
        self.read_for_peer(|files| files.entries(from, before))
    }
}
