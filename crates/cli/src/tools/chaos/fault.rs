//! The faults that can be injected: what happens, and to which member.

use clap::ValueEnum;
use clap::builder::PossibleValue;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FaultKind {
    /// SIGKILL.
    Kill,
    /// SIGTERM: a graceful shutdown.
    Stop,
    /// SIGSTOP: the process is paused.
    Pause,
    /// A network partition between the member and all others.
    Cut,
    /// A one-way partition: the others cannot connect to the member.
    BlockInbound,
    /// A one-way partition: the member cannot connect to the others.
    BlockOutbound,
    /// Each sync to disk is delayed.
    SlowDisk,
    /// Syncs to disk do not return.
    HangDisk,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Target {
    Leader,
    Random,
    EachInTurn,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fault {
    pub name: &'static str,
    pub about: &'static str,
    pub kind: FaultKind,
    target: Target,
}

const FAULTS: [Fault; 11] = [
    fault("kill-leader", "Kill the leader", FaultKind::Kill, Target::Leader),
    fault("kill-random", "Kill a member", FaultKind::Kill, Target::Random),
    fault(
        "pause-leader",
        "Pause the leader's process",
        FaultKind::Pause,
        Target::Leader,
    ),
    fault(
        "pause-random",
        "Pause a member's process",
        FaultKind::Pause,
        Target::Random,
    ),
    fault(
        "partition-leader",
        "Partition the leader from the others",
        FaultKind::Cut,
        Target::Leader,
    ),
    fault(
        "partition-random",
        "Partition a member from the others",
        FaultKind::Cut,
        Target::Random,
    ),
    fault(
        "block-inbound-leader",
        "Block peer connections to the leader",
        FaultKind::BlockInbound,
        Target::Leader,
    ),
    fault(
        "block-outbound-leader",
        "Block peer connections from the leader",
        FaultKind::BlockOutbound,
        Target::Leader,
    ),
    fault(
        "slow-disk-leader",
        "Delay every sync of the leader's disk",
        FaultKind::SlowDisk,
        Target::Leader,
    ),
    fault(
        "hang-disk-leader",
        "Block every sync of the leader's disk",
        FaultKind::HangDisk,
        Target::Leader,
    ),
    fault(
        "rolling-restart",
        "Stop and start each member in turn",
        FaultKind::Stop,
        Target::EachInTurn,
    ),
];

const fn fault(name: &'static str, about: &'static str, kind: FaultKind, target: Target) -> Fault {
    Fault {
        name,
        about,
        kind,
        target,
    }
}

impl ValueEnum for Fault {
    fn value_variants<'a>() -> &'a [Self] {
        &FAULTS
    }

    fn to_possible_value(&self) -> Option<PossibleValue> {
        Some(PossibleValue::new(self.name).help(self.about))
    }
}

impl Fault {
    /// The number of rounds for `times` repetitions: a rolling restart takes one round for each voter.
    pub fn rounds(&self, times: usize, voters: usize) -> usize {
        match self.target {
            Target::EachInTurn => times * voters,
            Target::Leader | Target::Random => times,
        }
    }

    /// The index of the voter to inject the fault into.
    pub fn victim(&self, round: usize, leader: usize, voters: usize) -> usize {
        match self.target {
            Target::Leader => leader,
            Target::Random => rand::random_range(0..voters),
            Target::EachInTurn => round % voters,
        }
    }
}

impl FaultKind {
    /// For messages: what happened to the member.
    pub fn past_tense(self) -> &'static str {
        match self {
            FaultKind::Kill => "killed",
            FaultKind::Stop => "stopped",
            FaultKind::Pause => "paused",
            FaultKind::Cut => "partitioned",
            FaultKind::BlockInbound => "inbound blocked",
            FaultKind::BlockOutbound => "outbound blocked",
            FaultKind::SlowDisk => "disk slowed",
            FaultKind::HangDisk => "disk hung",
        }
    }

    /// The options with the commands to inject and to undo this fault, each with an example.
    pub fn options(self) -> [(&'static str, &'static str); 2] {
        let restart = ("restart-with", "docker compose start {name}");
        match self {
            FaultKind::BlockInbound => [
                (
                    "block-inbound-with",
                    "ssh {name} iptables -A INPUT -p tcp --dport 2380 -j DROP",
                ),
                (
                    "heal-with",
                    "ssh {name} iptables -D INPUT -p tcp --dport 2380 -j DROP",
                ),
            ],
            FaultKind::BlockOutbound => [
                (
                    "block-outbound-with",
                    "ssh {name} iptables -A OUTPUT -p tcp --dport 2380 -j DROP",
                ),
                (
                    "heal-with",
                    "ssh {name} iptables -D OUTPUT -p tcp --dport 2380 -j DROP",
                ),
            ],
            FaultKind::SlowDisk => [
                ("slow-disk-with", "./throttle-disk {name} on"),
                ("heal-disk-with", "./throttle-disk {name} off"),
            ],
            FaultKind::HangDisk => [
                ("hang-disk-with", "ssh {name} fsfreeze --freeze /var/lib/pontoon"),
                (
                    "heal-disk-with",
                    "ssh {name} fsfreeze --unfreeze /var/lib/pontoon",
                ),
            ],
            FaultKind::Kill => [("kill-with", "docker compose kill -s KILL {name}"), restart],
            FaultKind::Stop => [("stop-with", "docker compose stop {name}"), restart],
            FaultKind::Pause => [
                ("pause-with", "docker compose pause {name}"),
                ("resume-with", "docker compose unpause {name}"),
            ],
            FaultKind::Cut => [
                ("cut-with", "docker network disconnect NETWORK {name}"),
                (
                    "heal-with",
                    "docker network connect --alias {name} NETWORK {name}",
                ),
            ],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn victim_is_the_leader_random_or_round_robin() {
        let by_name = |name| Fault::from_str(name, false).unwrap();
        assert_eq!(by_name("kill-leader").victim(5, 2, 3), 2);
        assert_eq!(by_name("kill-leader").rounds(4, 3), 4);
        let rolling = by_name("rolling-restart");
        let victims: Vec<usize> = (0..rolling.rounds(2, 3))
            .map(|round| rolling.victim(round, 0, 3))
            .collect();
        assert_eq!(victims, [0, 1, 2, 0, 1, 2]);
        let hit: std::collections::BTreeSet<usize> = (0..200)
            .map(|round| by_name("pause-random").victim(round, 0, 3))
            .collect();
        assert_eq!(hit, [0, 1, 2].into());
    }
}
