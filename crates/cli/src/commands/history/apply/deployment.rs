//! The label of a deployment's writes.
//!
//! A pipeline repeats an interrupted apply without any new option. One undo must still cover both runs, so the second
//! run continues with the label of the first. The label has the number of planned writes, and the history shows how
//! many of them were made. A run continues a deployment if it plans exactly the remainder, or has the same
//! `--keep-after`.

use std::fmt;

use pontoon_client::{Client, ClientError};
use pontoon_proto::pb::pontoon::client::{RevisionSummary, SummarizeRequest};

use crate::commands::KeyRange;
use crate::commands::history::revert::command_line::RunLabel;
use crate::terminal::output;

/// The search for an interrupted run reads this many pages of the prefix's history, of up to 1,000 revisions each.
const MAX_SEARCHED_PAGES: usize = 20;

/// Written as `apply-PLANNED-WRITES-NONCE`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Deployment {
    /// The revision of the state that the first run replaced.
    planned_at: i64,
    /// The size of the first run's plan.
    writes: usize,
    nonce: u32,
}

impl Deployment {
    pub fn new(planned_at: i64, writes: usize) -> Deployment {
        Deployment {
            planned_at,
            writes,
            nonce: rand::random(),
        }
    }

    fn parse(label: &str) -> Option<Deployment> {
        let mut parts = label.strip_prefix("apply-")?.split('-');
        let deployment = Deployment {
            planned_at: parts.next()?.parse().ok()?,
            writes: parts.next()?.parse().ok()?,
            nonce: u32::from_str_radix(parts.next()?, 16).ok()?,
        };
        (deployment.to_string() == label).then_some(deployment)
    }

    /// Whether this plan continues `earlier`, of which `written` keys were written.
    fn continues(self, earlier: Deployment, written: usize) -> bool {
        written < earlier.writes
            && (written + self.writes == earlier.writes || self.planned_at == earlier.planned_at)
    }

    /// The latest deployment in the range, if this plan continues it and it can still be undone.
    pub async fn interrupted_run(
        self,
        client: &Client,
        range: &KeyRange,
    ) -> Result<Option<Deployment>, ClientError> {
        let mut request = SummarizeRequest {
            key: range.key.clone(),
            range_end: range.range_end.clone(),
            ..SummarizeRequest::default()
        };
        let Some(earlier) = latest(client, request.clone()).await? else {
            return Ok(None);
        };
        request.label = earlier.to_string();
        request.min_revision = earlier.planned_at + 1;
        let mut written = 0;
        loop {
            let page = client.summarize_history(request.clone()).await?;
            if page.compact_revision > earlier.planned_at {
                return Ok(None);
            }
            written += page
                .summaries
                .iter()
                .map(|it| (it.puts + it.deletes) as usize)
                .sum::<usize>();
            request.before_revision = page.next_before_revision;
            if request.before_revision == 0 {
                break;
            }
        }
        if !self.continues(earlier, written) {
            return Ok(None);
        }
        output::error_line(format!(
            "Continuing the deployment {earlier}, which stopped after {written} of {} keys.",
            earlier.writes
        ));
        Ok(Some(earlier))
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
                .expect("the longest label has 55 characters"),
            planned_at: deployment.planned_at,
            is_shared: false,
        }
    }
}

impl fmt::Display for Deployment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "apply-{}-{}-{:08x}", self.planned_at, self.writes, self.nonce)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longest_label_is_valid_and_only_the_exact_form_is_parsed() {
        let longest = Deployment::new(i64::MAX, usize::MAX);
        assert_eq!(
            Deployment::parse(RunLabel::from(longest).label.as_str()),
            Some(longest)
        );
        assert_eq!(Deployment::parse("apply-4-9-beef"), None);
    }

    #[test]
    fn only_the_remainder_of_an_incomplete_deployment_continues_it() {
        let earlier = Deployment::new(7, 300);
        for (planned_at, writes, written, expected) in [
            (9, 44, 256, true),
            (7, 43, 256, true),
            (9, 43, 256, false),
            (7, 1, 300, false),
            (9, 300, 300, false),
        ] {
            assert_eq!(
                Deployment::new(planned_at, writes).continues(earlier, written),
                expected
            );
        }
    }
}
