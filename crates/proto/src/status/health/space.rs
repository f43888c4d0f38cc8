//! The space of the members: the quota and when it will be full, the disks, and the memory for the index.
//!
//! All members hold the same data, so they usually run short together. They then share one finding, and once writes
//! are refused, that refusal is the only finding.

use bytesize::ByteSize;

use super::{Check, ClusterHealth, Finding, Reports, Verdict, names};
use crate::status::member::{DiskShortage, Growth, MemberStatus};

/// The share of the quota, and of the memory for the index, from which a member is short of space.
pub const MAX_USED_PERCENT: u64 = 80;
const NOSPACE: &str = "NOSPACE: writes are refused";
const MIN_FREE_DISK: u64 = 1 << 30;
/// The most space that a member keeps free for its log while it receives a snapshot.
const LOG_FLOOR: u64 = 32 << 20;
const HOUR_S: u64 = 3600;
const DAY_S: u64 = 24 * HOUR_S;
/// A forecast beyond an hour causes a warning only if it reaches at most this many times as far as it was measured.
const MAX_WARNING_EXTRAPOLATION: u64 = 100;
/// A forecast that reaches further is left out.
const MAX_EXTRAPOLATION: u64 = 10_000;

pub(super) fn check(reports: Reports<'_>, health: &mut ClusterHealth) {
    let forecast = Forecast::earliest(reports);
    let mut shortages = reports.merged(quota);
    if shortages.is_empty() && forecast.is_some_and(|it| it.is_urgent) {
        shortages.extend(reports.merged(|status| Some(quota_warning(used_percent(status)?))));
    }
    shortages.extend(reports.merged(disk));
    let is_space = |finding: &&Finding| finding.check == Check::Space;
    health
        .warnings
        .extend(shortages.iter().filter(is_space).map(|it| it.found.clone()));
    shortages.extend(reports.merged(memory));

    let mut findings = match refusal(reports) {
        Some(refusal) => vec![with_causes(refusal, &shortages)],
        None if shortages.is_empty() => Vec::from_iter(usage(reports)),
        None => shortages,
    };
    if let Some(first) = findings.first_mut() {
        add_outlook(first, reports, forecast);
    }
    health.findings.extend(findings);
    if reports.has_alarm("NOSPACE") {
        health.alarms.push(NOSPACE.to_string());
        return;
    }
    if reports.0.len() > 1 {
        // A disk that is reported as full has no room for a snapshot either.
        let findings = reports.merged(|status| snapshot(status).filter(|_| status.disk_shortage.is_none()));
        health.findings.extend(findings);
    }
    health.findings.extend(reports.merged(cleared_alarm));
}

/// When the quota of a member will be full.
#[derive(Clone, Copy)]
struct Forecast {
    growth: Growth,
    left_s: u64,
    is_urgent: bool,
}

impl Forecast {
    fn earliest(reports: Reports<'_>) -> Option<Forecast> {
        let forecasts = reports.statuses().filter_map(Forecast::of);
        forecasts.min_by_key(|it| (!it.is_urgent, it.left_s))
    }

    fn of(status: &MemberStatus) -> Option<Forecast> {
        let growth = status.growth?;
        let left_bytes = status.resources.quota.checked_sub(status.bytes)?;
        let left_s = left_bytes
            .saturating_mul(HOUR_S)
            .checked_div(growth.bytes_per_hour)?;
        // Automatic compaction runs at least hourly, and may end the growth.
        let horizon_s = match status.resources.auto_compaction {
            Some(true) => HOUR_S,
            _ => (MAX_WARNING_EXTRAPOLATION * growth.period_s).clamp(HOUR_S, DAY_S),
        };
        (left_s <= MAX_EXTRAPOLATION * growth.period_s).then_some(Forecast {
            growth,
            left_s,
            is_urgent: left_s <= horizon_s,
        })
    }
}

/// Adds when the quota will be full and whether compaction is off, and requests the prefix that is responsible.
fn add_outlook(finding: &mut Finding, reports: Reports<'_>, forecast: Option<Forecast>) {
    if finding.verdict != Verdict::Ok {
        finding.data_after_revision = Some(0);
    }
    if let Some(Forecast { growth, left_s, .. }) = forecast.filter(|_| finding.verdict != Verdict::Fail) {
        finding.found += &format!(
            "; at the rate of the last {}, {} per hour, the quota will be full in {}",
            about(growth.period_s),
            ByteSize(growth.bytes_per_hour),
            about(left_s)
        );
        finding.data_after_revision = Some(growth.after_revision);
    }
    // The leader compacts, and any voter may become the leader.
    let voters = reports.running().filter(|(member, _)| member.voter);
    let without = voters
        .clone()
        .filter(|(_, it)| it.resources.auto_compaction == Some(false));
    match without.clone().count() {
        0 => {}
        count if count == voters.count() => finding.found += "; automatic compaction is off",
        _ => {
            finding.found += &format!(
                "; automatic compaction is off on {}",
                names(without.map(|(it, _)| it))
            )
        }
    }
}

/// A duration in a single unit, rounded down.
fn about(seconds: u64) -> String {
    let units = [(DAY_S, "days"), (HOUR_S, "h"), (60, "min")];
    let (unit_s, name) = units
        .into_iter()
        .find(|(unit_s, _)| seconds >= 2 * unit_s)
        .unwrap_or((1, "s"));
    format!("{} {name}", seconds / unit_s)
}

