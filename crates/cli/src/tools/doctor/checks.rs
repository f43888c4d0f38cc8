//! Checks on the members' state.

use std::collections::{BTreeMap, BTreeSet};

use bytesize::ByteSize;
use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::{AlarmType, StatusResponse};
use pontoon_proto::status::alarm;
use pontoon_proto::status::cluster::{MemberSnapshot, is_certificate_warning};
use pontoon_proto::status::member::MemberStatus;

use super::cluster_view::{ClusterView, MemberView};
use super::finding::Finding;
use super::machine::SYNC_FAILS_ABOVE;
use super::{archives, capacity, health};

/// A larger clock skew breaks certificate validation and makes logs hard to compare. The protocol does not
/// depend on clocks.
const MAX_CLOCK_DIFFERENCE_S: i64 = 2;
/// A busy member may be this far behind.
const MAX_LAG_ENTRIES: u64 = 5000;
const MAX_OPEN_FILES_PERCENT: u64 = 80;

pub fn run_all(cluster: &ClusterView) -> Vec<Finding> {
    let availability = [
        reachability,
        leader,
        health::last_election,
        health::serving,
        health::read_replicas,
    ];
    let others = [
        lag,
        alarms,
        mismatches,
        damaged_versions,
        repairs,
        resources,
        versions,
        clocks,
        disks,
        files,
    ];
    let mut findings = vec![quorum(cluster)];
    findings.extend(availability.iter().filter_map(|check| check(cluster)));
    findings.extend(health::problems(cluster));
    findings.extend(others.iter().filter_map(|check| check(cluster)));
    findings.extend(capacity::check(cluster));
    findings.extend(archives::check(cluster));
    findings.extend(archives::check_restore(cluster));
    findings
}

fn reachable(cluster: &ClusterView) -> impl Iterator<Item = (&MemberView, &StatusResponse)> {
    let members = cluster.members.iter();
    members.filter_map(|member| Some((member, member.status.as_ref().ok()?)))
}

/// `name: value` for each member, comma-separated.
fn per_member<'a>(members: impl Iterator<Item = (&'a MemberView, String)>) -> String {
    let values: Vec<String> = members
        .map(|(member, value)| format!("{}: {value}", member.name))
        .collect();
    values.join(", ")
}

fn quorum(cluster: &ClusterView) -> Finding {
    let voters = cluster.members.iter().filter(|member| member.is_voter).count();
    let voting = || reachable(cluster).filter(|(member, _)| member.is_voter);
    // A partitioned member responds to clients, but does not count for the quorum.
    let newest = voting().max_by_key(|(_, status)| (status.leader != 0, status.raft_term));
    let leader = newest.map_or(0, |(_, status)| status.leader);
    let partitioned: Vec<&str> = voting()
        .filter(|(_, status)| leader != 0 && status.leader != leader)
        .map(|(member, _)| member.name.as_str())
        .collect();
    let available = voting().count() - partitioned.len();
    let majority = voters / 2 + 1;
    let found = if partitioned.is_empty() {
        format!("{available} of {voters} voters are reachable")
    } else {
        format!(
            "{available} of {voters} voters are reachable and follow the leader, not {}",
            partitioned.join(", ")
        )
    };
    let reads = || cluster.members.iter().filter_map(|member| member.read.as_ref());
    if !reads().any(Result::is_ok) {
        let error = reads().find_map(|read| read.as_ref().err());
        let api_error = error.and_then(|error| error.api_error);
        let error = error.map_or("no voter is reachable", |error| &error.message);
        let next = if available < majority {
            format!(
                "start {} more: {majority} are needed; if their disks are permanently lost, \
                 see pontoon recover --help",
                majority - available
            )
        } else if api_error == Some(Error::Corrupt) {
            "the CORRUPT alarm blocks all reads: see the alarms check".to_string()
        } else {
            "check the members' logs: they are running but have no quorum, so they may be \
             unable to reach each other's peer URLs"
                .to_string()
        };
        return Finding::fail("quorum", format!("{found}, and none can read: {error}"), next);
    }
    if !cluster.is_listed {
        let next = "run pontoon member list to see the error";
        return Finding::warn(
            "quorum",
            format!("{found}; the member list is not available"),
            next,
        );
    }
    match available.saturating_sub(majority) {
        0 if voters == 1 => Finding::ok(
            "quorum",
            format!("{found}; a single member cannot tolerate a failure"),
        ),
        0 => Finding::warn(
            "quorum",
            format!("{found}; one more failure loses quorum"),
            "restart the other members, or grow the cluster to an odd size of at least three",
        ),
        spare => Finding::ok(
            "quorum",
            format!("{found}, reads are served; fault tolerance: {spare}"),
        ),
    }
}

