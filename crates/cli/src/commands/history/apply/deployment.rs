//! The label of a deployment's writes.
//!
//! A pipeline repeats an interrupted apply without any new option. One undo must still cover both runs, so the second
//! run continues with the label of the first. It does so on three pieces of evidence: the label has the same digest,
//! the history has fewer writes than the label says were planned, and work remains that the first run never reached.

use std::fmt;

use bytes::Bytes;
use pontoon_client::{Client, ClientError};
use pontoon_proto::pb::pontoon::client::{RevisionSummary, SummarizeRequest};

use crate::commands::KeyRange;
use crate::commands::history::revert::command_line::RunLabel;
use crate::terminal::output;

/// The search for an interrupted run reads this many pages of the prefix's history, of up to 1,000 revisions each.
const MAX_SEARCHED_PAGES: usize = 20;

/// Written as `apply-PLANNED-WRITES-DIGEST-NONCE`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Deployment {
    /// The revision of the state that the first run replaced.
    planned_at: i64,
    /// The size of the first run's plan.
    writes: usize,
    /// A few bits of the file's digest. Anyone who may read one key sees the label, and more bits would let that user
    /// confirm a guess at the other values.
    digest: u16,
    nonce: u32,
}

impl Deployment {
    pub fn new(planned_at: i64, writes: usize, digest: u64) -> Deployment {
        Deployment {
            planned_at,
            writes,
            digest: digest as u16,
            nonce: rand::random(),
        }
    }

    fn parse(label: &str) -> Option<Deployment> {
        let mut parts = label.strip_prefix("apply-")?.split('-');
        let deployment = Deployment {
            planned_at: parts.next()?.parse().ok()?,
            writes: parts.next()?.parse().ok()?,
            digest: u16::from_str_radix(parts.next()?, 16).ok()?,
            nonce: u32::from_str_radix(parts.next()?, 16).ok()?,
        };
        (deployment.to_string() == label).then_some(deployment)
    }

    /// The latest deployment in the range, if it is an incomplete one of the same file, and can still be undone.
    /// `last_key` is the last key that this run will write.
    pub async fn interrupted_run(
        self,
        client: &Client,
        range: &KeyRange,
        last_key: Bytes,
    ) -> Result<Option<Deployment>, ClientError> {
        let mut request = SummarizeRequest {
            key: range.key.clone(),
            range_end: range.range_end.clone(),
            ..SummarizeRequest::default()
        };
        let latest = latest(client, request.clone()).await?;
        let Some(earlier) = latest.filter(|earlier| earlier.digest == self.digest) else {
            return Ok(None);
        };
        // A run that skipped a key also has fewer writes than it planned. But it left only keys that have changed
        // since its plan, whereas an interrupted run never reached its last ones.
        let of_last_key = SummarizeRequest {
            key: last_key,
            ..SummarizeRequest::default()
        };
        if earlier.writes_since_plan(client, of_last_key).await? != Some(0) {
            return Ok(None);
        }
        request.label = earlier.to_string();
        let Some(written) = earlier.writes_since_plan(client, request).await? else {
            return Ok(None);
        };
        if written >= earlier.writes {
            return Ok(None);
        }
        output::error_line(format!(
            "Continuing the deployment {earlier}, which wrote {written} of {} keys. The undo covers those too.",
            earlier.writes
        ));
        Ok(Some(earlier))
    }

    /// Counts the writes that a request selects. Returns `None` if the history since the plan is incomplete.
    async fn writes_since_plan(
        self,
        client: &Client,
        mut request: SummarizeRequest,
    ) -> Result<Option<usize>, ClientError> {
        request.min_revision = self.planned_at + 1;
        let mut written = 0;
        loop {
            let page = client.summarize_history(request.clone()).await?;
            if page.compact_revision > self.planned_at {
                return Ok(None);
            }
            written += page
                .summaries
                .iter()
                .map(|it| (it.puts + it.deletes) as usize)
                .sum::<usize>();
            request.before_revision = page.next_before_revision;
            if request.before_revision == 0 {
                return Ok(Some(written));
            }
        }
    }
}

async fn latest(client: &Client, mut request: SummarizeRequest) -> Result<Option<Deployment>, ClientError> {
    let deployment_of = |summary: &RevisionSummary| Deployment::parse(&summary.stamp.as_ref()?.label);
    for _ in 0..MAX_SEARCHED_PAGES {
        let page = client.summarize_history(request.clone()).await?;
        let found = page.summaries.iter().find_map(deployment_of);
        if found.is_some() || page.next_before_revision == 0 {
            return Ok(found);
        }
        request.before_revision = page.next_before_revision;
    }
    Ok(None)
}

impl From<Deployment> for RunLabel {
    fn from(deployment: Deployment) -> RunLabel {
        RunLabel {
            label: deployment
                .to_string()
                .parse()
                .expect("the longest label has 60 characters"),
            planned_at: deployment.planned_at,
            is_shared: false,
        }
    }
}

impl fmt::Display for Deployment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Deployment {
            planned_at,
            writes,
            digest,
            nonce,
        } = self;
        write!(f, "apply-{planned_at}-{writes}-{digest:04x}-{nonce:08x}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longest_label_is_valid_and_only_the_exact_form_is_parsed() {
        let longest = Deployment::new(i64::MAX, usize::MAX, u64::MAX);
        assert_eq!(
            Deployment::parse(RunLabel::from(longest).label.as_str()),
            Some(longest)
        );
        assert_eq!(Deployment::parse("apply-4-9-beef"), None);
    }
}
