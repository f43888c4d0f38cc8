//! The options that select changes for `history`.

use pontoon_proto::pb::pontoon::client::{Change, Stamp};

use super::resolve;
use super::writers::Writers;
use crate::terminal::error::CommandError;
use crate::terminal::time::Time;

#[derive(clap::Args)]
pub struct Filter {
    /// Only changes since this time, such as 15m, 09:14 or 2026-12-19T09:14:00Z
    #[arg(long, value_name = "TIME")]
    pub since: Option<Time>,
    /// Only changes up to this time
    #[arg(long, value_name = "TIME")]
    pub until: Option<Time>,
    #[command(flatten)]
    pub writers: Writers,
    /// Only deletes, including those caused by the end of a lease
    #[arg(long)]
    pub deletes: bool,
}

impl Filter {
    pub fn check(&self) -> Result<(), CommandError> {
        self.since
            .into_iter()
            .chain(self.until)
            .try_for_each(resolve::reject_future)?;
        match (self.since, self.until) {
            (Some(since), Some(until)) if since > until => Err(CommandError::bad_arguments(format!(
                "--since {since} is after --until {until}; swap them"
            ))),
            _ => Ok(()),
        }
    }

    /// Applies every option but `--since`, which the archive's reader applies to whole files.
    pub fn selects_archived(&self, change: &Change) -> bool {
        let unknown = Stamp::default();
        let stamp = change.stamp.as_ref().unwrap_or(&unknown);
        (change.deleted || !self.deletes)
            && self.writers.include(Some(stamp))
            && self.until.is_none_or(|until| stamp.time_ms <= until.millis)
    }
}