fn reachability(cluster: &ClusterView) -> Option<Finding> {
    let unreachable: Vec<&MemberView> = cluster
        .members
        .iter()
        .filter(|member| member.status.is_err())
        .collect();
    if unreachable.is_empty() {
        return Some(Finding::ok(
            "reach",
            format!("all {} members are reachable", cluster.members.len()),
        ));
    }
    let error = |member: &&MemberView| {
        let error = member.status.as_ref().err().map_or("", |error| &error.message);
        format!("{} ({}): {error}", member.name, member.urls.join(","))
    };
    Some(Finding::warn(
        "reach",
        unreachable.iter().map(error).collect::<Vec<_>>().join("; "),
        "start them or check their logs; if they are running, check their --advertise-client-urls; \
         remove a permanently lost member with pontoon member remove",
    ))
}

fn leader(cluster: &ClusterView) -> Option<Finding> {
    // Another check reports read replicas without a leader.
    let relevant = || reachable(cluster).filter(|(member, _)| !member.is_read_replica);
    let leaders: BTreeSet<u64> = relevant().map(|(_, status)| status.leader).collect();
    let name = |id: u64| {
        if id == 0 {
            return "none".to_string();
        }
        let is_leader = |status: &StatusResponse| {
            status
                .header
                .as_ref()
                .is_some_and(|header| header.member_id == id)
        };
        let found = reachable(cluster).find(|(_, status)| is_leader(status));
        found.map_or(format!("{id:x}"), |(member, _)| member.name.clone())
    };
    let leaders_seen = || per_member(relevant().map(|(member, status)| (member, name(status.leader))));
    match leaders.first() {
        Some(0) => Some(Finding::fail(
            "leader",
            format!("some members have no leader: {}", leaders_seen()),
            "check that a majority is running and can reach each other's peer URLs \
             (pontoon member list)",
        )),
        Some(only) if leaders.len() == 1 => {
            let term = reachable(cluster)
                .map(|(_, status)| status.raft_term)
                .max()
                .unwrap_or(0);
            Some(Finding::ok(
                "leader",
                format!("{} is the leader in term {term}", name(*only)),
            ))
        }
        _ => Some(Finding::warn(
            "leader",
            format!("members report different leaders: {}", leaders_seen()),
            "retry in a few seconds; if this persists, check for a network partition",
        )),
    }
}

fn lag(cluster: &ClusterView) -> Option<Finding> {
    let applied = |status: &StatusResponse| status.raft_applied_index;
    let most = reachable(cluster).map(|(_, status)| applied(status)).max()?;
    let behind: Vec<(&MemberView, String)> = reachable(cluster)
        .map(|(member, status)| (member, most - applied(status)))
        .filter(|(_, behind)| *behind > MAX_LAG_ENTRIES)
        .map(|(member, behind)| (member, format!("{behind} entries behind")))
        .collect();
    Some(if behind.is_empty() {
        Finding::ok(
            "lag",
            format!("no member is more than {MAX_LAG_ENTRIES} entries behind"),
        )
    } else {
        Finding::warn(
            "lag",
            per_member(behind.into_iter()),
            "it may be catching up: run this again; if it stays behind, its disk or its network is too slow",
        )
    })
}

