//! Corruption checks, which compare the members' data by checksum.
//!
//! Members apply the same log by the same rules, so their checksums are equal at the same revision and
//! compacted revision. A mismatch means that a disk fault, a memory fault or a bug has changed the data, and
//! that clients of that member can read values that were never written. The leader compares checksums
//! periodically (`--corrupt-check-time`, off by default). A member that differs from a majority gets the
//! CORRUPT alarm, which stops reads and writes until an operator intervenes. Without a majority, the corrupt
//! member can't be identified, and the alarm has member id 0.
//!
//! Only voters count towards the majority. A read replica must not stop the cluster, so the leader does not
//! check it. Instead, it compares itself with the voters, and exits if it differs.
//!
//! With `--initial-corrupt-check` a member compares itself with the others before it serves, and refuses to
//! serve if it differs from a majority.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::bail;
use pontoon_proto::pb::etcdserverpb::alarm_request::AlarmAction;
use pontoon_proto::pb::etcdserverpb::{AlarmMember, AlarmRequest, AlarmType};
use pontoon_proto::pb::pontoon::command::command::Op;

use crate::raft::replica::Checksum;
use crate::server::Server;

/// How long a member may take to compute its checksum, which reads all its data.
const CHECKSUM_TIMEOUT: Duration = Duration::from_secs(120);

/// The outcome of a comparison.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Verdict {
    /// All members that could be compared have the same data.
    Consistent,
    /// These members differ from the majority.
    Corrupt(Vec<u64>),
    /// There are differences, and no checksum has a majority.
    NoMajority,
}

/// Compares the members' checksums. Only those with the same revision and compacted revision as `own` can be
/// compared. A majority is counted out of all `voters`, including those that did not respond.
fn compare_checksums(
    own: &Checksum,
    others: &BTreeMap<u64, Checksum>,
    own_id: u64,
    voters: &BTreeSet<u64>,
) -> Verdict {
    let comparable = others
        .iter()
        .filter(|(_, other)| other.compacted == own.compacted && other.revision == own.revision);
    let all: Vec<(u64, u32)> = comparable
        .map(|(id, other)| (*id, other.hash))
        .chain([(own_id, own.hash)])
        .collect();
    if all.iter().all(|(_, hash)| *hash == own.hash) {
        return Verdict::Consistent;
    }
    let votes = |wanted: u32| {
        let agrees = |(id, hash): &&(u64, u32)| *hash == wanted && voters.contains(id);
        all.iter().filter(agrees).count()
    };
    match all.iter().find(|(_, hash)| votes(*hash) > voters.len() / 2) {
        Some((_, right)) => {
            let wrong = all.iter().filter(|(_, hash)| hash != right);
            Verdict::Corrupt(wrong.map(|(id, _)| *id).collect())
        }
        None => Verdict::NoMajority,
    }
}

/// The result of a check.
struct Comparison {
    verdict: Verdict,
    revision: i64,
    /// The number of other members that responded.
    responses: usize,
}

impl Comparison {
    /// Describes the problem if this member is the corrupt one. Without a majority, there is no evidence of
    /// that.
    fn own_mismatch(&self, server: &Server) -> Option<String> {
        let is_corrupt =
            matches!(&self.verdict, Verdict::Corrupt(wrong) if wrong.contains(&server.member_id()));
        is_corrupt.then(|| {
            format!(
                "this member's data at revision {} differs from that of the majority and must not be served: \
                 remove --data-dir, and the member rejoins with a copy of the majority's data",
                self.revision
            )
        })
    }
}

/// Compares this member's checksum with those of the others, except read replicas, at the same revision.
async fn compare(server: &Server) -> anyhow::Result<Comparison> {
    let own = server.replica().checksum(0).await.map_err(anyhow::Error::msg)?;
    let membership = server.replica().membership_status();
    let is_compared = |id: u64| id != server.member_id() && !membership.is_read_replica(id);
    let others = membership.nodes.iter().filter(|(id, _)| is_compared(**id));
    let requests = others.map(|(id, node)| async move {
        let response = server
            .replica()
            .request_checksum(*id, node, own.revision, CHECKSUM_TIMEOUT)
            .await;
        match response {
            Ok(checksum) => Some((*id, checksum)),
            Err(error) => {
                // The member is lagging, has compacted further, or is down. It is compared next time.
                tracing::debug!(member = %node, %error, "no checksum to compare with");
                None
            }
        }
    });
    let responses = futures::future::join_all(requests).await;
    let others: BTreeMap<u64, Checksum> = responses.into_iter().flatten().collect();
    Ok(Comparison {
        verdict: compare_checksums(&own, &others, server.member_id(), &membership.voters),
        revision: own.revision,
        responses: others.len(),
    })
}

