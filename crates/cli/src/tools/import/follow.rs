//! Applies the source's changes to the target as they happen.

use std::sync::atomic::Ordering;
use std::time::Duration;

use pontoon_client::WatchError;
use pontoon_proto::pb::etcdserverpb::WatchCreateRequest;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, MissedTickBehavior};

use super::migration::{Migration, REPORT_INTERVAL, all_keys};
use super::revision::current_revision;
use super::writer::Writer;
use crate::terminal::error::{CommandError, Exit};
use crate::terminal::output;
use crate::terminal::program::Program;
use crate::tools::replication::changes_by_revision;
use crate::tools::replication::read_ahead::{Backlog, read_ahead, revision_of};

const LAG_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// How [`Migration::follow`] ended.
pub enum Followed {
    /// All changes up to this revision of the source are applied.
    UpTo(i64),
    /// Following stopped for this reason; source and target must be compared again.
    Interrupted(&'static str),
}

pub const COMPACTED: &str = "the source has compacted a revision that is still needed";

impl Migration {
    /// Applies every change after `revision`, until Ctrl-C or, with `--until-caught-up`, until the target has
    /// caught up.
    pub async fn follow(&self, revision: i64) -> Result<Followed, CommandError> {
        let all = all_keys();
        let request = WatchCreateRequest {
            key: all.key,
            range_end: all.range_end,
            start_revision: revision + 1,
            ..WatchCreateRequest::default()
        };
        let watcher = match self.source.watch(request).await {
            Err(WatchError::Compacted(_)) => return Ok(Followed::Interrupted(COMPACTED)),
            opened => opened?,
        };
        read_ahead(watcher, async |backlog| {
            self.apply_backlog(backlog, revision).await
        })
        .await
    }

    async fn apply_backlog(&self, mut backlog: Backlog, revision: i64) -> Result<Followed, CommandError> {
        let mut writer = Writer::new(self);
        let mut progress = Progress::new(revision);
        let mut lag_check = tokio::time::interval(LAG_CHECK_INTERVAL);
        lag_check.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut interrupt = signal(SignalKind::interrupt())
            .map_err(|error| CommandError::other(format!("cannot handle Ctrl-C: {error}")))?;
        loop {
            self.leases.set_applied(progress.applied);
            if progress.stop_at.is_some_and(|stop| progress.applied >= stop) {
                return Ok(Followed::UpTo(progress.applied));
            }
            tokio::select! {
                events = backlog.take() => match events {
                    Err(WatchError::Compacted(_)) => return Ok(Followed::Interrupted(COMPACTED)),
                    events => {
                        let events = events?;
                        let last = events.last().map_or(progress.applied, revision_of);
                        let events = self.without_spared(events).await?;
                        for changes in changes_by_revision(&events, |kv| kv) {
                            writer.push(changes).await?;
                        }
                        writer.flush().await?;
                        progress.applied = last;
                    }
                },
                _ = lag_check.tick() => {
                    // If the source does not respond, the next check tries again.
                    if let Ok(now) = current_revision(&self.source).await {
                        progress.update(now, self.is_finishing.load(Ordering::Relaxed));
                    }
                }
                _ = interrupt.recv(), if progress.stop_at.is_none() => {
                    let now = current_revision(&self.source).await?;
                    output::error_line(format!(
                        "finishing: applying the source's changes up to revision {now}"
                    ));
                    progress.stop_at = Some(now);
                    self.is_finishing.store(true, Ordering::Relaxed);
                    exit_at_next_interrupt();
                }
            }
        }
    }
}

struct Progress {
    applied: i64,
    /// The source's revision at the previous lag check.
    checked: Option<i64>,
    stop_at: Option<i64>,
    caught_up: bool,
    reported: Instant,
}

impl Progress {
    fn new(applied: i64) -> Progress {
        Progress {
            applied,
            checked: None,
            stop_at: None,
            caught_up: false,
            reported: Instant::now(),
        }
    }

    /// `now` is the source's current revision. A busy source is always slightly ahead, so the target has
    /// caught up once it has everything that the source had at the previous check.
    fn update(&mut self, now: i64, is_finishing: bool) {
        let goal = self.checked.replace(now).unwrap_or(now);
        if self.applied >= goal && !self.caught_up {
            self.caught_up = true;
            let hint = if is_finishing {
                self.stop_at.get_or_insert(now);
                ""
            } else {
                "; stop the writers and press Ctrl-C to finish"
            };
            output::error_line(format!(
                "caught up, at revision {} of the source{hint}",
                self.applied
            ));
        }
        if self.reported.elapsed() >= REPORT_INTERVAL {
            self.reported = Instant::now();
            let behind = (now - self.applied).max(0);
            output::error_line(format!(
                "at revision {} of the source, {behind} revisions behind",
                self.applied
            ));
        }
    }
}

fn exit_at_next_interrupt() {
    tokio::spawn(async {
        if tokio::signal::ctrl_c().await.is_ok() {
            std::process::exit(Exit::Interrupted.code(Program::current()).into());
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn target_catches_up_with_a_source_that_stays_slightly_ahead() {
        let mut progress = Progress::new(7);
        for (applied, now, stop_at) in [(7, 100, None), (99, 200, None), (290, 300, Some(300))] {
            progress.applied = applied;
            progress.update(now, true);
            assert_eq!(progress.stop_at, stop_at, "applied {applied} of {now}");
        }
    }
}
