//! Checks [`decide`] and [`resolve`] together, for members that are not pods, past their bootstrap.
//!
//! An operator starts four machines with any settings, stops them, wipes their disks, recovers and restores them, and
//! partitions the network. While the network works, every reachable state must have these properties:
//!
//! * No machine serves while another cluster that lists it has a quorum, unless the operator recovered or grew the
//!   machine's cluster while that quorum was unreachable. In that case, both sides alert.
//! * No machine serves a store of its own while a peer in its settings serves another one.
//! * A cluster that has served with several members is never stopped.
//!
//! As in the model of pods, Raft is correct, every step is atomic, and `--founding-wait` is long enough for every
//! running member to make contact.

use std::collections::HashSet;

use crate::lifecycle::decision::conflict::{Outsider, Overlap, Resolution, Standing, resolve};
use crate::lifecycle::decision::{Data, Decision, Member, Place, Report, Sought, Survey, decide};

const MACHINES: usize = 4;
/// The members in a shared `--initial-cluster`.
const INITIAL: [usize; 3] = [0, 1, 2];

/// A rule that a test removes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Rule {
    Announce,
    QueryPeers,
    HoldRecovered,
    RefuseJoins,
    IgnoredFlagIsUsed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Violation {
    TwoClustersServe,
    NoAlert,
    HealthyClusterStopped,
}

