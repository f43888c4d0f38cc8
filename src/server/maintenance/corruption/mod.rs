//! Detects that this member's data differs from that of the others.
//!
//! Members apply the same log by the same rules, so their states are equal after the same entry. A difference
//! means that a memory fault or a bug has changed the data before it was checksummed. Two [`Check`]s find it:
//!
//! * the **digest** of the current state, once per second and before a member serves;
//! * the **checksum** of all readable versions, which reads all data and is therefore off by default.
//!
//! Each member requests the hash of every voter, and **judges only itself** ([`verdict`]). So neither a read
//! replica nor a wrong leader can stop a healthy member.
//!
//! A voter that has copied its data from another one may only repeat that member's mistake, so the two count
//! once in a majority that outvotes a voter ([`Provenance`](crate::raft::recovery::repair::Provenance)).
//!
//! | verdict | action |
//! |---|---|
//! | confirmed | none, except to report the members that differ |
//! | outvoted | stop serving; restart and fetch the majority's state (`lifecycle/repair.rs`) |
//! | no majority | after a minute, raise the CORRUPT alarm with member id 0 |
//! | inconclusive | check again |

mod verdict;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pontoon_proto::pb::etcdserverpb::alarm_request::AlarmAction;
use pontoon_proto::pb::etcdserverpb::{AlarmRequest, AlarmType};
use pontoon_proto::pb::pontoon::command::command::Op;
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use self::verdict::{Origin, Origins, Stalemate, Verdict, compare, confirms_copies, discount_copies};
use crate::config::OnDivergence;
use crate::journal::Event;
use crate::raft::Node;
use crate::raft::membership::MembershipStatus;
use crate::raft::recovery::repair::{BUILD, Divergence};
use crate::raft::replica::Replica;
use crate::server::Server;
use crate::tasks::{erased, tick};

pub const DIGEST_INTERVAL: Duration = Duration::from_secs(1);
/// How long a member waits for digests. It also bounds how long a silent peer delays the start.
const DIGEST_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a member may take to compute its checksum, in addition to four times this member's own time.
const CHECKSUM_TIMEOUT: Duration = Duration::from_secs(120);

/// The hash that is compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Check {
    Digest,
    Checksum,
}

impl Check {
    fn name(self) -> &'static str {
        match self {
            Check::Digest => "digest",
            Check::Checksum => "checksum",
        }
    }
}

/// The hashes of one state.
struct Sample {
    /// The state includes no entry after this one.
    index: u64,
    /// The entry or revision, as text.
    position: String,
    /// By member, including this one.
    hashes: BTreeMap<u64, u64>,
}

/// Runs one kind of check.
pub struct Checker {
    server: Server,
    check: Check,
    action: OnDivergence,
    /// The last index at which a majority had this member's hash.
    confirmed: Option<u64>,
    stalemate: Stalemate,
    /// The last conclusive verdict, and whether copies decided it, so that each is reported once.
    reported: Option<(Verdict, bool)>,
}

impl Checker {
    pub fn new(server: Server, check: Check, action: OnDivergence) -> Checker {
        Checker {
            server,
            check,
            action,
            confirmed: None,
            stalemate: Stalemate::default(),
            reported: None,
        }
    }

