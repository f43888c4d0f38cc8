//! The verdict on a cluster's health. [`assess`] turns the members' reports into [`Finding`]s, which the web page,
//! `pontoon top` and `pontoon doctor` show. The alert rules use the same thresholds.
//!
//! A missing report shows only that a member was not reached: it may be down, or serving on the other side of a
//! partition. So a finding names the members that it could not see, and a check without data is left out.

mod archive;
mod availability;
mod causes;
mod data;
mod finding;
mod peer_port;
mod resources;
#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};

pub use self::archive::is_archive_late;
pub use self::finding::{Check, Finding, Verdict};
pub use self::resources::{MAX_USED_PERCENT, MIN_CERTIFICATE_DAYS, expiring_certificate, is_short_of_space};
use super::cluster::MemberSnapshot;
use super::member::MemberStatus;

/// The result of [`assess`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterHealth {
    /// The number of voter failures that the cluster can tolerate; `None` if no reachable voter can serve.
    pub spare: Option<usize>,
    /// The active alarms, with explanations. They are also in `findings`.
    pub alarms: Vec<String>,
    /// Warnings about space and certificates, each about one member. They are also in `findings`.
    pub warnings: Vec<String>,
    /// The results of all checks, including those that passed. Empty from 0.4.0 and earlier.
    pub findings: Vec<Finding>,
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
    resources::check(reports, &mut health);
    archive::check(reports, &mut health);
    peer_port::check(reports, &mut health);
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

    /// `name: text` for each member that has a text, or `None` if none has.
    fn each(self, text: impl Fn(&MemberStatus) -> Option<String>) -> Option<String> {
        let describe =
            |(member, status): (&MemberSnapshot, _)| Some(format!("{}: {}", member.label(), text(status)?));
        let texts = Vec::from_iter(self.running().filter_map(describe));
        (!texts.is_empty()).then(|| texts.join("; "))
    }
}

fn names<'a>(members: impl Iterator<Item = &'a MemberSnapshot>) -> String {
    Vec::from_iter(members.map(MemberSnapshot::label)).join(", ")
}
