//! The verdict on a cluster's health. [`assess`] turns the members' reports into [`Finding`]s, which the web page,
//! `pontoon top` and `pontoon doctor` show. The alert rules use the same thresholds.
//!
//! A missing report shows only that a member was not reached: it may be down, or serving on the other side of a
//! partition. So a finding names the members that it could not see, and a check without data is left out.

mod archive;
mod availability;
mod causes;
mod certificates;
mod data;
mod exposure;
mod finding;
mod machines;
mod peer_port;
mod settings;
mod space;
#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};

pub use self::archive::is_archive_late;
pub use self::certificates::{MIN_CERTIFICATE_DAYS, expiring_certificate};
pub use self::exposure::exposure_findings;
pub use self::finding::{Check, Finding, Verdict};
pub use self::machines::{MAX_CLOCK_DIFFERENCE_S, MAX_FSYNC_MS, clock_warning};
pub use self::space::MAX_USED_PERCENT;
use super::member::MemberStatus;
use super::member_snapshot::MemberSnapshot;

/// The result of [`assess`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterHealth {
    /// The number of voter failures that the cluster can tolerate; `None` if no reachable voter can serve.
    pub spare: Option<usize>,
    /// The active alarms, with explanations. They are also in `findings`.
    pub alarms: Vec<String>,
    /// Warnings about space and certificates. They are also in `findings`.
    pub warnings: Vec<String>,
    /// The results of all checks, including those that passed. Empty from 0.4.0 and earlier.
    pub findings: Vec<Finding>,
    /// Warnings about a choice of settings. They do not count toward the verdict, where a permanent "Degraded" would
    /// hide faults.
    pub notices: Vec<Finding>,
}

impl ClusterHealth {
    /// The findings that need attention.
    pub fn problems(&self) -> impl Iterator<Item = &Finding> {
        self.findings.iter().filter(|it| it.verdict != Verdict::Ok)
    }
}

/// Assesses a cluster. `members` has every member, with its report if there is one.
pub fn assess(members: &[MemberSnapshot]) -> ClusterHealth {
    let reports = Reports(members);
    let mut health = ClusterHealth::default();
    availability::check(reports, &mut health);
    data::check(reports, &mut health);
    space::check(reports, &mut health);
    certificates::check(reports, &mut health);
    archive::check(reports, &mut health);
    peer_port::check(reports, &mut health);
    machines::check(reports, &mut health);
    settings::check(reports, &mut health);
    health.notices = exposure_findings(members);
    health.notices.retain(|notice| notice.verdict != Verdict::Ok);
    health
}

#[derive(Clone, Copy)]
struct Reports<'a>(&'a [MemberSnapshot]);

impl<'a> Reports<'a> {
    /// The members with a current report.
    fn running(self) -> impl Iterator<Item = (&'a MemberSnapshot, &'a MemberStatus)> + Clone {
        self.0
            .iter()
            .filter_map(|member| Some((member, member.running()?)))
    }

    fn statuses(self) -> impl Iterator<Item = &'a MemberStatus> + Clone {
        self.running().map(|(_, status)| status)
    }

    fn has_alarm(self, name: &str) -> bool {
        self.statuses().flat_map(|it| &it.alarms).any(|it| it == name)
    }

    /// Runs a check on each member. Members that need the same next step share one finding.
    fn merged(self, check: impl Fn(&MemberStatus) -> Option<Finding>) -> Vec<Finding> {
        let mut merged: Vec<Finding> = Vec::new();
        for (member, status) in self.running() {
            let Some(finding) = check(status) else { continue };
            match merged.iter_mut().find(|known| known.next == finding.next) {
                Some(known) => known.member = None,
                None => merged.push(finding.about(member.id)),
            }
        }
        for finding in &mut merged {
            let text =
                |status: &MemberStatus| Some(check(status).filter(|it| it.next == finding.next)?.found);
            finding.found = self.each(text).expect("a member has this finding");
        }
        merged
    }

    /// `names: text` for each text that members have, or `None` if none has one.
    fn each(self, text: impl Fn(&MemberStatus) -> Option<String>) -> Option<String> {
        let mut groups: Vec<(String, Vec<&MemberSnapshot>)> = Vec::new();
        for (member, status) in self.running() {
            let Some(text) = text(status) else { continue };
            match groups.iter_mut().find(|(known, _)| *known == text) {
                Some((_, members)) => members.push(member),
                None => groups.push((text, vec![member])),
            }
        }
        let describe = |(text, members): (String, Vec<_>)| format!("{}: {text}", names(members.into_iter()));
        let texts = Vec::from_iter(groups.into_iter().map(describe));
        (!texts.is_empty()).then(|| texts.join("; "))
    }
}

fn names<'a>(members: impl Iterator<Item = &'a MemberSnapshot>) -> String {
    Vec::from_iter(members.map(MemberSnapshot::label)).join(", ")
}