    /// Checks periodically, until the task is aborted.
    pub async fn run(mut self, every: Duration) {
        let mut ticks = interval_at(tick::next(DIGEST_INTERVAL) + every, every);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            self.check_once().await;
        }
    }

    /// Compares this member with the voters. Never returns if this member must stop serving, which ends its
    /// run.
    pub async fn check_once(&mut self) {
        let replica = self.server.replica().clone();
        let membership = replica.membership_status();
        let provenance = replica.agreement().provenance();
        let has_copies = !provenance.sources().is_empty();
        let sample = match self.check {
            Check::Digest => {
                // A voter that has just returned may confirm the copies without any new entry.
                let settled = self.confirmed.filter(|_| !has_copies);
                sample_digests(&replica, &membership, settled).await
            }
            Check::Checksum => sample_checksums(&replica, &membership).await,
        };
        let Some(sample) = sample else { return };
        let me = self.server.member_id();
        let voters = &membership.voter_sets;
        let mut verdict = compare(&sample.hashes, me, voters);
        let mut origins = Origins::new();
        match &verdict {
            Verdict::Outvoted { majority } if membership.voters.contains(&me) => {
                origins = sample_origins(&replica, &membership).await;
                verdict = discount_copies(majority, &origins, voters);
            }
            Verdict::Confirmed { .. } if has_copies && self.check == Check::Digest => {
                origins = sample_origins(&replica, &membership).await;
                if confirms_copies(&sample.hashes, me, &origins, voters) {
                    provenance.confirm(sample.index);
                }
            }
            _ => {}
        }
        let is_alarm_due = self.stalemate.observe(&verdict, Instant::now());
        let what = self.describe(&verdict, &sample, &origins, &membership);
        let finding = (
            verdict.clone(),
            verdict == Verdict::NoMajority && !origins.is_empty(),
        );
        if verdict != Verdict::Inconclusive
            && self.reported.replace(finding.clone()) != Some(finding)
            && let Some(what) = what.clone()
        {
            replica.journal().record(Event::Mismatch { what });
        }
        let acts = self.action != OnDivergence::Log;
        match (verdict, what) {
            (Verdict::Confirmed { .. }, _) => {
                self.confirmed = Some(sample.index);
                replica.agreement().set_mismatch(self.check.name(), None);
                if self.check == Check::Digest {
                    replica.metrics().agreement.set_checked_index(sample.index);
                }
            }
            (verdict, Some(what)) => {
                replica
                    .agreement()
                    .set_mismatch(self.check.name(), Some(what.clone()));
                match verdict {
                    Verdict::Outvoted { majority } if acts => {
                        self.stop_serving(&membership, sample.index, majority, what).await;
                    }
                    _ if acts && is_alarm_due && membership.voters.contains(&me) => self.raise_alarm().await,
                    _ => {}
                }
            }
            (_, None) if self.check == Check::Checksum => tracing::warn!(
                position = sample.position,
                "the corruption check was inconclusive: too few voters returned a comparable checksum"
            ),
            (_, None) => {}
        }
    }

    /// Describes a difference, without keys or values.
    fn describe(
        &self,
        verdict: &Verdict,
        sample: &Sample,
        origins: &Origins,
        membership: &MembershipStatus,
    ) -> Option<String> {
        let name = |id: &u64| match membership.nodes.get(id) {
            Some(node) if !node.name.is_empty() => node.name.to_string(),
            _ => format!("{id:x}"),
        };
        let exposure = match self.confirmed {
            Some(index) => format!("since entry {index}, the last that matched"),
            None => "before this start".to_string(),
        };
        let (finding, consequence) = match verdict {
            Verdict::Inconclusive => return None,
            Verdict::Confirmed { differing } if differing.is_empty() => return None,
            Verdict::Confirmed { differing } => {
                let names = differing.iter().map(name).collect::<Vec<_>>().join(", ");
                (
                    format!("the data of {names} differs from that of the majority"),
                    String::new(),
                )
            }
            Verdict::Outvoted { .. } => (
                "this member's data differs from that of the majority".to_string(),
                format!("; its clients may have read wrong data {exposure}"),
            ),
            Verdict::NoMajority => (
                "the members' data differs, and no version has a majority".to_string(),
                format!("; clients may have read wrong data {exposure}"),
            ),
        };
        let hashes = sample.hashes.iter().map(|(id, hash)| {
            let sources = origins.get(id).into_iter().flat_map(|origin| &origin.copied_from);
            match sources.map(name).collect::<Vec<_>>().join(" and ") {
                sources if sources.is_empty() => format!("{} {hash:x}", name(id)),
                sources => format!("{} {hash:x} copied from {sources}", name(id)),
            }
        });
        let hashes = hashes.collect::<Vec<_>>().join(", ");
        Some(format!(
            "{finding} at {} ({}s: {hashes}){consequence}",
            sample.position,
            self.check.name()
        ))
    }

    async fn stop_serving(
        &self,
        membership: &MembershipStatus,
        index: u64,
        majority: BTreeSet<u64>,
        what: String,
    ) {
        let replica = self.server.replica();
        replica.reader().refuse_clients();
        self.server.close_streams();
        let exit_reason = match self.action {
            OnDivergence::Exit => Some("--on-divergence is exit".to_string()),
            _ => other_build(replica, membership).await.map(|build| {
                format!(
                    "it runs version {BUILD} and another voter runs {build}, so the majority may be wrong"
                )
            }),
        };
        replica.agreement().set_diverged(Divergence {
            index,
            majority,
            what,
            exit_reason,
        });
        std::future::pending().await
    }

    async fn raise_alarm(&self) {
        if self.server.reader().has_alarm(AlarmType::Corrupt) {
            return;
        }
        tracing::error!(
            "raising CORRUPT, because the members' data differs and no version has a majority: start the missing \
             voters, or recover from the member whose data is right"
        );
        let request = AlarmRequest {
            action: AlarmAction::Activate as i32,
            member_id: 0,
            alarm: AlarmType::Corrupt as i32,
        };
        if let Err(error) = self.server.propose(Op::Alarm(request)).await {
            tracing::warn!(%error, "cannot raise the alarm yet");
        }
    }
}