fn alarms(cluster: &ClusterView) -> Option<Finding> {
    // Another check reports members without a leader.
    let errors: BTreeSet<&String> = reachable(cluster)
        .flat_map(|(_, status)| &status.errors)
        .filter(|error| Error::parse(error) != Some(Error::NoLeader))
        .collect();
    if errors.is_empty() {
        return Some(Finding::ok("alarms", "none"));
    }
    let found = errors
        .iter()
        .map(|error| error.as_str())
        .collect::<Vec<_>>()
        .join("; ");
    let is_active = |kind| errors.iter().any(|error| alarm::parse(error) == Some(kind));
    if is_active(AlarmType::Nospace) {
        let next = "writes are refused: enlarge the quota or the disk, or delete keys and compact. A running \
                    member clears its own alarm below 90% of the quota; any other needs pontoon alarm disarm; \
                    see pontoon explain no-space";
        return Some(Finding::fail("alarms", found, next).with_compaction_warning());
    }
    let next = if is_active(AlarmType::Corrupt) {
        "the members' data differed: start all voters, and once no data check fails, run pontoon alarm disarm; \
         see pontoon explain corrupt"
    } else {
        "see the members' logs"
    };
    Some(Finding::fail("alarms", found, next))
}

/// Joins the descriptions that members report in one field of their status.
fn reported(cluster: &ClusterView, field: fn(&MemberStatus) -> &Option<String>) -> Option<String> {
    let describe = |member: &MemberSnapshot| {
        let text = field(member.figures.as_ref()?).as_ref()?;
        Some(format!("{}: {text}", member.name))
    };
    let found: Vec<String> = cluster
        .state
        .as_ref()?
        .members
        .iter()
        .filter_map(describe)
        .collect();
    (!found.is_empty()).then(|| found.join("; "))
}

fn mismatches(cluster: &ClusterView) -> Option<Finding> {
    let found = reported(cluster, |status| &status.mismatch)?;
    let next = "start all voters, so that a majority can decide; see pontoon explain corrupt";
    Some(Finding::fail("data", found, next))
}

fn damaged_versions(cluster: &ClusterView) -> Option<Finding> {
    let found = reported(cluster, |status| &status.damaged)?;
    let next = "these versions cannot be read: start all members, as one may have a copy; if none has, \
                overwrite or delete each key, and compact. The member's log names the keys";
    Some(Finding::fail("damage", found, next).with_compaction_warning())
}

fn repairs(cluster: &ClusterView) -> Option<Finding> {
    let found = reported(cluster, |status| &status.repair)?;
    let next = "check that member's disk and memory; a restart clears this warning";
    Some(Finding::warn("repair", found, next))
}

/// Disk space and certificate expiry. The member applies the thresholds.
fn resources(cluster: &ClusterView) -> Option<Finding> {
    let state = cluster.state.as_ref()?;
    let warnings = &state.health.warnings;
    if !warnings.is_empty() {
        return Some(resource_warning(warnings));
    }
    let members = state.members.iter().filter_map(|member| {
        let status = member.figures.as_ref()?;
        Some(format!(
            "{}: {} of data, {} of free disk space",
            member.name,
            ByteSize(status.bytes),
            ByteSize(status.resources.free_disk?)
        ))
    });
    let found: Vec<String> = members.collect();
    (!found.is_empty()).then(|| Finding::ok("space", found.join(", ")))
}

fn resource_warning(warnings: &[String]) -> Finding {
    let is_certificate = |warning: &String| is_certificate_warning(warning);
    let is_short_of_space = !warnings.iter().all(is_certificate);
    let mut next = Vec::new();
    if warnings.iter().any(is_certificate) {
        next.push("to renew a certificate, replace its file, which is reloaded automatically");
    }
    if is_short_of_space {
        next.push("raise --quota-backend-bytes, free disk space, or compact (--auto-compaction-retention)");
    }
    let finding = Finding::warn("space", warnings.join("; "), next.join("; "));
    if is_short_of_space {
        finding.with_compaction_warning()
    } else {
        finding
    }
}

