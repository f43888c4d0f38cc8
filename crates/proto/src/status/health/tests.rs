use serde_json::{Value, json};

use super::*;

const NOW_MS: u64 = 1_700_000_000_000;
const GIB: u64 = 1 << 30;

/// A voter that follows `n1`, with some other fields in its report.
fn voter(number: u64, fields: Value) -> MemberSnapshot {
    let mut figures = json!({
        "run": 1, "now": NOW_MS, "term": 4, "leader": "1", "bytes": 1, "quota": 100 * GIB, "free_disk": 900 * GIB,
        "index_limit": 10 * GIB, "certificate_expires": NOW_MS / 1000 + 100 * 86_400,
    });
    for (name, value) in fields.as_object().unwrap() {
        figures[name] = value.clone();
    }
    let id = number.to_string();
    let member = json!({"id": id, "name": format!("n{id}"), "voter": true, "age_ms": 0, "figures": figures});
    serde_json::from_value(member).unwrap()
}

fn cluster(third: Value) -> [MemberSnapshot; 3] {
    [voter(1, json!({})), voter(2, json!({})), voter(3, third)]
}

fn problems(members: &[MemberSnapshot]) -> Vec<String> {
    let describe = |finding: &Finding| {
        assert!(!finding.next.is_empty(), "{finding:?}");
        format!("{} {}: {}", finding.verdict, finding.check, finding.found)
    };
    assess(members).problems().map(describe).collect()
}

#[test]
fn healthy_cluster_has_no_problems() {
    assert_eq!(problems(&cluster(json!({}))), [""; 0]);
    assert_eq!(problems(&[voter(1, json!({}))]), [""; 0]);
}

#[test]
fn each_reported_problem_gives_one_finding() {
    let archive = |complete_ms: u64, gaps: u64| json!({"archives": [{"location": "a", "complete_ms": complete_ms, "gaps": gaps, "interval_ms": 5000}]});
    let problem = |kind| json!({"problems": [{"member": "1", "problem": kind, "says": "text"}]});
    for (fields, expected) in [
        (
            json!({"alarms": ["NOSPACE"]}),
            "fail alarms: NOSPACE: writes are refused",
        ),
        (json!({"alarms": ["CORRUPT"]}), "fail alarms: CORRUPT: "),
        (json!({"damaged": "text"}), "fail damage: n3: text"),
        (json!({"mismatch": "text"}), "fail data: n3: text"),
        (json!({"repair": "text"}), "warn repair: n3: text"),
        (json!({"old_restore": "text"}), "warn restore: text"),
        (problem("slow-log"), "warn health: text"),
        (
            json!({"links": {"2": {"tls_error": "text"}}}),
            "warn health: n3 cannot connect to n2: text",
        ),
        (problem("new-kind"), "warn health: text"),
        (problem("cannot-commit"), "fail health: text"),
        (
            json!({"bytes": 81 * GIB}),
            "warn space: n3: 81% of the quota is used",
        ),
        (
            json!({"free_disk": 500 << 20}),
            "warn space: n3: the disk has 500.0 MiB left",
        ),
        (
            json!({"bytes": 2 * GIB, "free_disk": 2 * GIB}),
            "warn catch-up: n3: needs up to",
        ),
        (
            json!({"footprint": 9 * GIB}),
            "warn memory: n3: keys, versions and leases take 9.0 GiB",
        ),
        (
            json!({"nospace_cleared_s": 120}),
            "warn nospace: n3: ran out of space",
        ),
        (
            json!({"certificate_expires": 1}),
            "warn certificates: n3: its certificate has expired",
        ),
        (
            json!({"certificate_expires": NOW_MS / 1000 + 3 * 86_400}),
            "warn certificates: n3: its certificate expires in 3 days",
        ),
        (
            json!({"fsync_p99_ms": 512}),
            "warn syncs: WAL fsync p99, n3: up to 512 ms",
        ),
        (
            json!({"open_files": [990, 1000]}),
            "warn open: close to the file descriptor limit: n3: 990 of 1000",
        ),
        (
            json!({"now": NOW_MS + 9000}),
            "warn clocks: the clock of n3 is 9 s ahead",
        ),
        (
            json!({"applied": 9000}),
            "warn lag: n1: 9000 entries behind; n2: 9000",
        ),
        (
            json!({"version": MemberStatus::VERSION}),
            "warn versions: n1, n2: an earlier release; n3: pontoon",
        ),
        (json!({"audit_reads": 1}), "warn audit: --audit-reads differs"),
        (archive(0, 0), "warn archive: a has no working archiver"),
        (
            archive(NOW_MS - 41_000, 0),
            "warn archive: a is complete until 41s ago",
        ),
        (archive(NOW_MS, 1), "warn archive: a is complete until 0s ago"),
    ] {
        let found = problems(&cluster(fields));
        assert!(
            found.len() == 1 && found[0].starts_with(expected),
            "{expected}: {found:?}"
        );
    }
    assert_eq!(problems(&cluster(archive(NOW_MS - 40_000, 0))), [""; 0]);
}

