//! The result of a check.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::status::event::Id;

/// A revert that fails at the quota leads the operator to this advice.
const COMPACTION_WARNING: &str = "Compaction discards the history that an undo needs: if you still have to \
                                  revert a change, compact only up to a revision before it";

/// The subject of a finding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[allow(missing_docs, reason = "each finding describes itself")]
pub enum Check {
    Quorum,
    Reach,
    Leader,
    Timeout,
    Serving,
    Replicas,
    Health,
    Alarms,
    Clusters,
    Data,
    Damage,
    Repair,
    Space,
    Memory,
    Certificates,
    CatchUp,
    Nospace,
    Archive,
    Restore,
    PeerPort,
    Access,
    Audit,
    Lag,
    Versions,
    Clocks,
    Syncs,
    Open,
    // The others need more than the reports, so only `pontoon doctor` runs them.
    Files,
    Disk,
    Login,
    Start,
    Urls,
    Election,
    /// A value of a later version.
    #[serde(other)]
    Unknown,
}

/// How serious a finding is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Verdict {
    /// Nothing is wrong.
    Ok,
    /// The cluster is degraded, or will be soon.
    Warn,
    /// Some requests fail.
    #[serde(other)]
    Fail,
}

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// The check.
    pub check: Check,
    /// Its verdict.
    pub verdict: Verdict,
    /// The evidence.
    pub found: String,
    /// The next step; empty if nothing is wrong.
    pub next: String,
    /// The member that the finding is about, if it is about a single one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member: Option<Id>,
    /// If set, the finding is about the data after this revision. Reports have no keys, so a tool that may read them
    /// adds the result of `Diagnostics.LargestPrefix`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_after_revision: Option<i64>,
}

impl Finding {
    /// A check that passed.
    pub fn ok(check: Check, found: impl Into<String>) -> Finding {
        Finding {
            verdict: Verdict::Ok,
            ..Finding::warn(check, found, "")
        }
    }

    /// See [`Verdict::Warn`].
    pub fn warn(check: Check, found: impl Into<String>, next: impl Into<String>) -> Finding {
        Finding {
            check,
            verdict: Verdict::Warn,
            found: found.into(),
            next: next.into(),
            member: None,
            data_after_revision: None,
        }
    }

    /// See [`Verdict::Fail`].
    pub fn fail(check: Check, found: impl Into<String>, next: impl Into<String>) -> Finding {
        Finding {
            verdict: Verdict::Fail,
            ..Finding::warn(check, found, next)
        }
    }

    /// Marks advice that includes a compaction.
    pub(super) fn with_compaction_warning(mut self) -> Finding {
        self.next = format!("{}. {COMPACTION_WARNING}", self.next);
        self
    }

    pub(super) fn about(mut self, member: Id) -> Finding {
        self.member = Some(member);
        self
    }
}

impl fmt::Display for Check {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}