fn versions(cluster: &ClusterView) -> Option<Finding> {
    let version = |member: &MemberView, status: &StatusResponse| match &member.metrics.version {
        Some(version) => format!("pontoon {version}"),
        None => format!("etcd {}", status.version),
    };
    let all: BTreeMap<String, usize> =
        reachable(cluster).fold(BTreeMap::new(), |mut all, (member, status)| {
            *all.entry(version(member, status)).or_default() += 1;
            all
        });
    let only = all.keys().next()?;
    let level = match reachable(cluster).map(|(_, status)| status.feature_level).min()? {
        0 => String::new(),
        level => format!(", feature level {level}"),
    };
    Some(match all.len() {
        1 => Finding::ok("versions", format!("all run {only}{level}")),
        _ => Finding::warn(
            "versions",
            per_member(reachable(cluster).map(|(member, status)| (member, version(member, status)))),
            "finish the upgrade, one member at a time: mixed versions are meant for upgrades only",
        ),
    })
}

fn clocks(cluster: &ClusterView) -> Option<Finding> {
    let ahead = || reachable(cluster).filter_map(|(member, _)| Some((member, member.metrics.clock_ahead_s?)));
    let most = ahead().map(|(_, ahead)| ahead).max()?;
    let least = ahead().map(|(_, ahead)| ahead).min()?;
    Some(
        if !(most - least > MAX_CLOCK_DIFFERENCE_S
            || most > MAX_CLOCK_DIFFERENCE_S
            || least < -MAX_CLOCK_DIFFERENCE_S)
        {
            Finding::ok(
                "clocks",
                format!("within {MAX_CLOCK_DIFFERENCE_S} seconds of each other and of this machine's"),
            )
        } else {
            Finding::warn(
                "clocks",
                per_member(
                    ahead().map(|(member, ahead)| (member, format!("{ahead:+} s from the local clock"))),
                ),
                "run chrony or ntpd on each member: data is safe, but certificate and token expiry depend \
                 on the clock",
            )
        },
    )
}

fn disks(cluster: &ClusterView) -> Option<Finding> {
    let syncs = || reachable(cluster).filter_map(|(member, _)| Some((member, member.metrics.fsync_p99_s?)));
    let slowest = syncs()
        .map(|(_, fsync_p99_s)| fsync_p99_s)
        .fold(None, |most: Option<f64>, fsync_p99_s| {
            Some(most.map_or(fsync_p99_s, |most| most.max(fsync_p99_s)))
        })?;
    let times =
        per_member(syncs().map(|(member, fsync_p99_s)| (member, format!("up to {} ms", fsync_p99_s * 1e3))));
    let found = format!("WAL fsync p99, {times}");
    Some(if slowest <= SYNC_FAILS_ABOVE.as_secs_f64() {
        Finding::ok("syncs", found)
    } else {
        Finding::warn(
            "syncs",
            found,
            "every write waits for an fsync: run pontoon doctor --data-dir DIR on that machine to measure \
             its disk",
        )
    })
}

fn files(cluster: &ClusterView) -> Option<Finding> {
    let files = || reachable(cluster).filter_map(|(member, _)| Some((member, member.metrics.open_files?)));
    files().next()?;
    let near: Vec<(&MemberView, String)> = files()
        .filter(|(_, (used, most))| used * 100 > most * MAX_OPEN_FILES_PERCENT)
        .map(|(member, (used, most))| (member, format!("{used} of {most}")))
        .collect();
    Some(if near.is_empty() {
        Finding::ok(
            "open",
            format!("no member uses more than {MAX_OPEN_FILES_PERCENT}% of its file descriptor limit"),
        )
    } else {
        Finding::warn(
            "open",
            format!(
                "close to the file descriptor limit: {}",
                per_member(near.into_iter())
            ),
            "raise the limit (LimitNOFILE=65536), or find the clients that leak connections",
        )
    })
}

#[cfg(test)]
mod tests {
    use pontoon_proto::pb::etcdserverpb::ResponseHeader;

    use super::super::cluster_view::MemberMetrics;
    use super::super::finding::Verdict;
    use super::*;
    use crate::terminal::error::CommandError;