#[test]
fn majority_without_disk_space_fails_with_its_members_and_causes() {
    let short = |cause| json!({"disk_shortage": cause, "free_disk": 2 * GIB});
    assert_eq!(
        problems(&cluster(short("full"))),
        ["warn space: n3: the disk has 2.0 GiB left, so the member falls behind"]
    );
    let members = [
        voter(1, json!({})),
        voter(2, short("no-room-for-snapshot")),
        voter(3, short("low")),
    ];
    let [found] = problems(&members).try_into().unwrap();
    for expected in [
        "fail space: writes are refused, because no majority has disk space: it is low on n2, n3",
        "n2: the disk has 2.0 GiB left, which is too little for the snapshot",
        "n3: the disk has 2.0 GiB left, which is too little for new data",
    ] {
        assert!(found.contains(expected), "{found}");
    }
}

#[test]
fn full_store_is_one_finding_that_requests_the_largest_prefix() {
    for (alarms, start) in [
        (json!([]), "warn space: "),
        (json!(["NOSPACE"]), "fail alarms: NOSPACE: writes are refused; "),
    ] {
        let full = json!({"alarms": alarms, "bytes": 100 * GIB, "auto_compaction": false});
        let members = [1, 2, 3].map(|id| voter(id, full.clone()));
        let expected = format!("{start}n1, n2, n3: 100% of the quota is used; automatic compaction is off");
        assert_eq!(problems(&members), [expected]);
        assert_eq!(
            assess(&members).problems().next().unwrap().data_after_revision,
            Some(0)
        );
    }
}

#[test]
fn forecast_warns_only_if_it_is_near_and_measured_for_long_enough() {
    for (gib_per_hour, period_s, auto_compaction, verdict, left) in [
        (1, 3600, false, Verdict::Ok, "3 days"),
        (9, 3600, false, Verdict::Warn, "10 h"),
        (9, 60, false, Verdict::Ok, "10 h"),
        (9, 3600, true, Verdict::Ok, "10 h"),
        (900, 15, true, Verdict::Warn, "6 min"),
        (135, 15, false, Verdict::Warn, "40 min"),
    ] {
        let growth = json!({"bytes_per_hour": gib_per_hour * GIB, "period_s": period_s, "after_revision": 7});
        let fields = json!({"bytes": 10 * GIB, "growth": growth, "auto_compaction": auto_compaction});
        let mut findings = assess(&[1, 2, 3].map(|id| voter(id, fields.clone()))).findings;
        findings.retain(|it| it.check == Check::Space);
        let [finding] = findings.try_into().unwrap();
        assert_eq!(
            (finding.verdict, finding.data_after_revision),
            (verdict, Some(7)),
            "{finding:?}"
        );
        assert!(
            finding.found.contains(&format!("will be full in {left}")),
            "{finding:?}"
        );
        assert_eq!(finding.found.ends_with("compaction is off"), !auto_compaction);
    }
}

#[test]
fn older_report_is_no_evidence_of_lag() {
    let mut members = cluster(json!({"applied": 9000}));
    for older in &mut members[..2] {
        older.age_ms = Some(250);
    }
    assert_eq!(problems(&members), [""; 0]);
}

#[test]
fn released_fields_repeat_the_alarms_and_warnings() {
    let health = assess(&cluster(json!({"alarms": ["NOSPACE"], "bytes": 90 * GIB})));
    assert_eq!(health.alarms, ["NOSPACE: writes are refused"]);
    assert_eq!(health.warnings, ["n3: 90% of the quota is used"]);
}

#[test]
fn verdict_fails_exactly_if_no_reachable_voter_serves() {
    let states = [
        Some(json!({})),
        Some(json!({"unavailable": "it is slow"})),
        Some(json!({"leader": null})),
        Some(json!({"leader": null, "term": 9})),
        None,
    ];
    for case in 0..states.len().pow(5) {
        let chosen = [0, 1, 2, 3, 4].map(|digit| case / states.len().pow(digit) % states.len());
        let members = Vec::from_iter((1..).zip(chosen).map(|(number, state)| match &states[state] {
            Some(fields) => voter(number, fields.clone()),
            None => MemberSnapshot {
                age_ms: Some(9000),
                ..voter(number, json!({}))
            },
        }));
        let health = assess(&members);
        let serving = chosen.iter().filter(|state| **state == 0).count();
        let spare = (serving > 0).then(|| serving.saturating_sub(3));
        assert_eq!(health.spare, spare, "{chosen:?}");
        let has_failed = |it: &Finding| it.check == Check::Quorum && it.verdict == Verdict::Fail;
        assert_eq!(health.findings.iter().any(has_failed), serving == 0, "{chosen:?}");
        // Each voter that does not serve is one cause, and a lost quorum is a single one.
        let causes = if serving == 0 { 1 } else { 5 - serving };
        assert_eq!(health.problems().count(), causes, "{chosen:?}");
    }
}

