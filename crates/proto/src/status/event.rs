//! The events of the journal.
//!
//! They are serialized as JSON for `/ui/journal` and `pontoon events --save`, so variant and field names
//! are part of a stable format.

use std::borrow::Cow;
use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The id of a member. Printed in hexadecimal, as clients do.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Id(pub u64);

impl fmt::Debug for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

impl Serialize for Id {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&format_args!("{:x}", self.0))
    }
}

impl<'de> Deserialize<'de> for Id {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Id, D::Error> {
        let hex = String::deserialize(deserializer)?;
        u64::from_str_radix(&hex, 16)
            .map(Id)
            .map_err(serde::de::Error::custom)
    }
}

/// One event, with its time and description.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Record {
    /// A random id for the run of the process.
    #[serde(default)]
    pub run: u64,
    /// The sequence number, starting at 1 in each run.
    #[serde(default)]
    pub seq: u64,
    /// Milliseconds since the Unix epoch.
    pub at: u64,
    /// What happened.
    #[serde(flatten, deserialize_with = "event_or_unknown")]
    pub event: Event,
    /// A one-line description.
    #[serde(rename = "says")]
    pub description: String,
    /// An explanation for readers who are new to Raft.
    #[serde(default)]
    pub explain: Cow<'static, str>,
}

fn event_or_unknown<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Event, D::Error> {
    Ok(Event::deserialize(deserializer).unwrap_or(Event::Unknown))
}

/// How the previous run of the process ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PreviousExit {
    /// There was no previous run.
    First,
    /// It shut down cleanly.
    Clean,
    /// The process was killed, or failed.
    Killed,
    /// The machine stopped.
    PowerCut,
    /// A value of a later version.
    #[serde(other)]
    Unknown,
}

/// The role of a member in Raft.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    /// Has no vote.
    Learner,
    /// Follows the leader.
    Follower,
    /// Requests votes.
    Candidate,
    /// Is the leader.
    Leader,
    /// Raft has stopped.
    Stopped,
    /// A value of a later version.
    #[default]
    #[serde(other)]
    Unknown,
}

/// Why a leader is considered lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LeaderLossReason {
    /// No message for an election timeout.
    Silent,
    /// Its connections closed, and it accepts no new ones.
    Crashed,
    /// It is unhealthy and did not transfer leadership.
    Unfit,
    /// Its heartbeats arrive, but its entries reach no quorum.
    CannotCommit,
    /// A candidate requests votes in a later term.
    Superseded,
    /// It has lost contact with the majority.
    NoMajority,
    /// This member was the leader, and has stepped down.
    SteppedDown,
    /// A value of a later version.
    #[serde(other)]
    Unknown,
}

/// Why a leader transfers leadership.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TransferReason {
    /// It is shutting down.
    Shutdown,
    /// A client requested it.
    Requested,
    /// Its disk is nearly full.
    LowDisk,
    /// Its log or its apply loop makes no progress.
    Stalled,
    /// Its entries reach no quorum.
    CannotCommit,
    /// The successor is connected to more voters.
    Connectivity,
    /// Its log or its apply loop is much slower than a majority's.
    Slow,
    /// It loses packets.
    PacketLoss,
    /// The successor has a higher `--leader-priority`.
    Priority,
    /// A value of a later version.
    #[serde(other)]
    Unknown,
}

/// What is wrong with a running member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ProblemKind {
    /// It reaches these peers, but their connections to it do not work.
    InboundBlocked,
    /// These peers reach it, but its connections to them do not work.
    OutboundBlocked,
    /// Neither direction works, although these peers are running.
    Partitioned,
    /// Its links to these peers lose packets.
    PacketLoss,
    /// Writes to its log take much longer than on a majority.
    SlowLog,
    /// It applies committed entries much later than a majority.
    SlowApply,
    /// It is the leader, and its entries reach no quorum.
    CannotCommit,
    /// A value of a later version.
    #[serde(other)]
    Unknown,
}

/// A problem of one member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// The member.
    pub member: Id,
    /// The kind.
    pub problem: ProblemKind,
    /// The other ends of the affected links.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub peers: Vec<Id>,
    /// The lag of the log, of the apply loop, or of the oldest uncommitted entry.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lag_ms: Option<u64>,
    /// Why its connections fail.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub why: Option<String>,
}

