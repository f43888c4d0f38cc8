//! The shared verdict on the members' reports, and the checks that need a direct query.

use std::collections::{BTreeMap, BTreeSet};

use pontoon_proto::pb::etcdserverpb::StatusResponse;
use pontoon_proto::status::cluster::MemberSnapshot;
use pontoon_proto::status::event::ProblemKind::Partitioned;
use pontoon_proto::status::health::{Check, Finding, MAX_USED_PERCENT, Verdict, assess};
use pontoon_proto::status::member::reported_problems;

use super::cluster_view::ClusterView;
use super::machine::SYNC_FAILS_ABOVE;
use super::probe::{MemberMetrics, Probe};

/// A larger clock skew breaks certificate validation and makes logs hard to compare. The protocol does not
/// depend on clocks.
const MAX_CLOCK_DIFFERENCE_S: i64 = 2;
/// A busy member may be this far behind.
const MAX_LAG_ENTRIES: u64 = 5000;

/// The features that `--max-feature-level` can hold back, each with its level.
const FEATURES: [(u32, &str); 1] = [(7, "labels on writes, which undos need in order to stack")];

pub fn run_all(cluster: &ClusterView) -> Vec<Finding> {
    let health = assess(&cluster.members);
    let mut findings = health.findings;
    for finding in &mut findings {
        add_evidence(cluster, finding);
    }
    let election = cluster.last_election().filter(|_| health.spare.is_some());
    let election = election.map(|headline| Finding::ok(Check::Election, headline));
    findings.extend(election);
    let direct = [urls, other_clusters, lag, versions, audit, clocks, disks, files];
    findings.extend(direct.iter().filter_map(|check| check(cluster)));
    findings
}

fn add_evidence(cluster: &ClusterView, finding: &mut Finding) {
    let member = cluster.members.iter().find(|it| Some(it.id) == finding.member);
    match (finding.check, member) {
        (Check::Reach, Some(member)) => {
            let failures = url_failures(cluster, member).unwrap_or_default();
            let responding = format!("responding ({failures})");
            finding.found = finding.found.replacen("responding", &responding, 1);
        }
        (Check::Quorum, _) if !cluster.is_listed && finding.verdict != Verdict::Fail => {
            let found = "the member list is not available, so only --endpoints were checked";
            *finding = Finding::warn(Check::Quorum, found, "run pontoon member list to see the error");
        }
        _ => {}
    }
}

/// Why a member is not reachable at its advertised URLs, or None if it is.
fn url_failures(cluster: &ClusterView, member: &MemberSnapshot) -> Option<String> {
    if cluster
        .advertised(member)
        .any(|probe| cluster.is_reached(member, probe))
    {
        return None;
    }
    let describe = |probe: &Probe| {
        let other = cluster
            .members
            .iter()
            .find(|other| cluster.is_reached(other, probe));
        match (other, &probe.status) {
            (Some(other), _) => format!("{} leads to {}", probe.url, other.label()),
            (None, Ok(_)) => format!("{} leads to another cluster", probe.url),
            (None, Err(error)) => error.message.clone(),
        }
    };
    Some(match Vec::from_iter(cluster.advertised(member).map(describe)) {
        none if none.is_empty() => "it has not started yet".to_string(),
        failures => failures.join(", "),
    })
}

/// Through a tunnel or in a container, this is expected, so it is only a warning.
fn urls(cluster: &ClusterView) -> Option<Finding> {
    let statuses = cluster.members.iter().filter_map(MemberSnapshot::running);
    let problems = reported_problems(statuses);
    // A partition has its own finding, and this machine may be at its other end.
    let is_partitioned = |member: &MemberSnapshot| {
        let mut links = problems.iter().map(|it| &it.problem);
        links.any(|it| it.problem == Partitioned && (it.member == member.id || it.peers.contains(&member.id)))
    };
    let running = cluster
        .members
        .iter()
        .filter(|member| member.running().is_some_and(|it| !it.is_joining()) && !is_partitioned(member));
    let failures = running.filter_map(|member| Some((member.label(), url_failures(cluster, member)?)));
    let failures = per_member(failures);
    (!failures.is_empty()).then(|| {
        Finding::warn(
            Check::Urls,
            format!("running, but not reachable from here at the advertised URL: {failures}"),
            "inside a container whose ports are published on the host, list the members' host names in \
             --endpoints. Otherwise correct --advertise-client-urls",
        )
    })
}

