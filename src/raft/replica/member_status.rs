//! The state of a member as JSON: for the web page, `pontoon top` and other members.
//!
//! It is computed only on request. It contains no values, and keys only while authentication is disabled, so
//! it is safe to expose to anyone who may read the metrics.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use openraft::EntryPayload;
use openraft::async_runtime::WatchReceiver;
use pontoon_proto::pb::pontoon::command::Command;
use pontoon_proto::pb::pontoon::command::command::Op;
use prost::Message;
use serde::Serialize;

use super::Replica;
use super::leadership::observer;
use crate::journal::event::Problem;
use crate::journal::{Id, Role};
use crate::raft::Entry;

/// Number of entries in `tail`.
const TAIL_ENTRIES: u64 = 14;
/// Maximum characters of a key that are shown.
const MAX_KEY_CHARS: usize = 40;

/// A member's status. Field names are the JSON keys.
#[derive(Debug, Serialize)]
pub struct MemberStatus {
    /// Identifies the process run.
    pub run: u64,
    /// The member's clock, in milliseconds since the Unix epoch.
    pub now: u64,
    /// Leader, follower, candidate or learner.
    pub role: Role,
    /// The current term.
    pub term: u64,
    /// The leader or candidate that it voted for in this term.
    pub voted_for: Id,
    /// The leader, while the member is in contact with it.
    pub leader: Option<Id>,
    /// Time since the last contact with the leader or, on the leader, with a majority.
    pub silence_ms: Option<u64>,
    /// The first index in the log.
    pub first: u64,
    /// The last index in the log.
    pub last: u64,
    /// The local commit index.
    pub committed: u64,
    /// The applied index.
    pub applied: u64,
    /// The last index in the current snapshot.
    pub snapshot: u64,
    /// The revision of the store.
    pub revision: i64,
    /// Keys in the store.
    pub keys: usize,
    /// Bytes of the applied state.
    pub bytes: u64,
    /// Client requests served since startup.
    pub requests: u64,
    /// The match index of each member; only a leader has it.
    pub matched: BTreeMap<String, u64>,
    /// The links to the other members.
    pub links: BTreeMap<String, LinkStatus>,
    /// The last entries of the log.
    pub tail: Vec<TailEntry>,
    /// The cluster's alarms in the applied state, such as `NOSPACE`.
    pub alarms: Vec<&'static str>,
    /// The persistent problems of all members whose reports reach this one.
    pub problems: Vec<DescribedProblem>,
    /// Why it cannot serve writes and linearizable reads.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unavailable: Option<&'static str>,
    /// `--leader-priority`.
    pub leader_priority: i32,
    /// The damage that was repaired when this run started.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub repair: Option<String>,
    /// Machine resources and settings.
    #[serde(flatten)]
    pub resources: Resources,
}

/// A problem of a member, with its description.
#[derive(Debug, Serialize)]
pub struct DescribedProblem {
    /// The problem.
    #[serde(flatten)]
    pub problem: Problem,
    /// One sentence, with the names of members.
    pub says: String,
}

/// The machine resources and settings that the server reports.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Resources {
    /// `--quota-backend-bytes`, or 0 for no quota.
    pub quota: u64,
    /// Free bytes of the disk, if that is known.
    pub free_disk: Option<u64>,
    /// The earliest expiry of its certificates, in seconds since the Unix epoch.
    pub certificate_expires: Option<i64>,
}

/// Returns the current resources.
pub type ResourceReport = Arc<dyn Fn() -> Resources + Send + Sync>;

/// The link to another member.
#[derive(Debug, Serialize)]
pub struct LinkStatus {
    /// Whether it responds, if that is known.
    pub up: Option<bool>,
    /// Whether its probes arrive.
    pub inbound: bool,
    /// The estimated packet loss.
    pub loss_percent: u32,
    /// Round-trip time in microseconds.
    pub rtt_us: Option<u64>,
    /// When `up` last changed, in milliseconds since the Unix epoch.
    pub since: Option<u64>,
}

/// One log entry.
#[derive(Debug, PartialEq, Serialize)]
pub struct TailEntry {
    /// The index.
    pub i: u64,
    /// The term.
    pub t: u64,
    /// The kind of command.
    pub what: &'static str,
    /// The key, if the command has one and authentication is off.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
}