/// Compares checksums periodically while this member is the leader or a read replica. Runs until it is aborted.
pub async fn run_periodic_check(server: Server, every: Duration) {
    loop {
        tokio::time::sleep(every).await;
        let is_read_replica = server.replica().is_read_replica();
        if !(is_read_replica || server.replica().is_leader()) || server.reader().has_alarm(AlarmType::Corrupt)
        {
            continue;
        }
        let comparison = match compare(&server).await {
            Ok(comparison) => comparison,
            Err(error) => {
                tracing::warn!(%error, "cannot compare data with other members");
                continue;
            }
        };
        if is_read_replica {
            if let Some(mismatch) = comparison.own_mismatch(&server) {
                return server.fail(format!("--corrupt-check-time: {mismatch}"));
            }
            continue;
        }
        match comparison.verdict {
            Verdict::Consistent => tracing::debug!("found no data mismatch between members"),
            Verdict::Corrupt(wrong) => raise_alarm(&server, wrong).await,
            Verdict::NoMajority => raise_alarm(&server, vec![0]).await,
        }
    }
}

async fn raise_alarm(server: &Server, wrong: Vec<u64>) {
    for member_id in wrong {
        tracing::error!(
            member = format!("{member_id:x}"),
            "data differs from that of other members: raising CORRUPT; move that member's data directory \
             aside and restart it, then disarm the alarm"
        );
        let alarm = AlarmMember {
            member_id,
            alarm: AlarmType::Corrupt as i32,
        };
        let request = AlarmRequest {
            action: AlarmAction::Activate as i32,
            member_id: alarm.member_id,
            alarm: alarm.alarm,
        };
        if let Err(error) = server.propose(Op::Alarm(request)).await {
            tracing::warn!(%error, "cannot raise the alarm yet");
        }
    }
}

/// Compares this member with the others before it serves. Fails if it differs from the majority.
pub async fn check_own(server: &Server) -> anyhow::Result<()> {
    let comparison = compare(server).await?;
    if let Some(mismatch) = comparison.own_mismatch(server) {
        bail!("--initial-corrupt-check: {mismatch}");
    }
    tracing::info!(
        verdict = ?comparison.verdict,
        compared_with = comparison.responses,
        "compared the data with that of other members"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checksum(hash: u32, compacted: i64) -> Checksum {
        Checksum {
            hash,
            compacted,
            revision: 9,
        }
    }

    /// Returns the verdict on these (hash, compacted revision) pairs, for member ids starting at 1. Member 1
    /// runs the comparison, and `None` is a member that did not respond.
    fn verdict(checksums: &[Option<(u32, i64)>]) -> Verdict {
        verdict_with_voters(checksums, &(1..=checksums.len() as u64).collect())
    }

    fn verdict_with_voters(checksums: &[Option<(u32, i64)>], voters: &BTreeSet<u64>) -> Verdict {
        let known = |(at, found): (usize, &Option<(u32, i64)>)| {
            found.map(|(hash, compacted)| (at as u64 + 1, checksum(hash, compacted)))
        };
        let mut others: BTreeMap<u64, Checksum> = checksums.iter().enumerate().filter_map(known).collect();
        let own = others.remove(&1).unwrap();
        compare_checksums(&own, &others, 1, voters)
    }

    #[test]
    fn minority_is_reported_corrupt_including_local_member() {
        let a = Some((1, -1));
        let b = Some((2, -1));
        let c = Some((3, -1));
        assert_eq!(verdict(&[a, a, a]), Verdict::Consistent);
        assert_eq!(verdict(&[a]), Verdict::Consistent);
        assert_eq!(verdict(&[a, a, b]), Verdict::Corrupt(vec![3]));
        assert_eq!(verdict(&[b, a, a]), Verdict::Corrupt(vec![1]));
        assert_eq!(verdict(&[a, b, a, c, a]), Verdict::Corrupt(vec![2, 4]));
    }

    #[test]
    fn no_member_is_blamed_without_majority() {
        let a = Some((1, -1));
        let b = Some((2, -1));
        let c = Some((3, -1));
        assert_eq!(verdict(&[a, b]), Verdict::NoMajority);
        assert_eq!(verdict(&[a, b, c]), Verdict::NoMajority);
        // One member is down, so neither checksum has a majority of the three.
        assert_eq!(verdict(&[a, b, None]), Verdict::NoMajority);
        assert_eq!(verdict(&[a, a, b, None, None]), Verdict::NoMajority);
    }

    #[test]
    fn non_voters_neither_outvote_the_voters_nor_block_a_verdict() {
        let a = Some((1, -1));
        let b = Some((2, -1));
        let voters = BTreeSet::from([2, 3, 4]);
        assert_eq!(
            verdict_with_voters(&[b, a, a, b, b], &voters),
            Verdict::Corrupt(vec![4, 5, 1])
        );
        assert_eq!(
            verdict_with_voters(&[a, a, a, b, None, None], &voters),
            Verdict::Corrupt(vec![4])
        );
    }

    #[test]
    fn members_at_another_compacted_revision_are_not_compared() {
        let a = Some((1, -1));
        let later = Some((2, 5));
        assert_eq!(verdict(&[a, later, later]), Verdict::Consistent);
        assert_eq!(verdict(&[a, a, later]), Verdict::Consistent);
    }
}