/// How a process finds its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Settings {
    Alone,
    InitialCluster,
    /// `--join` with the first machine's URL.
    Join,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Directory {
    cluster: u8,
    /// One bit for each machine that the cluster lists.
    voters: u8,
    has_had_peers: bool,
    is_newly_recovered: bool,
    /// Whether `--force-new-cluster` is in the unit file, and has not been used.
    has_unused_flag: bool,
    /// Only for the check: the operator asked for a recovery, which has not served yet.
    is_recovery_requested: bool,
    /// Only for the check: the cluster took shape while no cluster that lists its members was reachable.
    is_excused: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct World {
    disks: [Option<Directory>; MACHINES],
    running: [Option<Settings>; MACHINES],
    is_yielding: [bool; MACHINES],
    is_partitioned: bool,
}

#[derive(Debug, Clone, Copy)]
enum Action {
    Start(usize, Settings),
    Stop(usize),
    StopAll,
    Wipe(usize),
    Recover(usize),
    /// Restores the first machine alone, and starts it with `--force-new-cluster`, as etcd's scripts do.
    RestoreWithFlag,
    /// Starts or ends a partition in which no machine reaches another.
    TogglePartition,
}

use Action::*;
use Settings::*;

fn actions() -> Vec<Action> {
    let mut actions = vec![StopAll, RestoreWithFlag, TogglePartition, Start(3, Join), Stop(3)];
    for machine in INITIAL {
        actions.extend([Alone, InitialCluster].map(|settings| Start(machine, settings)));
        actions.extend([Stop(machine), Wipe(machine), Recover(machine)]);
    }
    actions.extend([Start(1, Join), Start(2, Join)]);
    actions
}

/// A world whose members follow all rules but one.
#[derive(Debug, Clone, Copy)]
struct Run {
    world: World,
    without: Option<Rule>,
}

impl Run {
    fn follows(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    /// Takes an action, lets the members act until nothing changes, and checks the result.
    fn step(mut self, action: Action) -> Result<Run, Violation> {
        self.apply(action);
        loop {
            let before = self.world;
            (0..MACHINES).for_each(|machine| self.act(machine));
            if self.world == before {
                break;
            }
        }
        self.check()?;
        self.renumber_clusters();
        Ok(self)
    }

    fn apply(&mut self, action: Action) {
        match action {
            Start(machine, settings) => {
                if self.world.disks[machine].is_some_and(|dir| dir.has_unused_flag) {
                    self.recover(machine, false);
                }
                self.world.running[machine] = Some(settings);
                self.world.is_yielding[machine] = false;
            }
            Stop(machine) => self.world.running[machine] = None,
            StopAll => self.world.running = [None; MACHINES],
            Wipe(machine) => (self.world.running[machine], self.world.disks[machine]) = (None, None),
            Recover(machine) => {
                self.world.running[machine] = None;
                self.recover(machine, true);
            }
            RestoreWithFlag => {
                self.world.disks[0] = Some(Directory {
                    has_unused_flag: !self.follows(Rule::IgnoredFlagIsUsed),
                    ..self.new_cluster(1)
                });
                self.world.running[0] = Some(Alone);
            }
            TogglePartition => self.world.is_partitioned ^= true,
        }
    }

    fn recover(&mut self, machine: usize, is_recovery_requested: bool) {
        let new = self.new_cluster(1 << machine);
        if let Some(dir) = &mut self.world.disks[machine] {
            *dir = Directory {
                has_had_peers: dir.has_had_peers,
                is_newly_recovered: true,
                is_recovery_requested,
                ..new
            };
        }
    }

    fn new_cluster(&self, voters: u8) -> Directory {
        let clusters = self.world.disks.iter().flatten().map(|dir| dir.cluster);
        Directory {
            cluster: clusters.max().unwrap_or(0) + 1,
            voters,
            has_had_peers: voters.count_ones() > 1,
            is_newly_recovered: false,
            has_unused_flag: false,
            is_recovery_requested: false,
            is_excused: false,
        }
    }

    fn act(&mut self, machine: usize) {
        let yields = self.resolves(machine, |it| matches!(it, Resolution::Yield(_)));
        self.world.is_yielding[machine] = yields && self.world.running[machine].is_some();
        match (self.world.running[machine], self.world.disks[machine]) {
            (None, _) => {}
            (Some(_), Some(dir)) if dir.is_newly_recovered && self.serves(machine) => {
                self.world.disks[machine] = Some(Directory {
                    is_newly_recovered: false,
                    is_recovery_requested: false,
                    is_excused: dir.is_recovery_requested && !self.is_listed_by_quorum(machine),
                    ..dir
                });
            }
            (Some(_), Some(_)) => {}
            (Some(Join), None) => self.join(machine, 0),
            (Some(settings), None) => self.bootstrap_or_rejoin(machine, settings),
        }
    }

    fn bootstrap_or_rejoin(&mut self, machine: usize, settings: Settings) {
        let members = [vec![machine], peers(machine, settings)].concat();
        let survey = Survey {
            places: members.iter().map(|other| self.place(*other, machine)).collect(),
            obstacle: None,
        };
        let me = Member {
            name: machine.to_string(),
            data: Data::Empty,
            is_pod: false,
            recover: None,
        };
        let has_same_settings = |other: &usize| self.world.running[*other] == Some(settings);
        match decide(&me, &survey) {
            Decision::Bootstrap if members.iter().all(has_same_settings) => {
                let dir = self.new_cluster(members.iter().map(|member| 1 << member).sum());
                members
                    .iter()
                    .for_each(|member| self.world.disks[*member] = Some(dir));
            }
            Decision::Join(urls) => {
                let through = urls[0].parse().unwrap();
                // Without `--join`, a member can only replace one that is listed.
                if self.lists(through, machine) {
                    self.join(machine, through);
                }
            }
            _ => {}
        }
    }

    fn place(&self, machine: usize, seen_by: usize) -> Place {
        let seeker = self.reachable(machine).find(|other| self.lists(*other, machine));
        let cluster = |machine: usize| self.world.disks[machine].map_or(0, |dir| dir.cluster.into());
        let report = Report {
            name: machine.to_string(),
            url: machine.to_string(),
            cluster: cluster(machine),
            has_quorum: self.has_quorum(machine),
            sought: seeker.map(|seeker| Sought {
                cluster: cluster(seeker),
                by: seeker.to_string(),
            }),
            ..Report::default()
        };
        let responds = self.reachable(seen_by).any(|other| other == machine);
        Place {
            name: machine.to_string(),
            is_voter: true,
            may_have_data: true,
            recorded_cluster: 0,
            report: responds.then_some(report).ok_or_else(String::new),
        }
    }

    fn join(&mut self, machine: usize, through: usize) {
        let admits = self.serves(through) || self.has_quorum(through) && !self.follows(Rule::RefuseJoins);
        let Some(old) = self.world.disks[through].filter(|_| admits && !self.world.is_partitioned) else {
            return;
        };
        let is_excused = old.is_excused || !self.is_listed_by_quorum(through);
        self.world.disks[machine] = Some(Directory {
            has_unused_flag: false,
            ..old
        });
        for dir in self.world.disks.iter_mut().flatten() {
            if dir.cluster == old.cluster {
                dir.voters |= 1 << machine;
                dir.has_had_peers = true;
                dir.is_excused = is_excused;
            }
        }
    }

    /// The running machines that `from` can reach, including itself.
    fn reachable(&self, from: usize) -> impl Iterator<Item = usize> {
        let is_linked = move |other: &usize| *other == from || !self.world.is_partitioned;
        (0..MACHINES).filter(move |other| self.world.running[*other].is_some() && is_linked(other))
    }

    fn lists(&self, member: usize, machine: usize) -> bool {
        self.world.disks[member].is_some_and(|dir| dir.voters & 1 << machine != 0)
    }

    fn has_quorum(&self, machine: usize) -> bool {
        let Some(own) = self.world.disks[machine].filter(|_| self.world.running[machine].is_some()) else {
            return false;
        };
        let dirs = self
            .reachable(machine)
            .filter_map(|other| self.world.disks[other]);
        2 * dirs.filter(|dir| dir.cluster == own.cluster).count() > own.voters.count_ones() as usize
    }

    /// The members of other clusters that `machine` can reach.
    fn strangers(&self, machine: usize) -> impl Iterator<Item = usize> {
        let cluster = |machine: usize| self.world.disks[machine].map(|dir| dir.cluster);
        let is_stranger = move |other: &usize| cluster(*other).is_some_and(|it| Some(it) != cluster(machine));
        self.reachable(machine).filter(is_stranger)
    }

    fn is_listed_by_quorum(&self, machine: usize) -> bool {
        self.strangers(machine)
            .any(|other| self.lists(other, machine) && self.has_quorum(other))
    }

    /// What the `ConflictMonitor` of `machine` observes.
    fn outsiders(&self, machine: usize) -> Vec<Outsider> {
        let configured = self.world.running[machine].map_or_default(|settings| peers(machine, settings));
        let is_only_member = self.world.disks[machine].is_some_and(|dir| dir.voters.count_ones() == 1);
        let mut outsiders = Vec::new();
        for other in self.strangers(machine) {
            let is_queried = is_only_member && configured.contains(&other) && self.follows(Rule::QueryPeers);
            let is_listed = self.lists(other, machine) && (is_queried || self.follows(Rule::Announce));
            let overlaps = [
                is_listed.then_some(Overlap::ListsThisMember),
                is_queried.then_some(Overlap::ConfiguredPeer),
                self.lists(machine, other).then_some(Overlap::AtMemberUrl),
            ];
            outsiders.extend(overlaps.into_iter().flatten().map(|overlap| Outsider {
                cluster: 0,
                name: String::new(),
                url: String::new(),
                has_quorum: self.has_quorum(other),
                overlap,
            }));
        }
        outsiders
    }

    /// Calls the real [`resolve`], and tests its result.
    fn resolves(&self, machine: usize, is_expected: fn(Resolution) -> bool) -> bool {
        self.world.disks[machine].is_some_and(|dir| {
            let me = Standing {
                is_alone: !dir.has_had_peers,
                is_newly_recovered: dir.is_newly_recovered && self.follows(Rule::HoldRecovered),
                is_yielding: self.world.is_yielding[machine],
            };
            is_expected(resolve(me, &self.outsiders(machine)))
        })
    }

    fn serves(&self, machine: usize) -> bool {
        self.has_quorum(machine) && !self.resolves(machine, |it| matches!(it, Resolution::Yield(_)))
    }

    fn check(&self) -> Result<(), Violation> {
        for machine in (0..MACHINES).filter(|machine| self.has_quorum(*machine)) {
            let dir = self.world.disks[machine].unwrap();
            if !self.serves(machine) {
                if dir.has_had_peers && !dir.is_newly_recovered {
                    return Err(Violation::HealthyClusterStopped);
                }
                continue;
            }
            let configured = peers(machine, self.world.running[machine].unwrap());
            let alerts = |machine| self.resolves(machine, |it| matches!(it, Resolution::Alert(_)));
            for other in self.strangers(machine).filter(|other| self.serves(*other)) {
                let is_listed = self.lists(other, machine);
                let is_bootstrapped_twice = !dir.has_had_peers && (is_listed || configured.contains(&other));
                if is_bootstrapped_twice || is_listed && !dir.is_excused {
                    return Err(Violation::TwoClustersServe);
                }
                if is_listed && !(alerts(machine) && alerts(other)) {
                    return Err(Violation::NoAlert);
                }
            }
        }
        Ok(())
    }

    /// Makes states equal that differ only in their cluster ids.
    fn renumber_clusters(&mut self) {
        let mut known = vec![0];
        for dir in self.world.disks.iter_mut().flatten() {
            if !known.contains(&dir.cluster) {
                known.push(dir.cluster);
            }
            dir.cluster = known.iter().position(|known| *known == dir.cluster).unwrap() as u8;
        }
    }
}

/// The other machines in the settings of `machine`.
fn peers(machine: usize, settings: Settings) -> Vec<usize> {
    match settings {
        Alone => Vec::new(),
        InitialCluster => INITIAL.into_iter().filter(|other| *other != machine).collect(),
        Join => vec![0],
    }
}

fn play(actions: &[Action], without: Option<Rule>) -> Result<Run, Violation> {
    let world = World::default();
    let mut actions = actions.iter();
    actions.try_fold(Run { world, without }, |run, action| run.step(*action))
}

const GROW: [Action; 3] = [Start(0, Alone), Start(1, Join), Start(2, Join)];

/// Searches breadth first, from empty machines and from a running cluster. Returns the number of states.
fn search(max_actions: usize) -> usize {
    let mut level = Vec::from_iter([&[][..], &GROW].map(|path| (play(path, None).unwrap(), path.to_vec())));
    let (actions, mut seen) = (actions(), HashSet::new());
    for _ in 0..max_actions {
        for (run, path) in std::mem::take(&mut level) {
            for action in &actions {
                let after = run.step(*action);
                let after = after.unwrap_or_else(|violation| panic!("{violation:?}: {path:?}, {action:?}"));
                if seen.insert(after.world) {
                    level.push((after, [&path[..], &[*action]].concat()));
                }
            }
        }
    }
    seen.len()
}

#[test]
fn six_actions_on_machines_leave_one_cluster() {
    let states = search(6);
    assert!(states > 3_000, "the search ended after {states} states");
}

#[test]
#[ignore = "slow"]
fn twelve_actions_on_machines_leave_one_cluster() {
    let states = search(12);
    println!("{states} states");
    assert!(states > 50_000, "the search ended after {states} states");
}

#[test]
fn yielding_member_does_not_serve_while_a_peer_restarts() {
    let first_restarts_empty = [StopAll, Wipe(0), Start(0, Alone), Start(1, Join), Start(2, Join)];
    let run = play(&[&GROW[..], &first_restarts_empty, &[Stop(2)]].concat(), None).unwrap();
    assert!(run.has_quorum(0) && !run.serves(0));
    assert!(run.step(Stop(1)).unwrap().serves(0));
}

#[test]
fn each_rule_prevents_its_split() {
    let first_restarts_empty = [StopAll, Wipe(0), Start(0, Alone), Start(1, Join), Start(2, Join)];
    let first_restarts_empty = [&GROW[..], &first_restarts_empty].concat();
    let ran_alone = vec![Start(0, Alone), Start(1, Alone), Start(0, InitialCluster)];
    let leftover_flag = [&[RestoreWithFlag], &GROW[1..], &[StopAll], &GROW].concat();
    for (rule, actions) in [
        (Rule::Announce, first_restarts_empty.clone()),
        (
            Rule::RefuseJoins,
            [first_restarts_empty, vec![Start(3, Join)]].concat(),
        ),
        (Rule::QueryPeers, ran_alone),
        (Rule::IgnoredFlagIsUsed, leftover_flag),
        (
            Rule::HoldRecovered,
            [&GROW[..], &[Recover(0), Start(0, Alone)]].concat(),
        ),
    ] {
        assert_eq!(play(&actions, None).err(), None, "{rule:?}");
        let violation = play(&actions, Some(rule)).err();
        assert_eq!(violation, Some(Violation::TwoClustersServe), "{rule:?}");
    }
}
