//! Decisions that the model does not reach: backups, interrupted bootstraps, and members that are not pods.

use super::*;

fn report(name: &str) -> Report {
    Report {
        name: name.to_string(),
        url: format!("http://{name}"),
        ..Report::default()
    }
}

fn member_of(name: &str, cluster: u64, has_quorum: bool) -> Report {
    Report {
        cluster,
        has_quorum,
        ..report(name)
    }
}

fn with_backup(hash: &str, report: Report) -> Report {
    Report {
        seed: Seed::Backup(hash.to_string()),
        ..report
    }
}

/// The decision of member `b`, or the reason for its wait.
fn outcome(data: Data, reports: impl IntoIterator<Item = Report>) -> String {
    let me = Member {
        name: "b".to_string(),
        data,
        is_pod: false,
        recover: None,
    };
    let place = |report: Report| Place {
        name: report.name.clone(),
        is_voter: true,
        may_have_data: true,
        recorded_cluster: 0,
        report: Ok(report),
    };
    let survey = Survey {
        places: reports.into_iter().map(place).collect(),
        obstacle: None,
    };
    match decide(&me, &survey) {
        Decision::Wait(wait) => wait.describe(false),
        decision => format!("{decision:?}"),
    }
}

#[track_caller]
fn assert_contains(outcome: String, expected: &str) {
    assert!(outcome.contains(expected), "{outcome}");
}

#[test]
fn member_with_a_backup_bootstraps_even_if_it_is_not_first() {
    assert_contains(
        outcome(Data::Empty, [report("a"), report("b")]),
        "bootstrapping member, a",
    );
    let archive = Report {
        seed: Seed::Archive,
        ..report("a")
    };
    let reports = [archive, with_backup("1", report("b"))];
    assert_eq!(outcome(Data::Empty, reports), "Bootstrap");
}

#[test]
fn different_backups_start_no_cluster() {
    let reports = [with_backup("1", report("b")), with_backup("2", report("c"))];
    assert_contains(outcome(Data::Empty, reports), "different backups (b: 1, c: 2)");
}

#[test]
fn member_with_a_backup_joins_only_a_cluster_with_that_backup() {
    let with = |hash| {
        [
            with_backup("1", report("b")),
            with_backup(hash, member_of("c", 5, true)),
        ]
    };
    assert_eq!(outcome(Data::Empty, with("1")), r#"Join(["http://c"])"#);
    assert_contains(outcome(Data::Empty, with("2")), "cluster with different data");
}

#[test]
fn interrupted_bootstrap_continues_unless_another_cluster_claimed_a_member() {
    let sought = |cluster| Report {
        sought: Some(Sought {
            cluster,
            by: "x".to_string(),
        }),
        ..report("c")
    };
    let with = |other| outcome(Data::Bootstrapping(7), [member_of("b", 7, false), other]);
    assert_eq!(with(member_of("c", 7, false)), "Bootstrap");
    assert_eq!(with(report("a")), "Bootstrap");
    assert_eq!(with(sought(7)), "Bootstrap");
    assert_contains(with(member_of("c", 5, false)), "c belongs to cluster 5");
    assert_contains(with(sought(5)), "cluster 5 expects a member at http://c");
}

#[test]
fn advice_names_the_survivor_with_the_newest_entry() {
    let at = |name, last_entry| Report {
        last_entry,
        ..member_of(name, 5, false)
    };
    let reports = [report("b"), at("c", (2, 9)), at("d", (3, 8)), at("e", (3, 7))];
    assert_contains(outcome(Data::Empty, reports), "stop d and run `pontoon recover`");
}

#[test]
fn only_a_pod_moves_its_own_data() {
    assert_eq!(outcome(Data::Removed, []), "Refuse");
    assert_eq!(outcome(Data::RolledBack, []), "Refuse");
}
