//! The shared verdict on the members' reports, and the checks that need a direct query.

use pontoon_client::Client;
use pontoon_proto::pb::pontoon::client::LargestPrefixRequest;
use pontoon_proto::status::cluster::MemberSnapshot;
use pontoon_proto::status::event::ProblemKind::Partitioned;
use pontoon_proto::status::health::{Check, Finding, MAX_CLOCK_DIFFERENCE_S, Verdict, assess, clock_warning};
use pontoon_proto::status::member::reported_problems;

use super::cluster_view::ClusterView;
use super::probe::Probe;

pub fn run_all(cluster: &ClusterView) -> Vec<Finding> {
    let health = assess(&cluster.members);
    let mut findings = health.findings;
    // The direct check also covers this machine's clock.
    findings.retain(|finding| finding.check != Check::Clocks);
    for finding in &mut findings {
        add_evidence(cluster, finding);
    }
    let election = cluster.last_election().filter(|_| health.spare.is_some());
    let election = election.map(|headline| Finding::ok(Check::Election, headline));
    findings.extend(election);
    findings.extend(
        [urls, other_clusters, clocks]
            .iter()
            .filter_map(|check| check(cluster)),
    );
    findings
}

/// Adds the prefix that takes the space, or that is growing, to a finding that requests it.
pub async fn add_largest_prefix(client: &Client, finding: &mut Finding) {
    let Some(after_revision) = finding.data_after_revision.take() else {
        return;
    };
    finding.found += &match client
        .largest_prefix(LargestPrefixRequest { after_revision })
        .await
    {
        Ok(largest) => format!("; {}", largest.description),
        Err(error) => format!("; cannot find the largest prefix ({error}), which pontoon du shows"),
    };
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

fn clocks(cluster: &ClusterView) -> Option<Finding> {
    let ahead = cluster
        .reachable()
        .filter_map(|(name, probe)| Some((name, probe.metrics.clock_ahead_s?)));
    let ahead = Some(Vec::from_iter(ahead)).filter(|ahead| !ahead.is_empty())?;
    // The local clock is 0 seconds ahead.
    let all = || ahead.iter().map(|(_, seconds)| *seconds).chain([0]);
    Some(if all().max()? - all().min()? <= MAX_CLOCK_DIFFERENCE_S {
        let found = format!("within {MAX_CLOCK_DIFFERENCE_S} seconds of each other and of this machine's");
        Finding::ok(Check::Clocks, found)
    } else {
        let describe = |(name, seconds)| (name, format!("{seconds:+} s from the local clock"));
        clock_warning(per_member(ahead.into_iter().map(describe)))
    })
}

#[cfg(test)]
mod tests {
    use pontoon_client::ClientError;
    use pontoon_proto::error::Error;
    use pontoon_proto::pb::etcdserverpb::{ResponseHeader, StatusResponse};
    use pontoon_proto::status::event::Id;
    use serde_json::json;
    use tonic::Status;

    use super::*;
    use crate::terminal::error::CommandError;
    use crate::tools::doctor::probe::MemberMetrics;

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
