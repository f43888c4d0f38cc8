//! A summary of cluster health: how many more failures the cluster can tolerate, and early warnings.
//!
//! The web page, `pontoon top` and `pontoon doctor` show it.

use crate::journal::status::cluster::{CERTIFICATE_WARNING, ClusterHealth, MemberSnapshot};
use crate::journal::status::member::MemberStatus;

/// Quota usage, in percent, that triggers a warning.
const MAX_QUOTA_PERCENT: u64 = 80;
/// Free disk space below this triggers a warning.
const MIN_FREE_DISK: u64 = 1 << 30;
/// A certificate that expires sooner than this triggers a warning.
const MIN_CERTIFICATE_DAYS: i64 = 14;

const DAY_S: i64 = 24 * 60 * 60;

/// Assesses one member's view of the cluster at `now`, in milliseconds since the Unix epoch.
pub fn assess(members: &[MemberSnapshot], now: u64) -> ClusterHealth {
    let voters = members.iter().filter(|member| member.voter);
    let connected = voters.clone().filter(|member| has_leader(member)).count();
    let mut warnings = Vec::new();
    for (member, figures) in members
        .iter()
        .filter_map(|member| Some((member, member.running()?)))
    {
        let own = [quota(figures), disk(figures), certificate(figures, now)];
        warnings.extend(
            own.into_iter()
                .flatten()
                .map(|warning| format!("{}: {warning}", member.name)),
        );
    }
    ClusterHealth {
        spare: connected.checked_sub(voters.count() / 2 + 1),
        alarms: alarms(members),
        warnings,
    }
}

/// A member that is partitioned from the leader, or cannot serve, does not count towards the majority.
fn has_leader(member: &MemberSnapshot) -> bool {
    member
        .running()
        .is_some_and(|figures| figures.leader.is_some() && figures.unavailable.is_none())
}

fn alarms(members: &[MemberSnapshot]) -> Vec<String> {
    let raised = |name: &&str| {
        let mut running = members.iter().filter_map(MemberSnapshot::running);
        running.any(|figures| figures.alarms.iter().any(|alarm| alarm == name))
    };
    let describe = |name: &str| match name {
        "NOSPACE" => "NOSPACE: writes are refused".to_string(),
        name => format!("{name}: members have different data"),
    };
    ["NOSPACE", "CORRUPT"]
        .iter()
        .copied()
        .filter(|name| raised(name))
        .map(describe)
        .collect()
}

fn quota(figures: &MemberStatus) -> Option<String> {
    let percent = (figures.bytes * 100).checked_div(figures.resources.quota)?;
    (percent >= MAX_QUOTA_PERCENT).then(|| format!("{percent}% of the quota is used"))
}

fn disk(figures: &MemberStatus) -> Option<String> {
    let free = figures.resources.free_disk.filter(|free| *free < MIN_FREE_DISK)?;
    Some(format!("the disk has {} left", bytesize::ByteSize(free)))
}

fn certificate(figures: &MemberStatus, now: u64) -> Option<String> {
    let days = certificate_days(figures.resources.certificate_expires?, now);
    match days {
        MIN_CERTIFICATE_DAYS.. => None,
        0.. => Some(format!("{CERTIFICATE_WARNING} expires in {days} days")),
        _ => Some(format!("{CERTIFICATE_WARNING} has expired")),
    }
}

/// Whole days until a certificate expires; negative if it has expired.
fn certificate_days(expires_s: i64, now_ms: u64) -> i64 {
    (expires_s - (now_ms / 1000) as i64).div_euclid(DAY_S)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::journal::Id;

    const NOW: u64 = 1_700_000_000_000;

    fn member(number: u64, age_ms: Option<u64>, leader: Option<&str>) -> MemberSnapshot {
        let expires = (NOW / 1000) as i64 + 100 * DAY_S;
        MemberSnapshot {
            id: Id(number),
            name: format!("n{number}"),
            urls: Vec::new(),
            voter: true,
            read_replica: false,
            here: number == 1,
            age_ms,
            figures: age_ms.map(|_| {
                let figures = json!({"leader": leader, "bytes": 1, "quota": 100, "free_disk": 1_u64 << 40,
                                     "certificate_expires": expires});
                serde_json::from_value(figures).unwrap()
            }),
        }
    }

    #[test]
    fn dead_or_partitioned_members_reduce_fault_tolerance() {
        let cluster = |states: [(Option<u64>, Option<&str>); 3]| {
            let members = (1..)
                .zip(states)
                .map(|(number, (age, leader))| member(number, age, leader));
            assess(&members.collect::<Vec<_>>(), NOW).spare
        };
        let healthy = (Some(0), Some("1"));
        assert_eq!(cluster([healthy, healthy, healthy]), Some(1));
        assert_eq!(
            cluster([healthy, healthy, (Some(0), None)]),
            Some(0),
            "partitioned"
        );
        assert_eq!(
            cluster([healthy, healthy, (Some(9000), Some("1"))]),
            Some(0),
            "silent"
        );
        assert_eq!(
            cluster([healthy, (None, None), (Some(0), None)]),
            None,
            "no majority"
        );
    }

    #[test]
    fn impending_problems_produce_warnings() {
        for (field, value, expected) in [
            ("alarms", json!(["NOSPACE"]), "NOSPACE: writes are refused"),
            ("bytes", json!(81), "n1: 81% of the quota is used"),
            ("free_disk", json!(5 << 20), "n1: the disk has 5.0 MiB left"),
            (
                "certificate_expires",
                json!(NOW / 1000 + 3 * 86_400),
                "n1: its certificate expires in 3 days",
            ),
            ("certificate_expires", json!(1), "n1: its certificate has expired"),
        ] {
            let mut members = [member(1, Some(0), Some("1"))];
            let messages_of = |members: &[MemberSnapshot]| {
                let health = assess(members, NOW);
                [health.alarms, health.warnings].concat()
            };
            assert_eq!(messages_of(&members), Vec::<String>::new());
            let mut figures = json!(members[0].figures);
            figures[field] = value;
            members[0].figures = serde_json::from_value(figures).unwrap();
            assert_eq!(messages_of(&members), [expected]);
        }
    }
}
