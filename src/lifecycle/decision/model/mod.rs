//! Checks [`decide`](super::decide) against every sequence of up to six operator actions on a Helm release. [`machines`]
//! does the same for members that are not pods.
//!
//! [`world`] is the release: three voter pods and one read replica, their volumes, and an abstraction of
//! Raft. [`operator`] has the actions, and follows the advice of waiting pods. Between any two actions, the
//! stopped pods start in every order, or stay stopped. Every reachable state must have these properties:
//!
//! * At most one cluster is ready, and no cluster is created while the volumes could form a quorum of
//!   another.
//! * No empty store starts while a copy, a record of a cluster, or a configured archive exists.
//! * No pod deletes the last copy of a write.
//! * A volume of another release never runs.
//! * Once the outages end, all pods become ready, by themselves or through the next steps that they report.
//!
//! The model assumes the following. Other tests cover what it leaves out.
//!
//! * Raft is correct: a cluster serves exactly when a majority of its voters runs.
//! * The log shows whether it has lost a removed member's writes. In reality, it does so only until it is
//!   purged.
//! * A bootstrap, a join and a recovery are atomic. Running pods act, in ordinal order, until nothing
//!   changes, before the next pod starts or the next action is taken.
//! * `--founding-wait` is long enough for a quorum to elect a leader.
//! * An outage is total: no pod reaches the API server, or no pod reaches another.
//! * A rollback is detected if a member with newer data is running. It restores the volume of the first
//!   cluster, before its last write, but does not bring back an earlier membership. Volumes that are a quorum
//!   of an earlier membership can serve until they meet a newer member, which no decision of a single pod
//!   prevents.
//! * The operator deletes a claim only if its volume is lost, or on a pod's advice.

mod machines;
mod operator;
mod world;

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};

use self::operator::{ACTIONS, Action};
use self::world::{PODS, Rule, Violation, World};

const MAX_ACTIONS: usize = 6;

#[derive(Debug, Clone, Copy)]
#[expect(dead_code, reason = "the fields are printed in a counterexample")]
enum Step {
    Operator(Action),
    Start(usize),
}

/// A breadth-first search over the number of operator actions.
struct Search {
    /// The rule that the pods do not follow, if any.
    without: Option<Rule>,
    /// How each state was first reached.
    seen: HashMap<World, Option<(World, Step)>>,
    /// The states from which the release is known to become ready.
    healed: HashSet<World>,
}

impl Search {
    /// Returns the number of states, or a counterexample.
    fn run(max_actions: usize, without: Option<Rule>) -> Result<usize, (Violation, Vec<Step>)> {
        let mut level = vec![World::installed()];
        let mut search = Search {
            without,
            seen: level.iter().map(|world| (*world, None)).collect(),
            healed: HashSet::new(),
        };
        for actions in 0..=max_actions {
            search.start_pods(&mut level)?;
            let mut next = Vec::new();
            for world in level {
                let healed = operator::heal(world, without, &mut search.healed);
                healed.map_err(|violation| (violation, search.trace(world)))?;
                for action in ACTIONS.into_iter().filter(|_| actions < max_actions) {
                    if let Some(after) = action.apply(world) {
                        search.visit(world, Step::Operator(action), after, &mut next)?;
                    }
                }
            }
            level = next;
        }
        Ok(search.seen.len())
    }

    /// Adds the states that follow from starting pods, in every order.
    fn start_pods(&mut self, level: &mut Vec<World>) -> Result<(), (Violation, Vec<Step>)> {
        let mut index = 0;
        while let Some(&world) = level.get(index) {
            for pod in 0..PODS {
                if let Some(after) = world.with_started(pod) {
                    self.visit(world, Step::Start(pod), after, level)?;
                }
            }
            index += 1;
        }
        Ok(())
    }

    fn visit(
        &mut self,
        before: World,
        step: Step,
        mut after: World,
        level: &mut Vec<World>,
    ) -> Result<(), (Violation, Vec<Step>)> {
        // A state that was seen is settled already.
        if self.seen.contains_key(&after) {
            return Ok(());
        }
        if let Err(violation) = after.settle(self.without) {
            return Err((violation, [self.trace(before), vec![step]].concat()));
        }
        if let Entry::Vacant(entry) = self.seen.entry(after) {
            entry.insert(Some((before, step)));
            level.push(after);
        }
        Ok(())
    }

    fn trace(&self, mut world: World) -> Vec<Step> {
        let mut steps = Vec::new();
        while let Some((before, step)) = self.seen[&world] {
            steps.insert(0, step);
            world = before;
        }
        steps
    }
}

fn assert_safe_and_recoverable(max_actions: usize, min_states: usize) {
    let states = Search::run(max_actions, None).unwrap();
    println!("{states} states");
    assert!(states > min_states, "the search ended after {states} states");
}

#[test]
fn four_operator_actions_are_safe_and_recoverable() {
    assert_safe_and_recoverable(4, 10_000);
}

#[test]
#[ignore = "slow"]
fn every_sequence_of_operator_actions_is_safe_and_recoverable() {
    assert_safe_and_recoverable(MAX_ACTIONS, 1_000_000);
}

#[test]
#[ignore = "gate"]
fn removing_any_rule_fails_the_check() {
    for (rule, expected) in [
        (Rule::KeepOldData, Violation::LostLastCopy),
        (Rule::DeleteOnlyInTheSameCluster, Violation::LostLastCopy),
        (Rule::KeepRolledBackData, Violation::LostLastCopy),
        (Rule::CompareLogs, Violation::LostLastCopy),
        (Rule::WaitForSilentVolumes, Violation::SecondCluster),
        (Rule::WaitForTheApiServer, Violation::EmptyStore),
        (Rule::ReportEarlierData, Violation::EmptyStore),
        (Rule::RecordOnClaims, Violation::EmptyStore),
        (Rule::ReportArchives, Violation::EmptyStore),
        (Rule::CompareClusters, Violation::TwoClustersReady),
        (Rule::RecoverOnlyWithoutQuorum, Violation::SecondCluster),
        (Rule::RefuseOtherReleases, Violation::CloneRuns),
    ] {
        let found = Search::run(MAX_ACTIONS, Some(rule));
        assert_eq!(
            found.as_ref().err().map(|(violation, _)| *violation),
            Some(expected),
            "{rule:?}: {found:?}"
        );
    }
}
