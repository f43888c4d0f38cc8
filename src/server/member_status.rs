//! The state of a member as JSON: for the web page, `pontoon top` and other members.
//!
//! It is computed only on request. It contains no values, and keys only while authentication is disabled, so
//! it is safe to expose to anyone who may read the metrics.

pub mod exposure;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use pontoon_proto::message::Topic;
use pontoon_proto::pb::pontoon::command::Command;
use pontoon_proto::pb::pontoon::command::command::Op;
use pontoon_proto::pb::pontoon::peer;
use pontoon_proto::status::exposure::Exposure;
use prost::Message;
use tokio::time::Instant;

use self::exposure::ClientSocket;
use super::archives::Archives;
use super::maintenance::damaged_versions::DamagedVersions;
use crate::journal::Id;
use crate::journal::status::member::{DescribedProblem, LinkStatus, MemberStatus, Resources, TailEntry};
use crate::metrics::peer_traffic::PeerTraffic;
use crate::raft::leadership::Basis;
use crate::raft::peer_service::StatusSource;
use crate::raft::replica::Replica;
use crate::raft::{Entry, EntryPayload};

/// Maximum journal records per response.
pub const MAX_JOURNAL_RECORDS: usize = 1000;
/// Number of entries in `tail`.
const TAIL_ENTRIES: u64 = 14;
/// Maximum characters of a key that are shown.
const MAX_KEY_CHARS: usize = 40;

/// Returns the current machine resources and settings.
pub type ResourceReport = Arc<dyn Fn() -> Resources + Send + Sync>;

/// Collects the status from the parts of a member. Cheap to clone.
#[derive(Clone)]
pub struct StatusReporter {
    pub replica: Replica,
    pub archives: Arc<Archives>,
    pub resources: ResourceReport,
    /// Set when the member begins to serve clients.
    pub client_sockets: Arc<OnceLock<Vec<ClientSocket>>>,
}

impl StatusReporter {
    pub fn resources(&self) -> Resources {
        (self.resources)()
    }

    pub fn exposure(&self) -> Option<Exposure> {
        let is_auth_enabled = self.replica.reader().is_auth_enabled();
        Some(exposure::assess(self.client_sockets.get()?, is_auth_enabled))
    }

    pub fn status(&self) -> MemberStatus {
        let replica = &self.replica;
        let journal = replica.journal();
        let status = replica.status();
        let progress = replica.view().progress();
        let counters = replica.metrics();
        let reader = replica.reader();
        let (health, now) = (replica.health().state(), Instant::now());
        let age_ms = |at: Instant| (now - at).as_millis() as u64;
        let link = |(id, exchange): (&u64, &Arc<PeerTraffic>)| {
            let rtt = exchange.last_round_trip();
            let link = replica
                .health()
                .link(*id, |link| (link.status, link.report(*id, now)));
            let (status, report) = link.unwrap_or_default();
            let error = replica
                .health()
                .link(*id, |link| link.probe_error().map(String::from));
            let status = LinkStatus {
                tls_error: error
                    .flatten()
                    .filter(|error| Topic::find(error) == Some(Topic::Tls)),
                inbound: report.inbound,
                loss_percent: report.loss_percent,
                up: status.map(|(is_up, _)| is_up),
                rtt_us: rtt.map(|rtt| rtt.as_micros() as u64),
                since: status.map(|(_, since)| journal.now().saturating_sub(age_ms(since))),
            };
            (Id(*id), status)
        };
        let describe = |problem| DescribedProblem {
            description: journal.describe_problem(&problem),
            problem,
        };
        let trends = counters.trends.lock();
        let (growth, open_files) = (trends.growth(), trends.open_files);
        let fsync_p99_ms = trends.fsync_p99_ms(&counters.wal_syncs.cumulative());
        drop(trends);
        MemberStatus {
            version: Some(MemberStatus::VERSION.to_string()),
            feature_level: reader.feature_level(),
            growth,
            fsync_p99_ms,
            open_files,
            run: journal.run_id(),
            now: journal.now(),
            role: progress.role,
            term: progress.term,
            voted_for: progress.voted_for,
            leader: status.leader.filter(|_| replica.health().has_leader()).map(Id),
            silence_ms: health.contact_at.map(age_ms),
            election_timeout_ms: Some(health.election_timeout.length.as_millis() as u64),
            election_timeout_reason: describe_basis(health.election_timeout.basis),
            first: progress.first,
            last: progress.last,
            committed: status.committed,
            applied: status.applied,
            snapshot: progress.snapshot,
            revision: reader.revision(),
            keys: reader.key_count(),
            bytes: reader.size(),
            requests: counters.handled_calls(),
            matched: progress.matched,
            links: counters.peer_traffic.all().iter().map(link).collect(),
            tail: tail(replica, progress.last),
            alarms: reader
                .alarms()
                .iter()
                .map(|alarm| alarm.alarm().as_str_name().to_string())
                .collect(),
            problems: health.problems.into_iter().map(describe).collect(),
            unavailable: health.unavailable.map(String::from),
            leader_priority: replica.leader_priority(),
            mismatch: replica.agreement().mismatch(),
            other_cluster: replica.identity().other_clusters().description(),
            damaged: DamagedVersions::for_status(reader).describe(),
            repair: journal.first_repair().cloned(),
            nospace_cleared_s: counters
                .nospace_cleared
                .load_full()
                .map(|at| at.elapsed().as_secs()),
            disk_shortage: self.replica.disk().shortage(),
            old_restore: reader.restore_warning(journal.now() as i64),
            archives: self.archives.all(),
            footprint: reader.footprint(),
            exposure: self.exposure(),
            resources: self.resources(),
        }
    }
}

fn describe_basis(basis: Basis) -> Option<String> {
    match basis {
        Basis::Shortest => None,
        Basis::Setting => Some("election-timeout is set".to_string()),
        Basis::RoundTrip(time) => Some(format!("a round trip takes {} ms", time.as_millis())),
        Basis::Stall(stall) => Some(format!(
            "a leader or its link stalled for {} ms, {} ago",
            stall.length.as_millis(),
            pontoon_proto::duration::format(Duration::from_secs(stall.ended_at.elapsed().as_secs()))
        )),
    }
}

impl StatusSource for StatusReporter {
    fn reply(&self, request: peer::LookRequest) -> peer::LookReply {
        let journal = self.replica.journal();
        let after = if request.run == journal.run_id() {
            request.after
        } else {
            0
        };
        let records = journal.records_after(after, MAX_JOURNAL_RECORDS);
        let json = |value: Result<Vec<u8>, _>| Bytes::from(value.unwrap_or_default());
        peer::LookReply {
            figures: json(serde_json::to_vec(&self.status())),
            run: journal.run_id(),
            after: records.last().map_or(after, |record| record.seq),
            records: records
                .iter()
                .map(|record| json(serde_json::to_vec(record)))
                .collect(),
        }
    }
}

/// The last entries of the log. Entries that are purged meanwhile are left out.
fn tail(replica: &Replica, last: u64) -> Vec<TailEntry> {
    let with_keys = !replica.reader().auth().enabled();
    let from = (last + 1).saturating_sub(TAIL_ENTRIES);
    let entries = replica.log().entries(from, last + 1).unwrap_or_default();
    entries.iter().map(|entry| describe(entry, with_keys)).collect()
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
        what: what.to_string(),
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
        Some(Op::RenewTokens(_)) => ("token renewal", None),
        Some(Op::ExpireTokens(_)) => ("token expiry", None),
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
