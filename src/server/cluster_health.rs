//! What a person should know first about a cluster: how many more members may be lost, and what soon will be a problem.
//!
//! The web page, `pontoon top` and `pontoon doctor` show it.

use serde::Serialize;
use serde_json::Value;

use super::cluster_monitor::MemberSnapshot;

/// A member whose status is older than this doesn't count as running.
const STALE_MS: u64 = 1600;
/// Percent of the quota from which on there is a warning.
const MAX_QUOTA_PERCENT: u64 = 80;
/// Below this much free disk space there is a warning.
const MIN_FREE_DISK: u64 = 1 << 30;
/// A certificate that expires sooner should have been replaced.
const MIN_CERTIFICATE_DAYS: i64 = 14;

const DAY_S: i64 = 24 * 60 * 60;

/// See the module. Field names are the JSON keys.
#[derive(Debug, PartialEq, Serialize)]
pub struct ClusterHealth {
    /// How many of the voters may be lost without a pause; none without a majority.
    pub spare: Option<usize>,
    /// The alarms that are raised, with what they mean.
    pub alarms: Vec<String>,
    /// What soon will be a problem, of one member each.
    pub warnings: Vec<String>,
}

/// Judges the members as one of them sees them at `now`, in milliseconds since 1970.
pub fn assess(members: &[MemberSnapshot], now: u64) -> ClusterHealth {
    let voters = members.iter().filter(|member| member.voter);
    let in_touch = voters.clone().filter(|member| has_leader(member)).count();
    let mut warnings = Vec::new();
    for (member, figures) in members
        .iter()
        .filter_map(|member| Some((member, running(member)?)))
    {
        let own = [quota(figures), disk(figures), certificate(figures, now)];
        warnings.extend(
            own.into_iter()
                .flatten()
                .map(|warning| format!("{}: {warning}", member.name)),
        );
    }
    ClusterHealth {
        spare: in_touch.checked_sub(voters.count() / 2 + 1),
        alarms: alarms(members),
        warnings,
    }
}

/// The status of a member that runs.
fn running(member: &MemberSnapshot) -> Option<&Value> {
    member
        .figures
        .as_ref()
        .filter(|_| member.age_ms.is_some_and(|age| age < STALE_MS))
}

/// A member that is partitioned from the leader, or cannot serve, does not count towards the majority.
fn has_leader(member: &MemberSnapshot) -> bool {
    running(member).is_some_and(|figures| !figures["leader"].is_null() && figures["unavailable"].is_null())
}

fn alarms(members: &[MemberSnapshot]) -> Vec<String> {
    let raised = |name: &&str| {
        let has = |figures: &Value| {
            figures["alarms"]
                .as_array()
                .is_some_and(|all| all.iter().any(|one| one == *name))
        };
        members.iter().filter_map(running).any(has)
    };
    let said = |name: &str| match name {
        "NOSPACE" => "NOSPACE: writes are refused".to_string(),
        name => format!("{name}: members have different data"),
    };
    ["NOSPACE", "CORRUPT"]
        .iter()
        .copied()
        .filter(|name| raised(name))
        .map(said)
        .collect()
}

fn quota(figures: &Value) -> Option<String> {
    let (size, quota) = (figures["bytes"].as_u64()?, figures["quota"].as_u64()?);
    let percent = (size * 100).checked_div(quota)?;
    (percent >= MAX_QUOTA_PERCENT).then(|| format!("{percent} % of the quota is used"))
}

fn disk(figures: &Value) -> Option<String> {
    let free = figures["free_disk"]
        .as_u64()
        .filter(|free| *free < MIN_FREE_DISK)?;
    Some(format!("the disk has {} left", bytesize::ByteSize(free)))
}

fn certificate(figures: &Value, now: u64) -> Option<String> {
    let days = certificate_days(figures["certificate_expires"].as_i64()?, now);
    match days {
        MIN_CERTIFICATE_DAYS.. => None,
        0.. => Some(format!("its certificate expires in {days} days")),
        _ => Some("its certificate has expired".to_string()),
    }
}

/// Whole days until a certificate expires; negative once it has.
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
            here: number == 1,
            age_ms,
            figures: age_ms.map(|_| {
                json!({"leader": leader, "alarms": [], "bytes": 1, "quota": 100, "free_disk": 1_u64 << 40,
                       "certificate_expires": expires})
            }),
        }
    }

    #[test]
    fn who_is_dead_or_cut_off_may_not_be_lost_again() {
        let cluster = |states: [(Option<u64>, Option<&str>); 3]| {
            let members = (1..)
                .zip(states)
                .map(|(number, (age, leader))| member(number, age, leader));
            assess(&members.collect::<Vec<_>>(), NOW).spare
        };
        let well = (Some(0), Some("1"));
        assert_eq!(cluster([well, well, well]), Some(1));
        assert_eq!(cluster([well, well, (Some(0), None)]), Some(0), "cut off");
        assert_eq!(cluster([well, well, (Some(9000), Some("1"))]), Some(0), "silent");
        assert_eq!(
            cluster([well, (None, None), (Some(0), None)]),
            None,
            "no majority"
        );
    }

    #[test]
    fn what_becomes_a_problem_is_said_before() {
        for (field, value, said) in [
            ("alarms", json!(["NOSPACE"]), "NOSPACE: writes are refused"),
            ("bytes", json!(81), "n1: 81 % of the quota is used"),
            ("free_disk", json!(5 << 20), "n1: the disk has 5.0 MiB left"),
            (
                "certificate_expires",
                json!(NOW / 1000 + 3 * 86_400),
                "n1: its certificate expires in 3 days",
            ),
            ("certificate_expires", json!(1), "n1: its certificate has expired"),
        ] {
            let mut members = [member(1, Some(0), Some("1"))];
            let said_of = |members: &[MemberSnapshot]| {
                let health = assess(members, NOW);
                [health.alarms, health.warnings].concat()
            };
            assert_eq!(said_of(&members), Vec::<String>::new());
            members[0].figures.as_mut().expect("a status")[field] = value;
            assert_eq!(said_of(&members), [said]);
        }
    }
}