fn usage(reports: Reports<'_>) -> Option<Finding> {
    let free = reports.statuses().filter_map(|it| it.resources.free_disk).min()?;
    let fullest = reports.statuses().max_by_key(|it| (used_percent(it), it.bytes))?;
    let mut found = format!("{} of data", ByteSize(fullest.bytes));
    if let Some(percent) = used_percent(fullest) {
        found += &format!(", which is {percent}% of the quota");
    }
    Some(Finding::ok(
        Check::Space,
        format!("{found}; every disk has at least {} free", ByteSize(free)),
    ))
}

/// The finding of a cluster that refuses writes for lack of space.
fn refusal(reports: Reports<'_>) -> Option<Finding> {
    let next = "enlarge the quota or the disk, or delete keys and run pontoon compaction --keep 1h, with a shorter \
                period if necessary; see pontoon explain no-space";
    let alarm = Finding::fail(Check::Alarms, NOSPACE, next).with_compaction_warning();
    reports
        .has_alarm("NOSPACE")
        .then_some(alarm)
        .or_else(|| quorum_without_space(reports))
}

fn with_causes(mut refusal: Finding, causes: &[Finding]) -> Finding {
    for cause in causes {
        refusal.found += &format!("; {}", cause.found);
    }
    if causes.is_empty() && refusal.check == Check::Alarms {
        refusal.next =
            "no reachable member is short of space now. A running member soon clears its own alarm. For \
                        any other, which pontoon alarm list shows, run pontoon alarm disarm"
                .to_string();
    }
    refusal
}

/// Reports the voters that are short of disk space, if the others are no majority.
fn quorum_without_space(reports: Reports<'_>) -> Option<Finding> {
    let voters = reports.0.iter().filter(|member| member.voter).count();
    let short = reports
        .running()
        .filter(|(member, status)| member.voter && status.disk_shortage.is_some());
    let count = short.clone().count();
    (count > 0 && 2 * (voters - count) <= voters).then(|| {
        let names = names(short.map(|(member, _)| member));
        Finding::fail(
            Check::Space,
            format!("writes are refused, because no majority has disk space: it is low on {names}"),
            "free space on those disks, or delete keys and compact (see pontoon explain no-space)",
        )
    })
}

/// The used share of a limit. A limit of 0 is none.
fn percent(used: u64, limit: u64) -> Option<u64> {
    used.saturating_mul(100).checked_div(limit)
}

fn used_percent(status: &MemberStatus) -> Option<u64> {
    percent(status.bytes, status.resources.quota)
}

fn quota(status: &MemberStatus) -> Option<Finding> {
    used_percent(status)
        .filter(|used| *used >= MAX_USED_PERCENT)
        .map(quota_warning)
}

fn quota_warning(percent: u64) -> Finding {
    let next = "raise the members' --quota-backend-bytes, delete keys, or discard old versions with pontoon compaction \
                --keep 1h and the members' --auto-compaction-retention";
    Finding::warn(Check::Space, format!("{percent}% of the quota is used"), next).with_compaction_warning()
}

fn disk(status: &MemberStatus) -> Option<Finding> {
    let free = ByteSize(status.resources.free_disk?);
    let consequence = match status.disk_shortage {
        None if free.0 >= MIN_FREE_DISK => return None,
        None => "",
        Some(DiskShortage::Low) => ", which is too little for new data",
        Some(DiskShortage::Full) => ", so the member falls behind",
        Some(DiskShortage::NoRoomForSnapshot) => {
            return Some(Finding::warn(
                Check::Space,
                format!(
                    "the disk has {free} left, which is too little for the snapshot that the member needs"
                ),
                "delete keys and compact, or enlarge its disk: the member catches up by itself once the live data fits",
            ));
        }
    };
    let next = "free disk space, or discard old versions with pontoon compaction --keep 1h";
    Some(
        Finding::warn(
            Check::Space,
            format!("the disk has {free} left{consequence}"),
            next,
        )
        .with_compaction_warning(),
    )
}

fn memory(status: &MemberStatus) -> Option<Finding> {
    let limit = status.resources.index_limit?;
    percent(status.footprint, limit).filter(|used| *used >= MAX_USED_PERCENT)?;
    let found = format!(
        "keys, versions and leases take {} of memory, and NOSPACE is raised above {}",
        ByteSize(status.footprint),
        ByteSize(limit)
    );
    let next = "compact, delete keys, or raise the memory limit";
    Some(Finding::warn(Check::Memory, found, next).with_compaction_warning())
}

fn snapshot(status: &MemberStatus) -> Option<Finding> {
    let free = ByteSize(status.resources.free_disk?);
    let needed = ByteSize(status.bytes + status.bytes / 8 + LOG_FLOOR);
    (needed > free).then(|| {
        Finding::warn(
            Check::CatchUp,
            format!("needs up to {needed} to receive a snapshot, but its disk has {free} free"),
            "enlarge the disk: the member could not catch up after an outage",
        )
    })
}

fn cleared_alarm(status: &MemberStatus) -> Option<Finding> {
    let minutes = status.nospace_cleared_s.filter(|age| *age < DAY_S)? / 60;
    Some(Finding::warn(
        Check::Nospace,
        format!("ran out of space, and cleared its NOSPACE alarm {minutes} min ago"),
        "to keep it from returning, set the members' --auto-compaction-retention, or enlarge the quota or the disk",
    ))
}