fn other_clusters(cluster: &ClusterView) -> Option<Finding> {
    let id = cluster.cluster_id?;
    let others = cluster
        .probes
        .iter()
        .filter(|probe| probe.cluster_id().is_some_and(|other| other != id));
    let urls = Vec::from_iter(others.map(|probe| probe.url.as_str()));
    (!urls.is_empty()).then(|| {
        Finding::warn(
            Check::Urls,
            format!(
                "not checked, because they belong to another cluster: {}",
                urls.join(", ")
            ),
            "list the members of only one cluster in --endpoints, and check which process has each port",
        )
    })
}

/// `name: value` for each member.
fn per_member(members: impl Iterator<Item = (String, String)>) -> String {
    Vec::from_iter(members.map(|(name, value)| format!("{name}: {value}"))).join(", ")
}

/// The name and value of each member that exports a metric.
fn metric<T>(cluster: &ClusterView, value: fn(&MemberMetrics) -> Option<T>) -> Option<Vec<(String, T)>> {
    let values = cluster
        .reachable()
        .filter_map(|(name, probe, _)| Some((name, value(&probe.metrics)?)));
    Some(Vec::from_iter(values)).filter(|values| !values.is_empty())
}

fn lag(cluster: &ClusterView) -> Option<Finding> {
    let applied = || {
        cluster
            .reachable()
            .map(|(name, _, status)| (name, status.raft_applied_index))
    };
    let most = applied().map(|(_, index)| index).max()?;
    let behind = applied().filter(|(_, index)| most - index > MAX_LAG_ENTRIES);
    let behind = per_member(behind.map(|(name, index)| (name, format!("{} entries behind", most - index))));
    Some(if behind.is_empty() {
        Finding::ok(
            Check::Lag,
            format!("no member is more than {MAX_LAG_ENTRIES} entries behind"),
        )
    } else {
        Finding::warn(
            Check::Lag,
            behind,
            "it may be catching up: run this again; if it stays behind, its disk or its network is too slow",
        )
    })
}

