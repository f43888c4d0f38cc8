//! The result of a check.

use serde_json::{Value, json};

use crate::terminal::format::{Printable, table};
use crate::terminal::shown::shown;

/// A revert that fails at the quota leads the operator to `doctor`.
const COMPACTION_WARNING: &str = "Compaction discards the history that an undo needs: if you still have to \
                                      revert a change, compact only up to a revision before it";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    Ok,
    Warn,
    Fail,
}

impl Verdict {
    pub fn name(self) -> &'static str {
        match self {
            Verdict::Ok => "ok",
            Verdict::Warn => "warn",
            Verdict::Fail => "fail",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// The check's name.
    pub check: &'static str,
    pub verdict: Verdict,
    pub found: String,
    /// The suggested fix; empty if nothing is wrong.
    pub next: String,
}

impl Finding {
    pub fn ok(check: &'static str, found: impl Into<String>) -> Finding {
        Finding::new(check, Verdict::Ok, found, "")
    }

    pub fn warn(check: &'static str, found: impl Into<String>, next: impl Into<String>) -> Finding {
        Finding::new(check, Verdict::Warn, found, next)
    }

    pub fn fail(check: &'static str, found: impl Into<String>, next: impl Into<String>) -> Finding {
        Finding::new(check, Verdict::Fail, found, next)
    }

    /// Marks advice that includes a compaction.
    pub fn with_compaction_warning(mut self) -> Finding {
        self.next = format!("{}. {COMPACTION_WARNING}", self.next);
        self
    }

    fn new(
        check: &'static str,
        verdict: Verdict,
        found: impl Into<String>,
        next: impl Into<String>,
    ) -> Finding {
        Finding {
            check,
            verdict,
            found: found.into(),
            next: next.into(),
        }
    }
}

pub struct Findings(pub Vec<Finding>);

impl Findings {
    pub fn worst(&self) -> Verdict {
        let verdicts = self.0.iter().map(|finding| finding.verdict);
        verdicts.max().unwrap_or(Verdict::Ok)
    }

    /// One line for each finding, and one more for its advice.
    pub fn lines(&self) -> String {
        let one = |finding: &Finding| {
            let line = format!(
                "{:<5} {:<9} {}\n",
                finding.verdict.name(),
                finding.check,
                shown(&finding.found)
            );
            match finding.next.as_str() {
                "" => line,
                next => format!("{line}{:<15} next: {next}\n", ""),
            }
        };
        self.0.iter().map(one).collect()
    }
}

impl Printable for Findings {
    fn json(&self) -> Value {
        let one = |finding: &Finding| {
            json!({
                "check": finding.check,
                "verdict": finding.verdict.name(),
                "found": finding.found,
                "next": finding.next,
            })
        };
        self.0.iter().map(one).collect()
    }

    fn table(&self) -> Option<String> {
        let row = |finding: &Finding| {
            let verdict = finding.verdict.name().to_string();
            vec![
                finding.check.to_string(),
                verdict,
                finding.found.clone(),
                finding.next.clone(),
            ]
        };
        let rows = self.0.iter().map(row).collect();
        Some(table(&["check", "verdict", "found", "next"], rows))
    }
}