    fn member(name: &str, id: u64) -> MemberView {
        MemberView {
            name: name.to_string(),
            is_voter: true,
            is_read_replica: false,
            urls: vec![format!("http://{name}:2379")],
            status: Ok(StatusResponse {
                header: Some(ResponseHeader {
                    member_id: id,
                    ..ResponseHeader::default()
                }),
                version: "3.5.24".to_string(),
                leader: 1,
                raft_term: 4,
                raft_applied_index: 9000,
                ..StatusResponse::default()
            }),
            metrics: MemberMetrics {
                clock_ahead_s: Some(0),
                version: Some("0.1.0".to_string()),
                open_files: Some((100, 1000)),
                fsync_p99_s: Some(0.002),
            },
            read: Some(Ok(())),
            state: None,
            journal: BTreeMap::new(),
        }
    }

    fn healthy_cluster() -> ClusterView {
        ClusterView {
            members: vec![member("a", 1), member("b", 2), member("c", 3)],
            is_listed: true,
            last_election: None,
            state: None,
        }
    }

    #[test]
    fn resource_advice_matches_the_warnings() {
        let quota = resource_warning(&["a: 81% of the quota is used".to_string()]).next;
        assert!(
            quota.contains("undo") && !quota.contains("certificate"),
            "{quota}"
        );
        let expiry = resource_warning(&["a: its certificate has expired".to_string()]).next;
        assert!(
            expiry.contains("renew") && !expiry.contains("compact"),
            "{expiry}"
        );
    }

    fn problems(cluster: &ClusterView) -> Vec<(&'static str, Verdict, String)> {
        let findings = run_all(cluster);
        let problems = findings
            .into_iter()
            .filter(|finding| finding.verdict != Verdict::Ok);
        problems
            .map(|finding| {
                assert!(!finding.next.is_empty(), "{finding:?}");
                (finding.check, finding.verdict, finding.found)
            })
            .collect()
    }

    fn status(cluster: &mut ClusterView, member: usize) -> &mut StatusResponse {
        cluster.members[member].status.as_mut().unwrap()
    }

    #[test]
    fn healthy_cluster_has_no_problems() {
        assert_eq!(problems(&healthy_cluster()), []);
    }

    #[test]
    fn each_problem_is_found_by_one_check() {
        type InjectProblem = fn(&mut ClusterView);
        let cases: [(&str, Verdict, &str, InjectProblem); 7] = [
            ("space", Verdict::Warn, "a: 90 % of the quota", |cluster| {
                let state = serde_json::json!({"warnings": ["a: 90 % of the quota is used"]});
                cluster.state = serde_json::from_value(state).unwrap();
            }),
            ("lag", Verdict::Warn, "c: 8999 entries behind", |cluster| {
                status(cluster, 2).raft_applied_index = 1
            }),
            ("alarms", Verdict::Fail, "NOSPACE", |cluster| {
                status(cluster, 0).errors = vec!["memberID:1 alarm:NOSPACE ".to_string()];
            }),
            ("versions", Verdict::Warn, "b: pontoon 0.2.0", |cluster| {
                cluster.members[1].metrics.version = Some("0.2.0".to_string());
            }),
            (
                "clocks",
                Verdict::Warn,
                "c: -9 s from the local clock",
                |cluster| cluster.members[2].metrics.clock_ahead_s = Some(-9),
            ),
            ("syncs", Verdict::Warn, "a: up to 512 ms", |cluster| {
                cluster.members[0].metrics.fsync_p99_s = Some(0.512)
            }),
            ("open", Verdict::Warn, "a: 990 of 1000", |cluster| {
                cluster.members[0].metrics.open_files = Some((990, 1000))
            }),
        ];
        for (check, verdict, expected, inject_problem) in cases {
            let mut cluster = healthy_cluster();
            inject_problem(&mut cluster);
            let found = problems(&cluster);
            assert_eq!(found.len(), 1, "{check}: {found:?}");
            assert_eq!((found[0].0, found[0].1), (check, verdict), "{found:?}");
            assert!(found[0].2.contains(expected), "{found:?}");
        }
    }