/// The response to a vote request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum VoteOutcome {
    /// The vote was granted.
    Granted,
    /// The vote was refused.
    Refused,
    /// There was no response.
    None,
}

/// Why a vote was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", tag = "refusal")]
pub enum VoteRefusal {
    /// The voter is in a later term.
    LaterTerm {
        /// The voter's term.
        voter_term: u64,
    },
    /// It has already voted in this term.
    Voted {
        /// The candidate that it voted for.
        voted_for: Id,
    },
    /// Its log is longer.
    LongerLog {
        /// The voter's last entry.
        voter_last: u64,
        /// The candidate's last entry.
        candidate_last: u64,
    },
    /// It is in contact with a leader.
    HasLeader,
}

/// What was being synced to disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SyncTarget {
    /// The write-ahead log.
    Log,
    /// A snapshot.
    Snapshot,
}

/// What happened. Fields that end in `_ms` are milliseconds.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
#[allow(missing_docs, reason = "the field names are self-explanatory")]
pub enum Event {
    /// The process started.
    Started {
        name: String,
        version: String,
        left: PreviousExit,
    },
    /// The member serves clients.
    Serving {},
    /// The member is shutting down.
    Stopping {},
    /// The member stops because of a fatal error.
    Failed { why: String },
    /// A file of the applied state, the snapshot or the log is damaged.
    Damaged { what: String },
    /// The members' data differs after the same entry.
    Mismatch { what: String },
    /// The damage was repaired from this source.
    Repaired {
        what: String,
        source: String,
        took_ms: u64,
    },
    /// The member acted on a shortage of space.
    Space { what: String },
    /// The role changed.
    Role { from: Role, to: Role, term: u64 },
    /// The term increased.
    Term { from: u64, to: u64 },
    /// The member requests votes; `pre` is set for a pre-vote.
    Campaign { term: u64, pre: bool },
    /// The response of one voter.
    Vote {
        voter: Id,
        term: u64,
        pre: bool,
        answer: VoteOutcome,
        #[serde(flatten)]
        refusal: Option<VoteRefusal>,
        #[serde(skip_serializing_if = "Option::is_none")]
        why: Option<String>,
        took_ms: u64,
    },
    /// A candidate requested the vote of this member.
    Asked {
        candidate: Id,
        term: u64,
        pre: bool,
        granted: bool,
        #[serde(flatten)]
        refusal: Option<VoteRefusal>,
    },
    /// There is a new leader.
    LeaderElected { leader: Id, term: u64 },
    /// This leader has committed an entry of its own term; `index` is its commit index.
    FirstCommit { term: u64, index: u64 },
    /// The lost leader is responding again.
    LeaderBack { leader: Id, term: u64 },
    /// The leader was lost.
    LeaderLost {
        leader: Id,
        term: u64,
        why: LeaderLossReason,
        silent_ms: u64,
    },
    /// This leader transfers leadership to another member.
    HandingOver { to: Id, why: TransferReason },
    /// A member, this one or another, has a persistent problem.
    Problem(Problem),
    /// The problem is gone.
    ProblemCleared(Problem),
    /// This member cannot serve writes and linearizable reads, and fails them quickly.
    Unavailable {
        /// Readers find this text in [`Record::description`].
        #[serde(skip_deserializing)]
        why: &'static str,
    },
    /// This member can serve requests again.
    Available {},
    /// The membership changed.
    Membership { voters: Vec<Id>, learners: Vec<Id> },
    /// A snapshot was written to disk.
    SnapshotTaken { upto: u64, bytes: u64, took_ms: u64 },
    /// A snapshot was sent to another member, or the transfer failed.
    SnapshotSent {
        to: Id,
        upto: u64,
        bytes: u64,
        took_ms: u64,
        #[serde(skip_serializing_if = "Option::is_none")]
        why: Option<String>,
    },
    /// A snapshot was received, or the transfer failed.
    SnapshotReceived {
        from: Id,
        upto: u64,
        bytes: u64,
        took_ms: u64,
        #[serde(skip_serializing_if = "Option::is_none")]
        why: Option<String>,
    },
    /// Another member responds.
    LinkUp { peer: Id },
    /// Another member does not respond. `closed` is whether it refused or closed the connection.
    LinkDown {
        peer: Id,
        why: String,
        closed: Option<bool>,
    },
    /// A sync to disk was slow; `more` counts the other slow syncs since the last record.
    SlowSync { of: SyncTarget, took_ms: u64, more: u64 },
    /// An event that this version cannot read. Its record still has a time and a description.
    Unknown,
}