#[test]
fn broken_link_between_followers_reduces_the_fault_tolerance() {
    let problem = json!({"member": "3", "problem": "partitioned", "peers": ["2"], "says": "text"});
    assert_eq!(assess(&cluster(json!({"problems": [problem]}))).spare, Some(0));
}

#[test]
fn one_broken_link_gives_one_finding_from_every_side() {
    let end =
        |member, peer, kind| json!({"member": member, "problem": kind, "peers": [peer], "says": "link"});
    for kinds in [["partitioned"; 2], ["outbound-blocked", "inbound-blocked"]] {
        for (is_reached, unavailable) in [(true, None), (true, Some("no leader")), (false, None)] {
            let reported = [end("1", "3", kinds[0]), end("3", "1", kinds[1])];
            let mut members = cluster(json!({"unavailable": unavailable}));
            members[1] = voter(2, json!({"problems": reported}));
            members[2].poll_failed = !is_reached;
            let health = assess(&members);
            let found = Vec::from_iter(health.problems());
            assert!(found.len() == 1 && found[0].found.contains("link"), "{found:?}");
            assert!(
                found[0].found.ends_with("one more failure loses quorum"),
                "{found:?}"
            );
            assert!(
                found[0].next.contains("firewall") || found[0].next.contains("outgoing"),
                "{found:?}"
            );
        }
    }
}

#[test]
fn only_the_current_leader_is_blamed_for_not_committing() {
    let problem = json!({"member": "3", "problem": "cannot-commit", "says": "text"});
    assert_eq!(problems(&cluster(json!({"problems": [problem]}))), [""; 0]);
}

#[test]
fn leader_that_cannot_commit_is_blamed_in_any_order_of_members() {
    let problem = json!({"member": "1", "problem": "cannot-commit", "says": "the cause"});
    let mut members =
        [1, 2, 3].map(|id| voter(id, json!({"unavailable": "a symptom", "problems": [problem]})));
    members[2].status = None;
    for _ in 0..3 {
        members.rotate_left(1);
        let found = problems(&members);
        assert!(found.len() == 1 && found[0].ends_with("the cause"), "{found:?}");
    }
}

#[test]
fn deposed_leader_does_not_count_for_the_quorum() {
    assert_eq!(
        problems(&cluster(json!({"leader": "3", "term": 3}))),
        [
            "warn leader: members report different leaders: n1: n1, n2: n1, n3: n3; 3 of 3 voters are reachable, \
             and one more failure loses quorum"
        ]
    );
}

#[test]
fn isolated_member_does_not_claim_that_the_others_are_down() {
    let mut members = cluster(json!({"leader": null}));
    members[0].poll_failed = true;
    members[1].status = None;
    assert_eq!(
        problems(&members),
        [
            "fail quorum: 1 of 3 voters are reachable, and none can serve; n1, n2 may be down, or serving behind a \
             network partition"
        ]
    );
}

#[test]
fn problem_that_several_members_report_is_found_once() {
    let problems_of = |kinds: &[&str]| {
        let problems = kinds
            .iter()
            .map(|kind| json!({"member": "1", "problem": kind, "says": kind}));
        json!({"problems": Vec::from_iter(problems)})
    };
    let members = [
        voter(1, problems_of(&["new-a", "new-b"])),
        voter(2, problems_of(&["inbound-blocked", "slow-log"])),
        voter(3, problems_of(&["inbound-blocked"])),
    ];
    let expected = ["inbound-blocked", "slow-log", "new-a", "new-b"].map(|it| format!("warn health: {it}"));
    assert_eq!(problems(&members), expected);
}

#[test]
fn partitioned_read_replica_is_only_a_warning() {
    let replica = MemberSnapshot {
        voter: false,
        read_replica: true,
        ..voter(2, json!({"leader": null, "unavailable": "no leader"}))
    };
    assert_eq!(
        problems(&[voter(1, json!({})), replica]),
        ["warn replicas: read replica n2 cannot serve: no leader"]
    );
}

#[test]
fn election_timeout_names_the_members_that_raised_theirs() {
    let shortest = json!({"election_timeout_ms": 250});
    let raised = json!({"election_timeout_ms": 600, "election_timeout_reason": "it stalled"});
    for (third, expected) in [
        (&shortest, Some("250 ms")),
        (
            &raised,
            Some("250 ms on n1, n2; 600 ms on n3, because it stalled"),
        ),
        (&json!({}), None),
    ] {
        let members = [(1, &shortest), (2, &shortest), (3, third)].map(|(id, it)| voter(id, it.clone()));
        let mut findings = assess(&members).findings.into_iter();
        let found = findings.find(|it| it.check == Check::Timeout).map(|it| it.found);
        assert_eq!(found, expected.map(|it| format!("the election timeout is {it}")));
    }
}