impl Replica {
    /// This member's state.
    pub fn member_status(&self) -> MemberStatus {
        let status = self.status();
        let metrics = self.raft().metrics().borrow_watched().clone();
        let counters = self.metrics();
        let reader = self.reader();
        let index = |log_id: Option<crate::raft::LogId>| log_id.map_or(0, |log_id| log_id.index);
        let last = metrics.last_log_index.unwrap_or(0);
        let hex = |id: u64| format!("{id:x}");
        let link = |(id, exchange): (&u64, &Arc<crate::metrics::peer_traffic::PeerTraffic>)| {
            let rtt = exchange.last_round_trip();
            let link = self.peers().link(*id);
            let report = self.health().link(*id).unwrap_or_default();
            let status = LinkStatus {
                inbound: report.inbound,
                loss_percent: report.loss_percent,
                up: link.map(|link| link.is_up),
                rtt_us: rtt.map(|rtt| rtt.as_micros() as u64),
                since: link.map(|link| link.since),
            };
            (hex(*id), status)
        };
        let describe = |problem| DescribedProblem {
            says: counters.journal.describe_problem(&problem),
            problem,
        };
        let responded = counters
            .all_calls()
            .iter()
            .map(|calls| calls.handled.iter().map(|code| code.get()).sum::<u64>())
            .sum();
        MemberStatus {
            run: counters.journal.run_id(),
            now: counters.journal.now(),
            role: match observer::role(metrics.state) {
                // The member was deposed, but has not persisted the new vote yet.
                Role::Leader if !self.is_leader() => Role::Follower,
                role => role,
            },
            term: metrics.current_term,
            voted_for: Id(metrics.vote.leader_id.node_id),
            leader: status.leader.filter(|_| self.has_quorum_contact()).map(Id),
            silence_ms: self
                .since_last_contact()
                .map(|silence| silence.as_millis() as u64),
            first: metrics.purged.map_or(0, |log_id| log_id.index + 1),
            last,
            committed: status.committed,
            applied: status.applied,
            snapshot: index(metrics.snapshot),
            revision: reader.revision(),
            keys: reader.key_count(),
            bytes: reader.size(),
            requests: responded,
            matched: metrics
                .replication
                .unwrap_or_default()
                .into_iter()
                .map(|(id, at)| (hex(id), index(at)))
                .collect(),
            links: counters.peer_traffic.all().iter().map(link).collect(),
            tail: self.tail(last),
            alarms: reader
                .alarms()
                .iter()
                .map(|alarm| alarm.alarm().as_str_name())
                .collect(),
            problems: self.health().problems().into_iter().map(describe).collect(),
            unavailable: self.health().unavailable(),
            leader_priority: self.health().priority(),
            repair: counters.repair.get().cloned(),
            resources: (self.inner.resources)(),
        }
    }

    /// The last entries of the log. Entries that are purged meanwhile are left out.
    fn tail(&self, last: u64) -> Vec<TailEntry> {
        let with_keys = !self.reader().auth().enabled();
        let from = (last + 1).saturating_sub(TAIL_ENTRIES);
        let entries = self.log().entries(from, last + 1).unwrap_or_default();
        entries.iter().map(|entry| describe(entry, with_keys)).collect()
    }
}

fn describe(entry: &Entry, with_key: bool) -> TailEntry {
    let (what, key) = match &entry.payload {
        EntryPayload::Blank => ("new leader", None),
        EntryPayload::Membership(_) => ("membership", None),
        EntryPayload::Normal(command) => match Command::decode(command.0.clone()) {
            Ok(command) => op(command.op),
            Err(_) => ("unreadable", None),
        },
    };
    TailEntry {
        i: entry.log_id.index,
        t: entry.log_id.leader_id.term,
        what,
        key: key.filter(|_| with_key).map(|key| {
            String::from_utf8_lossy(&key)
                .chars()
                .take(MAX_KEY_CHARS)
                .collect()
        }),
    }
}

/// The name of a command, and its key.
fn op(op: Option<Op>) -> (&'static str, Option<Bytes>) {
    match op {
        Some(Op::Put(put)) => ("put", Some(put.key)),
        Some(Op::DeleteRange(delete)) => ("delete", Some(delete.key)),
        Some(Op::Txn(_)) => ("txn", None),
        Some(Op::Compact(_)) => ("compact", None),
        Some(Op::SetMember(_) | Op::UpdateMember(_) | Op::ClaimMember(_)) => ("member", None),
        Some(Op::Auth(_)) => ("auth change", None),
        Some(Op::Authenticate(_)) => ("authenticate", None),
        Some(Op::LeaseGrant(_)) => ("lease grant", None),
        Some(Op::LeaseRevoke(_)) => ("lease revoke", None),
        Some(Op::LeaseExpire(_)) => ("lease expiry", None),
        Some(Op::LeaseCheckpoint(_)) => ("lease checkpoint", None),
        Some(Op::Alarm(_)) => ("alarm", None),
        Some(Op::SetFeatureLevel(_) | Op::RequireFeatureLevel(_)) => ("feature level", None),
        None => ("no-op", None),
    }
}

#[cfg(test)]
mod tests {
    use openraft::entry::RaftEntry;
    use pontoon_proto::pb::etcdserverpb::PutRequest;

    use super::*;
    use crate::raft::CommandBytes;
    use crate::raft::entry::new_log_id;

    #[test]
    fn entry_key_is_shown_only_without_authentication() {
        let put = PutRequest {
            key: "colour".repeat(20).into(),
            value: "secret".into(),
            ..PutRequest::default()
        };
        let command = Command {
            op: Some(Op::Put(put)),
            ..Command::default()
        };
        let payload = EntryPayload::Normal(CommandBytes(command.encode_to_vec().into()));
        let entry = Entry::new(new_log_id(3, 1, 9), payload);
        let shown = serde_json::to_string(&describe(&entry, true)).unwrap();
        assert!(
            shown.starts_with(r#"{"i":9,"t":3,"what":"put","key":"colourcolour"#),
            "{shown}"
        );
        assert!(shown.len() < 90 && !shown.contains("secret"), "{shown}");
        assert_eq!(describe(&entry, false).key, None);
    }
}