impl Event {
    /// The name of the event, as in JSON.
    pub fn kind(&self) -> &'static str {
        match self {
            Event::Started { .. } => "started",
            Event::Serving {} => "serving",
            Event::Stopping {} => "stopping",
            Event::Failed { .. } => "failed",
            Event::Damaged { .. } => "damaged",
            Event::Mismatch { .. } => "mismatch",
            Event::Repaired { .. } => "repaired",
            Event::Space { .. } => "space",
            Event::Role { .. } => "role",
            Event::Term { .. } => "term",
            Event::Campaign { .. } => "campaign",
            Event::Vote { .. } => "vote",
            Event::Asked { .. } => "asked",
            Event::LeaderElected { .. } => "leader-elected",
            Event::FirstCommit { .. } => "first-commit",
            Event::LeaderBack { .. } => "leader-back",
            Event::LeaderLost { .. } => "leader-lost",
            Event::HandingOver { .. } => "handing-over",
            Event::Problem(_) => "problem",
            Event::ProblemCleared(_) => "problem-cleared",
            Event::Unavailable { .. } => "unavailable",
            Event::Available {} => "available",
            Event::Membership { .. } => "membership",
            Event::SnapshotTaken { .. } => "snapshot-taken",
            Event::SnapshotSent { .. } => "snapshot-sent",
            Event::SnapshotReceived { .. } => "snapshot-received",
            Event::LinkUp { .. } => "link-up",
            Event::LinkDown { .. } => "link-down",
            Event::SlowSync { .. } => "slow-sync",
            Event::Unknown => "unknown",
        }
    }

    /// Whether operators should notice this event.
    pub fn is_warning(&self) -> bool {
        match self {
            Event::LeaderLost { .. }
            | Event::Problem(_)
            | Event::Unavailable { .. }
            | Event::LinkDown { .. }
            | Event::SlowSync { .. }
            | Event::Damaged { .. }
            | Event::Mismatch { .. }
            | Event::Failed { .. } => true,
            Event::SnapshotSent { why, .. } | Event::SnapshotReceived { why, .. } => why.is_some(),
            Event::Started { left, .. } => *left == PreviousExit::PowerCut,
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kind_matches_the_json_tag() {
        let refused = Event::Vote {
            voter: Id(3),
            term: 7,
            pre: true,
            answer: VoteOutcome::Refused,
            refusal: Some(VoteRefusal::HasLeader),
            why: None,
            took_ms: 1,
        };
        for event in [
            refused,
            Event::Serving {},
            Event::LeaderBack {
                leader: Id(1),
                term: 2,
            },
            Event::SlowSync {
                of: SyncTarget::Log,
                took_ms: 200,
                more: 0,
            },
        ] {
            let json = serde_json::to_value(&event).unwrap();
            assert_eq!(json["kind"], event.kind());
            assert_eq!(serde_json::from_value::<Event>(json).unwrap(), event);
        }
    }

    #[test]
    fn records_of_later_versions_are_readable() {
        let read = |fields: &str| {
            let json = format!(r#"{{"run":1,"seq":2,"at":3,"says":"text",{fields}}}"#);
            serde_json::from_str::<Record>(&json).unwrap().event
        };
        assert_eq!(read(r#""kind":"new-kind","detail":1"#), Event::Unknown);
        assert_eq!(
            read(r#""kind":"slow-sync","of":"new","took_ms":1,"more":0"#),
            Event::Unknown
        );
        let transfer = Event::HandingOver {
            to: Id(0xa1),
            why: TransferReason::Unknown,
        };
        assert_eq!(
            read(r#""kind":"handing-over","to":"a1","why":"new","detail":1"#),
            transfer
        );
    }
}