/// Sends a request to all other voters, and returns the responses by member.
async fn from_voters<'a, T: Send, F: Future<Output = Option<T>> + Send>(
    replica: &Replica,
    membership: &'a MembershipStatus,
    request: impl Fn(u64, &'a Node) -> F,
) -> BTreeMap<u64, T> {
    let me = replica.identity().member_id();
    let voters = membership
        .nodes
        .iter()
        .filter(|(id, _)| **id != me && membership.voters.contains(id));
    let (ids, requests): (Vec<u64>, Vec<F>) = voters.map(|(id, node)| (*id, request(*id, node))).unzip();
    let responses = ids.into_iter().zip(erased::join_all(requests).await);
    responses
        .filter_map(|(id, response)| Some((id, response?)))
        .collect()
}

/// Returns `None` if nothing has been applied since `confirmed`.
async fn sample_digests(
    replica: &Replica,
    membership: &MembershipStatus,
    confirmed: Option<u64>,
) -> Option<Sample> {
    let agreement = replica.agreement();
    let (index, own) = agreement
        .digest()
        .filter(|(index, _)| Some(*index) != confirmed)?;
    let request = |id, node| async move {
        let reply = agreement.request_digest(id, node, index, DIGEST_TIMEOUT).await;
        reply.ok()?.digest
    };
    let mut hashes = from_voters(replica, membership, request).await;
    hashes.insert(replica.identity().member_id(), own);
    Some(Sample {
        index,
        position: format!("entry {index}"),
        hashes,
    })
}

/// Where this member and the voters that respond have their data from.
async fn sample_origins(replica: &Replica, membership: &MembershipStatus) -> Origins {
    let agreement = replica.agreement();
    let request = |id, node| async move {
        let reply = agreement.request_digest(id, node, 0, DIGEST_TIMEOUT).await.ok()?;
        let digests = reply.own_digest.zip(agreement.digest_at(reply.own_index));
        Some(Origin {
            copied_from: reply.copied_from.into_iter().collect(),
            differed_before: digests.is_some_and(|(theirs, own)| theirs != own),
        })
    };
    let mut origins = from_voters(replica, membership, request).await;
    let own = Origin {
        copied_from: agreement.provenance().sources(),
        differed_before: false,
    };
    origins.insert(replica.identity().member_id(), own);
    origins
}

async fn sample_checksums(replica: &Replica, membership: &MembershipStatus) -> Option<Sample> {
    let unreadable = |error: &String| tracing::warn!(%error, "cannot compare data with other members");
    let began = Instant::now();
    let agreement = replica.agreement();
    let own = agreement.checksum(0).await.inspect_err(unreadable).ok()?;
    let limit = CHECKSUM_TIMEOUT + 4 * began.elapsed();
    let index = *replica.applied().borrow();
    let request = |id, node| async move {
        let reply = agreement.request_checksum(id, node, own.revision, limit);
        let other = reply.await.ok()?;
        // A member that has compacted further is compared next time.
        (other.compacted == own.compacted).then_some(u64::from(other.hash))
    };
    let mut hashes = from_voters(replica, membership, request).await;
    hashes.insert(replica.identity().member_id(), u64::from(own.hash));
    Some(Sample {
        index,
        position: format!("revision {}", own.revision),
        hashes,
    })
}

/// The version of a voter that runs another one than this member. Upgraded members that share a bug must not
/// overwrite the only correct copy.
async fn other_build(replica: &Replica, membership: &MembershipStatus) -> Option<String> {
    let request = |id, node| async move {
        let reply = replica
            .agreement()
            .request_digest(id, node, 0, DIGEST_TIMEOUT)
            .await;
        reply.ok().map(|reply| reply.build)
    };
    let builds = from_voters(replica, membership, request).await;
    builds.into_values().find(|build| build != BUILD)
}