    #[test]
    fn partitioned_member_does_not_count_for_the_quorum() {
        for (leader, expected) in [(0, "c: none"), (2, "c: b")] {
            let mut cluster = healthy_cluster();
            status(&mut cluster, 2).leader = leader;
            status(&mut cluster, 2).raft_term = 3;
            let found = problems(&cluster);
            assert_eq!((found[0].0, found[0].1), ("quorum", Verdict::Warn), "{found:?}");
            assert!(found[0].2.contains("follow the leader, not c"), "{found:?}");
            assert!(found[0].2.ends_with("one more failure loses quorum"), "{found:?}");
            assert!(
                found[1].0 == "leader" && found[1].2.contains(expected),
                "{found:?}"
            );
        }
    }

    fn set_figures(cluster: &mut ClusterView, member: usize, figures: serde_json::Value) {
        let state = serde_json::json!({"members": [{"here": true, "figures": figures}]});
        cluster.members[member].state = serde_json::from_value(state).unwrap();
    }

    #[test]
    fn voter_that_cannot_serve_fails_with_the_reason() {
        let mut cluster = healthy_cluster();
        set_figures(
            &mut cluster,
            0,
            serde_json::json!({"unavailable": "its log is stalled"}),
        );
        // An older member reports no reason.
        cluster.members[1].read = Some(Err(CommandError::other("timed out")));
        let expected = "a cannot serve: its log is stalled; b cannot serve: timed out";
        assert_eq!(
            problems(&cluster),
            [("serving", Verdict::Fail, expected.to_string())]
        );
    }

    #[test]
    fn partitioned_read_replica_is_only_a_warning() {
        let mut cluster = healthy_cluster();
        cluster.members.push(MemberView {
            is_voter: false,
            is_read_replica: true,
            read: Some(Err(CommandError::other("no leader"))),
            ..member("r", 4)
        });
        status(&mut cluster, 3).leader = 0;
        let expected = "read replica r cannot serve: no leader".to_string();
        assert_eq!(problems(&cluster), [("replicas", Verdict::Warn, expected)]);
        set_figures(&mut cluster, 3, serde_json::json!({"unavailable": "no leader"}));
        let expected = "r cannot serve: no leader".to_string();
        assert_eq!(
            problems(&cluster),
            [("replicas", Verdict::Warn, format!("read replica {expected}"))]
        );
    }

    #[test]
    fn each_reported_problem_is_shown_once_even_if_its_kind_is_unknown() {
        let mut cluster = healthy_cluster();
        let problem = |kind: &str| serde_json::json!({"member": "1", "problem": kind, "says": kind});
        let blocked = problem("inbound-blocked");
        let slow = problem("slow-log");
        set_figures(&mut cluster, 1, serde_json::json!({"problems": [blocked, slow]}));
        set_figures(&mut cluster, 2, serde_json::json!({"problems": [blocked]}));
        let unknown = ["new-a", "new-b"].map(problem);
        set_figures(&mut cluster, 0, serde_json::json!({"problems": unknown}));
        let expected = ["inbound-blocked", "slow-log", "new-a", "new-b"]
            .map(|message| ("health", Verdict::Warn, message.to_string()));
        assert_eq!(problems(&cluster), expected);
    }

    #[test]
    fn unreachable_members_are_named_and_counted() {
        let mut cluster = healthy_cluster();
        cluster.members[2].status = Err(CommandError::other("refused"));
        let found = problems(&cluster);
        assert_eq!(
            found[0],
            (
                "quorum",
                Verdict::Warn,
                "2 of 3 voters are reachable; one more failure loses quorum".to_string()
            )
        );
        assert_eq!(
            found[1],
            ("reach", Verdict::Warn, "c (http://c:2379): refused".to_string())
        );
        cluster.members[1].status = Err(CommandError::other("refused"));
        cluster.members[0].read = Some(Err(CommandError::other("no leader")));
        (cluster.members[1].read, cluster.members[2].read) = (None, None);
        let found = problems(&cluster);
        assert_eq!((found[0].0, found[0].1), ("quorum", Verdict::Fail));
        // A learner does not count for the quorum.
        let mut cluster = healthy_cluster();
        cluster.members[2].is_voter = false;
        cluster.members[2].status = Err(CommandError::other("refused"));
        assert!(problems(&cluster).iter().any(|(check, ..)| *check == "reach"));
    }
}
