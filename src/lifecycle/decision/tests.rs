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

fn survey(reports: impl IntoIterator<Item = Report>) -> Survey {
    let place = |report: Report| Place {
        name: report.name.clone(),
        is_voter: true,
        may_have_data: true,
        recorded_cluster: 0,
        report: Ok(report),
    };
    Survey {
        places: reports.into_iter().map(place).collect(),
        obstacle: None,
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
    match decide(&me, &survey(reports)) {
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
fn advice_names_the_volume_with_the_newest_entry() {
    let at = |name, last_entry| Report {
        last_entry,
        ..member_of(name, 5, false)
    };
    let set_aside = |earlier_cluster| Report {
        earlier_cluster,
        earlier_last_entry: Some((3, 9)),
        ..report("e")
    };
    let with = |other| {
        outcome(
            Data::Empty,
            [report("b"), at("c", Some((2, 9))), at("d", Some((3, 8))), other],
        )
    };
    assert_contains(with(at("e", None)), "stop d and run `pontoon recover`");
    assert_contains(with(set_aside(5)), "stop e and");
    assert_contains(with(set_aside(6)), "stop d and");
    assert_contains(
        outcome(Data::Empty, [report("b"), at("c", None)]),
        "no running member has its data",
    );
}

#[test]
fn old_data_is_not_recovered_while_the_newest_membership_has_a_majority() {
    let me = Member {
        name: "b".to_string(),
        data: Data::Empty,
        is_pod: true,
        recover: Some(Volume {
            name: "b".to_string(),
            cluster: 5,
        }),
    };
    let own = Report {
        earlier_cluster: 5,
        earlier_last_entry: Some((1, 1)),
        ..report("b")
    };
    let voter = |name, index, quorum_responds| Report {
        last_entry: Some((1, index)),
        quorum_responds,
        ..member_of(name, 5, false)
    };
    let with = |is_newest: bool| {
        decide(
            &me,
            &survey([own.clone(), voter("c", 3, is_newest), voter("d", 2, !is_newest)]),
        )
    };
    assert_eq!(with(true), Decision::Wait(Wait::Election(5)));
    assert_eq!(with(false), Decision::Recover);
}

#[test]
fn only_a_pod_moves_its_own_data() {
    assert_eq!(outcome(Data::Removed, []), "Refuse");
    assert_eq!(outcome(Data::RolledBack, []), "Refuse");
}
