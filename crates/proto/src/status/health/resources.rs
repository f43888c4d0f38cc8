//! Early warnings about each member's space, memory and certificates.

use bytesize::ByteSize;

use super::{Check, ClusterHealth, Finding, Reports, names};
use crate::status::member::{DiskShortage, MemberStatus};

/// The share of the quota, and of the memory for the index, from which a member is short of space.
pub const MAX_USED_PERCENT: u64 = 80;
/// A certificate that expires sooner than this causes a warning.
pub const MIN_CERTIFICATE_DAYS: i64 = 14;
const MIN_FREE_DISK: u64 = 1 << 30;
/// The most space that a member keeps free for its log while it receives a snapshot.
const LOG_FLOOR: u64 = 32 << 20;
const DAY_S: u64 = 86_400;

pub(super) fn check(reports: Reports<'_>, health: &mut ClusterHealth) {
    for (member, status) in reports.running() {
        let snapshot = snapshot(status).filter(|_| reports.0.len() > 1);
        let space = [quota(status), disk(status), certificate(status)];
        let others = [memory(status), snapshot, cleared_alarm(status)];
        for mut finding in space.into_iter().chain(others).flatten() {
            finding.found = format!("{}: {}", member.label(), finding.found);
            if matches!(finding.check, Check::Space | Check::Certificates) {
                health.warnings.push(finding.found.clone());
            }
            health.findings.push(finding.about(member.id));
        }
    }
    health.findings.extend(quorum_without_space(reports));
    let usage = reports.each(|status| {
        let free = ByteSize(status.resources.free_disk?);
        Some(format!(
            "{} of data, {free} of free disk space",
            ByteSize(status.bytes)
        ))
    });
    let usage = usage.filter(|_| health.warnings.is_empty());
    health
        .findings
        .extend(usage.map(|usage| Finding::ok(Check::Space, usage)));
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

/// Whether deleting keys would relieve this member.
pub fn is_short_of_space(status: &MemberStatus) -> bool {
    status.alarms.iter().any(|alarm| alarm == "NOSPACE")
        || status.disk_shortage.is_some()
        || quota(status).is_some()
        || memory(status).is_some()
        || status.resources.free_disk.is_some_and(|free| free < status.bytes)
}

/// The used share of a limit in percent, if it deserves a warning. A limit of 0 is none.
fn nearly_used(used: u64, limit: u64) -> Option<u64> {
    let percent = used.saturating_mul(100).checked_div(limit)?;
    (percent >= MAX_USED_PERCENT).then_some(percent)
}

fn quota(status: &MemberStatus) -> Option<Finding> {
    let percent = nearly_used(status.bytes, status.resources.quota)?;
    let next = "raise --quota-backend-bytes, or compact (--auto-compaction-retention)";
    Some(
        Finding::warn(Check::Space, format!("{percent}% of the quota is used"), next)
            .with_compaction_warning(),
    )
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
    let next = "free disk space, or compact (--auto-compaction-retention)";
    Some(
        Finding::warn(
            Check::Space,
            format!("the disk has {free} left{consequence}"),
            next,
        )
        .with_compaction_warning(),
    )
}

fn certificate(status: &MemberStatus) -> Option<Finding> {
    let left_s = status.resources.certificate_expires? - (status.now / 1000) as i64;
    let name = status.resources.expiring_certificate.as_deref();
    expiring_certificate(name.unwrap_or("its certificate"), left_s)
}

/// The warning about a certificate with this many seconds left, if it deserves one.
pub fn expiring_certificate(name: &str, left_s: i64) -> Option<Finding> {
    let found = match left_s.div_euclid(DAY_S as i64) {
        MIN_CERTIFICATE_DAYS.. => return None,
        0 => format!("{name} expires within a day"),
        days @ 1.. => format!("{name} expires in {days} days"),
        _ => format!("{name} has expired"),
    };
    let next =
        "renew it, for example with pontoon cert, and replace its file, which members reload automatically";
    Some(Finding::warn(Check::Certificates, found, next))
}

fn memory(status: &MemberStatus) -> Option<Finding> {
    let limit = status.resources.index_limit?;
    nearly_used(status.footprint, limit)?;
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
        "to keep it from returning, set --auto-compaction-retention, or enlarge the quota or the disk",
    ))
}
