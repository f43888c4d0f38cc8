//! Versions and settings that must be the same on all members.

use std::collections::{BTreeMap, BTreeSet};

use super::{Check, ClusterHealth, Finding, Reports, names};
use crate::status::member::MemberStatus;

/// The features that `--max-feature-level` can hold back, each with its level.
const FEATURES: [(u32, &str); 3] = [
    (8, "the cluster key, which closes the peer port"),
    (8, "tokens that survive restarts"),
    (8, "the addresses of clients with certificates in the history"),
];

pub(super) fn check(reports: Reports<'_>, health: &mut ClusterHealth) {
    health.findings.extend(versions(reports));
    health.findings.extend(audit(reports));
}

fn versions(reports: Reports<'_>) -> Option<Finding> {
    let all = BTreeSet::from_iter(reports.statuses().filter_map(|status| status.version.as_ref()));
    // 0.6.0 reports no version. A member that is still joining has no report at all.
    let is_unversioned = |status: &MemberStatus| status.version.is_none() && status.run != 0;
    let has_own = all.iter().any(|version| *version == MemberStatus::VERSION);
    if all.len() > 1 || (has_own && reports.statuses().any(is_unversioned)) {
        let earlier =
            |status: &MemberStatus| is_unversioned(status).then(|| "an earlier release".to_string());
        return Some(Finding::warn(
            Check::Versions,
            reports.each(|status| status.version.clone().or_else(|| earlier(status)))?,
            "finish the upgrade, one member at a time: mixed versions are meant for upgrades only",
        ));
    }
    let known = reports.running().filter(|(_, status)| status.version.is_some());
    let level = known.clone().map(|(_, status)| status.feature_level).min()?;
    let who = if known.clone().count() == reports.0.len() {
        "all"
    } else {
        "the queried members"
    };
    let mut found = format!("{who} run {}", all.first()?);
    if level > 0 {
        found += &format!(", feature level {level}");
    }
    let holders = |has_limit: &dyn Fn(u32) -> bool| {
        let holders = known
            .clone()
            .filter(|(_, status)| has_limit(status.resources.max_feature_level));
        names(holders.map(|(member, _)| member))
    };
    let too_late = holders(&|max| (1..level).contains(&max));
    if !too_late.is_empty() {
        return Some(Finding::warn(
            Check::Versions,
            format!("{found}, which is above --max-feature-level of {too_late}"),
            "remove the setting: it cannot lower the level, so a downgrade needs a backup",
        ));
    }
    let waiting = FEATURES.iter().filter(|(needed, _)| *needed > level);
    let waiting = Vec::from_iter(waiting.map(|(_, feature)| *feature)).join("; ");
    let holding = holders(&|max| max > 0 && max == level);
    if !waiting.is_empty() && !holding.is_empty() {
        found += &format!(", held by --max-feature-level of {holding}; waiting features: {waiting}");
    }
    Some(Finding::ok(Check::Versions, found))
}

fn audit(reports: Reports<'_>) -> Option<Finding> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for (member, status) in reports.running().filter(|(_, status)| !status.is_joining()) {
        groups
            .entry(status.resources.audit_reads)
            .or_default()
            .push(member);
    }
    let groups = Vec::from_iter(groups.into_values().map(|members| names(members.into_iter())));
    (groups.len() > 1).then(|| {
        Finding::warn(
            Check::Audit,
            format!(
                "--audit-reads differs between these groups of members: {}",
                groups.join("; ")
            ),
            "give all members the same prefixes, because each logs only the reads that it serves",
        )
    })
}
