//! Runs each decision to its end, for every combination of results that its sources can have.

use super::online::*;
use super::*;
use crate::raft::entry::new_log_id;

/// All combinations of `N` conditions.
fn combinations<const N: usize>() -> impl Iterator<Item = [bool; N]> {
    (0..1u32 << N).map(|bits| std::array::from_fn(|bit| (bits >> bit) & 1 == 1))
}

/// Records the result of a source, which must not be tried twice.
fn record<T>(finding: &mut Option<T>, result: T) {
    assert!(finding.replace(result).is_none(), "a source was tried twice");
}

#[test]
fn cheapest_local_copy_is_used_unless_the_member_has_diverged() {
    use LocalStep::{TryLog, TryPeers, TryState, Use};
    use RepairSource::{OwnLog, OwnSnapshot, OwnState};

    for case in combinations::<5>() {
        let [is_diverged, snapshot_suffices, trusts_state, state, log] = case;
        let mut copies = LocalCopies {
            is_diverged,
            trusts_state,
            snapshot_suffices,
            state_suffices: None,
            log_suffices: None,
        };
        let mut steps = Vec::new();
        loop {
            steps.push(decide_local(copies));
            match steps.last() {
                Some(TryState) => record(&mut copies.state_suffices, state),
                Some(TryLog) => record(&mut copies.log_suffices, log),
                _ => break,
            }
        }
        let expected = match case {
            [true, ..] => vec![TryPeers],
            [false, true, ..] => vec![Use(OwnSnapshot)],
            [false, false, true, true, _] => vec![TryState, Use(OwnState)],
            [false, false, true, false, true] => vec![TryState, TryLog, Use(OwnLog)],
            [false, false, true, false, false] => vec![TryState, TryLog, TryPeers],
            [false, false, false, _, true] => vec![TryLog, Use(OwnLog)],
            [false, false, false, _, false] => vec![TryLog, TryPeers],
        };
        assert_eq!(steps, expected, "{case:?}");
    }
}

/// The steps of one round.
fn remote_steps(copies: Copies, case: [bool; 4]) -> Vec<RemoteStep> {
    let [has_snapshot, has_peers, is_overdue, placeholders] = case;
    let mut round = Round::default();
    let mut steps = Vec::new();
    loop {
        steps.push(decide_remote(
            &round,
            Outlook {
                has_peers,
                is_overdue,
            },
        ));
        match steps.last() {
            Some(RemoteStep::TryCopies) => record(&mut round.copies, copies.clone()),
            Some(RemoteStep::TrySnapshot) if has_snapshot => record(&mut round.snapshot, Ok("b".into())),
            Some(RemoteStep::TrySnapshot) => record(&mut round.snapshot, Err("refused".into())),
            Some(RemoteStep::TryPlaceholders) => record(&mut round.placeholders_suffice, placeholders),
            _ => return steps,
        }
    }
}

#[test]
fn complete_copies_end_the_repair_without_a_snapshot() {
    let source = RepairSource::Peer("a".into());
    for case in combinations() {
        let steps = remote_steps(Copies::Complete(source.clone()), case);
        let finish = RemoteStep::Finish(Repaired::From(source.clone()));
        assert_eq!(steps, [RemoteStep::TryCopies, finish], "{case:?}");
    }
}

#[test]
fn repair_that_makes_progress_does_not_time_out() {
    for case in combinations() {
        let steps = remote_steps(Copies::Partial, case);
        assert_eq!(steps, [RemoteStep::TryCopies, RemoteStep::Continue], "{case:?}");
    }
}

#[test]
fn values_are_given_up_only_when_no_snapshot_can_be_expected() {
    use RemoteStep::{Fail, Finish, TryCopies, TryPlaceholders, TrySnapshot, Wait};

    for case in combinations::<4>() {
        let mut expected = vec![TryCopies, TrySnapshot];
        expected.extend(match case {
            [true, ..] => vec![Finish(Repaired::From(RepairSource::Peer("b".into())))],
            // There are peers, and the repair is not overdue.
            [false, true, false, _] => vec![Wait],
            [false, _, _, true] => vec![TryPlaceholders, Finish(Repaired::WithPlaceholders)],
            [false, _, _, false] => vec![TryPlaceholders, Fail("refused".into())],
        });
        assert_eq!(remote_steps(Copies::Nothing, case), expected, "{case:?}");
    }
}

#[test]
fn running_member_restarts_only_if_that_restores_a_version() {
    for case in combinations::<5>() {
        let [
            has_lost_versions,
            has_snapshot,
            has_whole_log,
            is_damaged,
            restores,
        ] = case;
        let mut found = Remainder {
            has_lost_versions,
            has_snapshot,
            has_whole_log,
            is_snapshot_damaged: None,
            snapshot_restores_any: None,
        };
        let restarts = loop {
            match decide_rebuild(found) {
                RebuildStep::VerifySnapshot => record(&mut found.is_snapshot_damaged, is_damaged),
                RebuildStep::SearchSnapshot => record(&mut found.snapshot_restores_any, restores),
                RebuildStep::Restart => break true,
                RebuildStep::KeepServing => break false,
            }
            assert!(has_lost_versions && has_snapshot, "{case:?} reads the snapshot");
        };
        let replays_whole_log = !has_snapshot || (has_whole_log && is_damaged);
        assert_eq!(
            restarts,
            has_lost_versions && (replays_whole_log || restores),
            "{case:?}"
        );
    }
}

#[test]
fn snapshot_is_replaced_only_from_an_intact_state() {
    for case in combinations::<3>() {
        let [is_replaced, has_new_damage, has_new_entries] = case;
        let step = decide_snapshot(Replacement {
            is_replaced,
            has_new_damage,
            has_new_entries,
        });
        let expected = match case {
            [false, false, true] => SnapshotStep::Take,
            [false, false, false] => SnapshotStep::Rewrite,
            _ => SnapshotStep::Finish,
        };
        assert_eq!(step, expected, "{case:?}");
    }
}

const INDEXES: [Option<u64>; 5] = [None, Some(0), Some(1), Some(2), Some(3)];

/// Every need, with the last index of every snapshot.
fn needs_and_snapshots() -> impl Iterator<Item = (Need, Option<u64>)> {
    let needs = |committed| {
        INDEXES.map(|lost_before| Need {
            committed,
            lost_before,
        })
    };
    let needs = INDEXES.into_iter().flat_map(needs);
    needs.flat_map(|need| INDEXES.map(|last| (need, last)))
}

fn is_met(need: Need, last: Option<u64>) -> bool {
    need.is_met_by(last.map(|index| new_log_id(1, 1, index)))
}

#[test]
fn snapshot_must_cover_every_committed_or_lost_entry() {
    for (need, last) in needs_and_snapshots() {
        let covers_lost = need
            .lost_before
            .is_some_and(|end| (0..end).all(|lost| Some(lost) <= last));
        let expected = covers_lost && need.committed <= last;
        assert_eq!(is_met(need, last), expected, "{need:?}, {last:?}");
    }
}

#[test]
fn confirmed_leader_limits_the_lost_entries_but_not_the_committed_ones() {
    for (need, last) in needs_and_snapshots() {
        for leader_end in 0..4 {
            let mut limited = need;
            limited.limit_to(leader_end);
            let expected = is_met(need, last) || need.committed.max(Some(leader_end)) <= last;
            assert_eq!(
                is_met(limited, last),
                expected,
                "{need:?}, {last:?}, {leader_end}"
            );
        }
    }
}
