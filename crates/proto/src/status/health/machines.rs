//! Members that are behind, and the disks, clocks and file descriptors of their machines.

use super::{Check, ClusterHealth, Finding, MAX_USED_PERCENT, Reports};
use crate::status::member::{MemberStatus, reported_problems};
use crate::status::member_snapshot::MemberSnapshot;

/// A larger clock skew breaks certificate validation and makes logs hard to compare. The protocol does not
/// depend on clocks.
pub const MAX_CLOCK_DIFFERENCE_S: i64 = 2;
/// The highest acceptable 99th percentile of fsync times.
pub const MAX_FSYNC_MS: u64 = 100;
/// A busy member may be this far behind.
const MAX_LAG_ENTRIES: u64 = 5000;
/// Reports whose ages differ by no more than this show the same moment.
const SAME_MOMENT_MS: u64 = 50;

pub(super) fn check(reports: Reports<'_>, health: &mut ClusterHealth) {
    // A member with a reported problem has its finding, and these would only be symptoms.
    let problems = reported_problems(reports.statuses());
    let is_sick = |member: &&MemberSnapshot| problems.iter().any(|it| it.problem.member == member.id);
    let others = Vec::from_iter(reports.0.iter().filter(|member| !is_sick(member)).cloned());
    let others = Reports(&others);
    health.findings.extend(
        [lag(others), clocks(reports), syncs(others), files(reports)]
            .into_iter()
            .flatten(),
    );
}

fn lag(reports: Reports<'_>) -> Option<Finding> {
    reports.running().next()?;
    // A busy cluster advances by thousands of entries between two reports, so a newer one proves nothing.
    let behind = |member: &MemberSnapshot, status: &MemberStatus| {
        let not_newer = reports
            .running()
            .filter(|(other, _)| other.age_ms.map(|age| age + SAME_MOMENT_MS) >= member.age_ms);
        let entries = not_newer.map(|(_, other)| other.applied).max()? - status.applied;
        (entries > MAX_LAG_ENTRIES && !status.is_joining())
            .then(|| format!("{}: {entries} entries behind", member.label()))
    };
    let behind = Vec::from_iter(
        reports
            .running()
            .filter_map(|(member, status)| behind(member, status)),
    );
    Some(if behind.is_empty() {
        Finding::ok(
            Check::Lag,
            format!("no member is more than {MAX_LAG_ENTRIES} entries behind"),
        )
    } else {
        let next = "it may be catching up; if it stays behind, its disk or its network is too slow";
        Finding::warn(Check::Lag, behind.join("; "), next)
    })
}

fn clocks(reports: Reports<'_>) -> Option<Finding> {
    let with_clock = reports.running().filter(|(_, status)| status.now > 0);
    let clocks = with_clock.map(|(member, status)| (status.now + member.age_ms.unwrap_or(0), member.label()));
    let ((earliest, behind), (latest, ahead)) = clocks.clone().min().zip(clocks.max())?;
    let seconds = (latest - earliest) / 1000;
    (seconds > MAX_CLOCK_DIFFERENCE_S as u64).then(|| {
        clock_warning(format!(
            "the clock of {ahead} is {seconds} s ahead of that of {behind}"
        ))
    })
}

/// The warning about clocks that differ.
pub fn clock_warning(found: String) -> Finding {
    let next = "run chrony or ntpd on each member: data is safe, but certificate and token expiry depend on the clock";
    Finding::warn(Check::Clocks, found, next)
}

fn syncs(reports: Reports<'_>) -> Option<Finding> {
    let times = reports.each(|status| Some(format!("up to {} ms", status.fsync_p99_ms?)))?;
    let found = format!("WAL fsync p99, {times}");
    Some(
        if reports.statuses().any(|it| it.fsync_p99_ms > Some(MAX_FSYNC_MS)) {
            let next = "every write waits for an fsync: run pontoon doctor --data-dir DIR on that machine to measure its disk";
            Finding::warn(Check::Syncs, found, next)
        } else {
            Finding::ok(Check::Syncs, found)
        },
    )
}

fn files(reports: Reports<'_>) -> Option<Finding> {
    reports.statuses().find(|status| status.open_files.is_some())?;
    let near_limit = reports.each(|status| {
        let (open, limit) = status.open_files?;
        (open * 100 > limit.saturating_mul(MAX_USED_PERCENT)).then(|| format!("{open} of {limit}"))
    });
    Some(match near_limit {
        Some(members) => Finding::warn(
            Check::Open,
            format!("close to the file descriptor limit: {members}"),
            "raise the limit (LimitNOFILE=65536), or find the clients that leak connections",
        ),
        None => Finding::ok(
            Check::Open,
            format!("no member uses more than {MAX_USED_PERCENT}% of its file descriptor limit"),
        ),
    })
}
