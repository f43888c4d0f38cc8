//! Prints findings.

use pontoon_proto::status::health::{Finding, Verdict};
use serde_json::{Value, json};

use crate::terminal::format::{Printable, table};
use crate::terminal::shown::shown;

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
                finding.verdict.to_string(),
                finding.check.to_string(),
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
        json!(self.0)
    }

    fn table(&self) -> Option<String> {
        let row = |finding: &Finding| {
            let verdict = finding.verdict.to_string();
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