fn versions(cluster: &ClusterView) -> Option<Finding> {
    let version = |(name, probe, status): (String, &Probe, &StatusResponse)| match &probe.metrics.version {
        Some(version) => (name, format!("pontoon {version}")),
        None => (name, format!("etcd {}", status.version)),
    };
    let all = BTreeSet::from_iter(cluster.reachable().map(|member| version(member).1));
    if all.len() > 1 {
        return Some(Finding::warn(
            Check::Versions,
            per_member(cluster.reachable().map(version)),
            "finish the upgrade, one member at a time: mixed versions are meant for upgrades only",
        ));
    }
    let level = cluster
        .reachable()
        .map(|(.., status)| status.feature_level)
        .min()?;
    let who = if cluster.reachable().count() == cluster.members.len() {
        "all"
    } else {
        "the queried members"
    };
    let mut found = format!("{who} run {}", all.first()?);
    if level > 0 {
        found += &format!(", feature level {level}");
    }
    let holders = |has_limit: &dyn Fn(u32) -> bool| {
        let members = cluster
            .reachable()
            .filter(|(.., status)| has_limit(status.max_feature_level));
        Vec::from_iter(members.map(|member| version(member).0)).join(", ")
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
    let waiting = Vec::from_iter(waiting.map(|(_, feature)| *feature)).join(", ");
    let holding = holders(&|max| max > 0 && max == level);
    if !waiting.is_empty() && !holding.is_empty() {
        found += &format!(", held by --max-feature-level of {holding}; waiting features: {waiting}");
    }
    Some(Finding::ok(Check::Versions, found))
}

fn audit(cluster: &ClusterView) -> Option<Finding> {
    let mut groups = BTreeMap::<_, Vec<String>>::new();
    for member in &cluster.members {
        if let Some(status) = member.running().filter(|status| !status.is_joining()) {
            groups
                .entry(status.resources.audit_reads)
                .or_default()
                .push(member.label());
        }
    }
    let names = Vec::from_iter(groups.values().map(|names| names.join(", ")));
    (names.len() > 1).then(|| {
        Finding::warn(
            Check::Audit,
            format!(
                "--audit-reads differs between these groups of members: {}",
                names.join("; ")
            ),
            "give all members the same prefixes, because each logs only the reads that it serves",
        )
    })
}

fn clocks(cluster: &ClusterView) -> Option<Finding> {
    let ahead = metric(cluster, |metrics| metrics.clock_ahead_s)?;
    // The local clock is 0 seconds ahead.
    let all = || ahead.iter().map(|(_, seconds)| *seconds).chain([0]);
    Some(if all().max()? - all().min()? <= MAX_CLOCK_DIFFERENCE_S {
        let found = format!("within {MAX_CLOCK_DIFFERENCE_S} seconds of each other and of this machine's");
        Finding::ok(Check::Clocks, found)
    } else {
        let describe = |(name, seconds)| (name, format!("{seconds:+} s from the local clock"));
        Finding::warn(
            Check::Clocks,
            per_member(ahead.into_iter().map(describe)),
            "run chrony or ntpd on each member: data is safe, but certificate and token expiry depend on the clock",
        )
    })
}

fn disks(cluster: &ClusterView) -> Option<Finding> {
    let syncs = metric(cluster, |metrics| metrics.fsync_p99_s)?;
    let is_slow = syncs
        .iter()
        .any(|(_, p99_s)| *p99_s > SYNC_FAILS_ABOVE.as_secs_f64());
    let times = per_member(
        syncs
            .into_iter()
            .map(|(name, p99_s)| (name, format!("up to {} ms", p99_s * 1e3))),
    );
    let found = format!("WAL fsync p99, {times}");
    Some(if is_slow {
        Finding::warn(
            Check::Syncs,
            found,
            "every write waits for an fsync: run pontoon doctor --data-dir DIR on that machine to measure its disk",
        )
    } else {
        Finding::ok(Check::Syncs, found)
    })
}

fn files(cluster: &ClusterView) -> Option<Finding> {
    let files = metric(cluster, |metrics| metrics.open_files)?.into_iter();
    let near = files.filter(|(_, (used, most))| used * 100 > most * MAX_USED_PERCENT);
    let near = per_member(near.map(|(name, (used, most))| (name, format!("{used} of {most}"))));
    Some(if near.is_empty() {
        let found = format!("no member uses more than {MAX_USED_PERCENT}% of its file descriptor limit");
        Finding::ok(Check::Open, found)
    } else {
        Finding::warn(
            Check::Open,
            format!("close to the file descriptor limit: {near}"),
            "raise the limit (LimitNOFILE=65536), or find the clients that leak connections",
        )
    })
}

#[cfg(test)]
mod tests {
    use pontoon_client::ClientError;
    use pontoon_proto::error::Error;
    use pontoon_proto::pb::etcdserverpb::ResponseHeader;
    use pontoon_proto::status::event::Id;
    use serde_json::json;
    use tonic::Status;

    use super::*;
    use crate::terminal::error::CommandError;

    const NAMES: [&str; 3] = ["a", "b", "c"];
    const NO_SPARE: &str = "voters are reachable, and one more failure loses quorum";

    fn probe(url: &str, member_id: u64) -> Probe {
        let status = StatusResponse {
            header: Some(ResponseHeader {
                cluster_id: 7,
                member_id,
                ..ResponseHeader::default()
            }),
            leader: 1,
            raft_term: 4,
            raft_applied_index: 9000,
            ..StatusResponse::default()
        };
        let mut probe = Probe::new(url, Ok(status));
        probe.read = Some(Ok(()));
        probe.metrics = MemberMetrics {
            clock_ahead_s: Some(0),
            version: Some("0.1.0".to_string()),
            open_files: Some((100, 1000)),
            fsync_p99_s: Some(0.002),
        };
        probe
    }

    /// The problems of three members, each of which advertises its name as its URL.
    fn problems(inject: impl FnOnce(&mut [Probe])) -> Vec<String> {
        let member = |(id, name): (u64, &str)| MemberSnapshot {
            id: Id(id),
            name: name.to_string(),
            urls: vec![name.to_string()],
            voter: true,
            ..MemberSnapshot::default()
        };
        let mut cluster = ClusterView {
            members: (1..).zip(NAMES).map(member).collect(),
            is_listed: true,
            cluster_id: Some(7),
            probes: (1..).zip(NAMES).map(|(id, url)| probe(url, id)).collect(),
        };
        inject(&mut cluster.probes);
        cluster.add_reports();
        let problems = run_all(&cluster)
            .into_iter()
            .filter(|it| it.verdict != Verdict::Ok);
        problems
            .map(|it| format!("{} {}: {}", it.verdict, it.check, it.found))
            .collect()
    }

    fn status(probe: &mut Probe) -> &mut StatusResponse {
        probe.status.as_mut().unwrap()
    }

    #[test]
    fn each_problem_is_found_by_one_check() {
        type Inject = fn(&mut [Probe]);
        let cases: [(&str, Inject); 6] = [
            ("warn lag: c: 8999 entries behind", |it| {
                status(&mut it[2]).raft_applied_index = 1
            }),
            ("fail alarms: NOSPACE", |it| {
                status(&mut it[0]).errors.push("memberID:1 alarm:NOSPACE ".into())
            }),
            ("b: pontoon 0.2.0", |it| {
                it[1].metrics.version = Some("0.2.0".into())
            }),
            ("c: -9 s from the local clock", |it| {
                it[2].metrics.clock_ahead_s = Some(-9)
            }),
            ("a: up to 512 ms", |it| it[0].metrics.fsync_p99_s = Some(0.512)),
            ("a: 990 of 1000", |it| {
                it[0].metrics.open_files = Some((990, 1000))
            }),
        ];
        assert_eq!(problems(|_| {}), [""; 0]);
        for (expected, inject) in cases {
            let found = problems(inject);
            assert!(
                found.len() == 1 && found[0].contains(expected),
                "{expected}: {found:?}"
            );
        }
    }

    #[test]
    fn failed_read_means_that_the_member_cannot_serve() {
        let found = problems(|probes| probes[1].read = Some(Err(CommandError::other("timed out"))));
        assert_eq!(
            found,
            [format!(
                "fail serving: b cannot serve: timed out; 3 of 3 {NO_SPARE}"
            )]
        );
    }

    #[test]
    fn empty_members_are_the_cause_of_a_lost_quorum() {
        let error = |text: &str| Probe::new("c", Err(ClientError::from(Status::unavailable(text)).into()));
        let reason = format!("{}: the reason", Error::NotInCluster.text());
        for third in [&reason, "refused"] {
            let found = problems(|probes| {
                status(&mut probes[0]).leader = 0;
                probes[1] = error(&reason);
                probes[1].url = "b".into();
                probes[2] = error(third);
            });
            let cause = format!("none can serve; b cannot serve: {reason}");
            assert!(found.len() == 1 && found[0].ends_with(&cause), "{found:?}");
        }
    }

    #[test]
    fn member_of_another_cluster_is_not_counted() {
        let found = problems(|probes| status(&mut probes[2]).header.as_mut().unwrap().cluster_id = 8);
        assert_eq!(
            found,
            [
                &format!("warn reach: c is not responding (c leads to another cluster); 2 of 3 {NO_SPARE}"),
                "warn urls: not checked, because they belong to another cluster: c"
            ]
        );
    }

    #[test]
    fn broken_link_is_one_finding_from_its_own_end() {
        let found = problems(|probes| {
            let link = json!({"member": "1", "problem": "partitioned", "peers": ["3"], "says": "no link"});
            let figures = json!({"leader": "2", "term": 4, "problems": [link]});
            let member = |id| json!({"id": id, "age_ms": 0, "here": id == "2", "figures": figures});
            let state = json!({"members": (["1", "2", "3"].map(member))});
            status(&mut probes[0]).leader = 2;
            probes[1].state = serde_json::from_value(state).unwrap();
            probes[2] = Probe::new("c", Err(CommandError::other("c timed out")));
        });
        assert!(found.len() == 1 && found[0].contains("no link"), "{found:?}");
    }

    #[test]
    fn members_are_identified_by_id_and_seen_through_their_peers() {
        let found = problems(|probes| {
            let figures = json!({"leader": "2", "term": 4});
            let members = json!([
                {"id": "1", "age_ms": 100, "poll_failed": true, "figures": figures},
                {"id": "2", "age_ms": 0, "here": true, "figures": figures},
                {"id": "3", "age_ms": 5, "figures": figures},
            ]);
            probes[0] = probe("a", 2);
            probes[0].state = serde_json::from_value(json!({"members": members})).unwrap();
            probes[1] = Probe::new("b", Err(CommandError::other("b refused")));
            probes[2] = Probe::new("c", Err(CommandError::other("c refused")));
        });
        assert_eq!(
            found,
            [
                &format!("warn reach: a is not responding (a leads to b); 2 of 3 {NO_SPARE}"),
                "warn urls: running, but not reachable from here at the advertised URL: b: b refused, c: c refused"
            ]
        );
    }
}
