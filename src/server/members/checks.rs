//! Validates membership changes, as pure functions of the member list: etcd's checks, and whether a process
//! may join.

use pontoon_proto::error::Error;
use pontoon_proto::pb::pontoon::command::MemberRecord;
use pontoon_proto::pb::pontoon::peer;

use super::Rules;
use crate::raft::membership::MembershipStatus;

/// The information about a member that the checks need.
pub(super) struct MemberEntry {
    pub(super) record: MemberRecord,
    /// Whether the member can vote. A member that was added as a voter cannot until it has caught up.
    pub(super) is_voter: bool,
    pub(super) is_read_replica: bool,
    /// Whether the member has responded recently.
    pub(super) is_active: bool,
}

impl MemberEntry {
    fn is_started(&self) -> bool {
        !self.record.name.is_empty()
    }
}

/// The members and the limits that a change is checked against.
pub(super) struct MemberTable {
    pub(super) members: Vec<MemberEntry>,
    pub(super) rules: Rules,
}

/// How a process with an empty directory may join.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum JoinDecision {
    /// It is already a member, with this id.
    AlreadyMember(u64),
    /// It joins as the member that was added for its URL and has not started yet.
    ClaimAdded(u64),
    /// It replaces a member with the same name whose disk was lost.
    ReplaceLost(u64),
    /// It joins as a new member.
    AddNew,
}

impl MemberTable {
    pub(super) fn find(&self, id: u64) -> Option<&MemberEntry> {
        self.members.iter().find(|members| members.record.id == id)
    }

    pub(super) fn record(&self, id: u64) -> Option<&MemberRecord> {
        self.find(id).map(|members| &members.record)
    }

    /// Members that are listed as voters, whether or not they can vote yet. This is how etcd counts them.
    fn voters(&self) -> impl Iterator<Item = &MemberEntry> {
        self.members.iter().filter(|members| !members.record.is_learner)
    }

    pub(super) fn check_add(&self, peer_urls: &[String], is_learner: bool) -> Result<(), Error> {
        if self.rules.strict {
            let members = self.voters().count() + 1;
            let started = self.voters().filter(|members| members.is_started()).count();
            // A single-member cluster may always add a second member.
            let first = started == 1 && members == 2;
            if !is_learner && !first && started < members / 2 + 1 {
                return Err(Error::NotEnoughStarted);
            }
            // A quorum of the new configuration must be active without the new member.
            let active = self.voters().filter(|members| members.is_active).count();
            let voters = self.voters().count() + usize::from(!is_learner);
            if !first && active < voters / 2 + 1 {
                return Err(Error::Unhealthy);
            }
        }
        self.check_unused(peer_urls)?;
        let is_plain_learner = |member: &&MemberEntry| member.record.is_learner && !member.is_read_replica;
        if is_learner && self.members.iter().filter(is_plain_learner).count() >= self.rules.max_learners {
            return Err(Error::TooManyLearners);
        }
        Ok(())
    }

    pub(super) fn check_add_read_replica(&self, peer_urls: &[String]) -> Result<(), String> {
        self.check_unused(peer_urls).map_err(|error| error.to_string())?;
        let count = self
            .members
            .iter()
            .filter(|member| member.is_read_replica)
            .count();
        if count >= self.rules.max_read_replicas {
            return Err(format!(
                "the cluster has reached its limit of read replicas ({count}): remove one, or raise \
                 --max-read-replicas on the voters"
            ));
        }
        Ok(())
    }

    fn check_unused(&self, peer_urls: &[String]) -> Result<(), Error> {
        let is_used = |member: &MemberEntry| overlaps(&member.record.peer_urls, peer_urls);
        if self.members.iter().any(is_used) {
            return Err(Error::PeerUrlsExist);
        }
        Ok(())
    }

    pub(super) fn check_remove(&self, id: u64) -> Result<(), Error> {
        let target = self.find(id).ok_or(Error::MemberNotFound)?;
        let voting = |members: &&MemberEntry| members.is_voter && members.record.id != id;
        let votes: Vec<&MemberEntry> = self.members.iter().filter(voting).collect();
        if target.is_voter && votes.is_empty() {
            // No voter would be left.
            return Err(Error::NotEnoughStarted);
        }
        if !self.rules.strict || target.record.is_learner {
            return Ok(());
        }
        let rest: Vec<&MemberEntry> = self.voters().filter(|members| members.record.id != id).collect();
        let started = rest.iter().filter(|members| members.is_started()).count();
        if started < rest.len() / 2 + 1 {
            return Err(Error::NotEnoughStarted);
        }
        // Members that are listed as voters but cannot vote yet don't count towards the quorum.
        let active_voters = votes.iter().filter(|members| members.is_active).count();
        if target.is_voter && active_voters < votes.len() / 2 + 1 {
            return Err(Error::Unhealthy);
        }
        // Removing a member that is down does not reduce the number of active voters.
        let active = self.voters().filter(|members| members.is_active).count();
        if target.is_active && active - 1 < 1 + rest.len() / 2 {
            return Err(Error::Unhealthy);
        }
        Ok(())
    }

    pub(super) fn check_promote(&self, id: u64, status: &MembershipStatus) -> Result<(), Error> {
        let target = self.find(id).ok_or(Error::MemberNotFound)?;
        if !target.record.is_learner {
            return Err(Error::MemberNotLearner);
        }
        if target.is_read_replica {
            return Err(Error::MemberIsReadReplica);
        }
        let matched = status.matched.get(&id).copied().unwrap_or(0);
        // The learner needs 90% of the leader's log, as in etcd. Promoting a learner that is down could lose
        // quorum.
        if matched * 10 < status.last_index * 9 || !target.is_active {
            return Err(Error::LearnerNotReady);
        }
        let members = self.voters().count() + 1;
        let started = self.voters().filter(|members| members.is_started()).count() + 1;
        if self.rules.strict && started < members / 2 + 1 {
            return Err(Error::NotEnoughStarted);
        }
        Ok(())
    }

    /// Fails if the member is active. An active member is not replaced, even if it is unreachable at its
    /// URLs.
    pub(super) fn check_inactive(&self, id: u64) -> Result<(), String> {
        match self.find(id) {
            Some(members) if members.is_active => Err(name_in_use(&members.record)),
            _ => Ok(()),
        }
    }

    pub(super) fn decide_join(&self, request: &peer::JoinRequest) -> Result<JoinDecision, String> {
        let id = request.member_id;
        let is_member = |members: &&MemberEntry| members.record.id == id || members.record.claimant == id;
        if let Some(members) = self.members.iter().find(is_member) {
            return Ok(JoinDecision::AlreadyMember(members.record.id));
        }
        let has_same_urls = |members: &&MemberEntry| overlaps(&members.record.peer_urls, &request.peer_urls);
        let at_urls = self.members.iter().find(has_same_urls);
        if let Some(added) = at_urls.filter(|members| members.record.claimant == 0) {
            return if request.read_replica {
                Err(format!(
                    "a member was added for {}, but a read replica adds itself: remove that member",
                    request.peer_urls.join(",")
                ))
            } else if !request.opened {
                Ok(JoinDecision::ClaimAdded(added.record.id))
            } else {
                Err(format!(
                    "a member was added for {}: start with --initial-cluster-state existing to join as that \
                     member",
                    request.peer_urls.join(",")
                ))
            };
        }
        // A process claimed the id, and lost its disk before it had published its name.
        let nameless = at_urls.filter(|members| members.record.name.is_empty());
        let has_same_name = |members: &&MemberEntry| members.record.name == request.name;
        // If an earlier replacement has the same name, prefer the voter.
        let same_name = self.members.iter().filter(has_same_name);
        // A read replica has no vote to lose, so another one may take its address once it is down.
        let replica_at_urls = at_urls.filter(|member| member.is_read_replica && request.read_replica);
        let named = same_name.max_by_key(|members| members.is_voter);
        if let Some(old) = named.or(nameless).or(replica_at_urls) {
            // A replacement inherits the role.
            if old.is_read_replica != request.read_replica {
                return Err(format!(
                    "the member named {:?} is {} read replica: change --read-replica, choose another --name, \
                     or remove that member",
                    request.name,
                    if old.is_read_replica { "a" } else { "not a" }
                ));
            }
            return Ok(JoinDecision::ReplaceLost(old.record.id));
        }
        if let Some(other) = at_urls.filter(|_| request.read_replica) {
            Err(format!(
                "member {:?} ({:x}) has the peer URL {}: choose another URL, or remove that member",
                other.record.name,
                other.record.id,
                other.record.peer_urls.join(",")
            ))
        } else if request.add || request.read_replica {
            Ok(JoinDecision::AddNew)
        } else {
            Err(format!(
                "the cluster has no member named {:?}, and none was added for {}: run `member add` first, \
             or use --join",
                request.name,
                request.peer_urls.join(",")
            ))
        }
    }
}

/// The error for a process that has the name of a running member.
pub(super) fn name_in_use(record: &MemberRecord) -> String {
    format!(
        "another member named {:?} runs at {}: choose another --name",
        record.name,
        record.peer_urls.join(",")
    )
}

fn overlaps(some: &[String], others: &[String]) -> bool {
    some.iter().any(|url| others.contains(url))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::Duration;

    use super::*;

    /// Builds a member from keywords: `voter`, `learner`, `replica` or `added` (a voter that cannot vote
    /// yet), optionally with `down` or `unstarted`.
    fn member(id: u64, what: &str) -> MemberEntry {
        let has = |word| what.split(' ').any(|w| w == word);
        MemberEntry {
            record: MemberRecord {
                id,
                name: if has("unstarted") {
                    String::new()
                } else {
                    format!("n{id}")
                },
                peer_urls: vec![format!("http://p{id}")],
                is_learner: has("learner") || has("replica"),
                claimant: if has("unstarted") { 0 } else { id },
                ..MemberRecord::default()
            },
            is_voter: has("voter"),
            is_read_replica: has("replica"),
            is_active: !has("down") && !has("unstarted"),
        }
    }

    fn member_table(members: &[&str]) -> MemberTable {
        MemberTable {
            members: (1..).zip(members).map(|(id, what)| member(id, what)).collect(),
            rules: Rules {
                strict: true,
                max_learners: 1,
                max_read_replicas: 2,
                timeout: Duration::ZERO,
            },
        }
    }

    fn urls(id: u64) -> Vec<String> {
        vec![format!("http://p{id}")]
    }

    #[test]
    fn adding_a_member_must_keep_a_majority() {
        const ONE: &[&str] = &["voter"];
        const UNSTARTED: &[&str] = &["voter", "added unstarted"];
        const THREE: &[&str] = &["voter", "voter", "voter"];
        const DOWN: &[&str] = &["voter", "voter", "voter down"];
        const LEARNER: &[&str] = &["voter", "learner unstarted"];
        for (members, learner, url, result) in [
            (ONE, false, 9, Ok(())),
            (ONE, true, 9, Ok(())),
            (ONE, false, 1, Err(Error::PeerUrlsExist)),
            (UNSTARTED, false, 9, Err(Error::NotEnoughStarted)),
            (UNSTARTED, true, 9, Err(Error::Unhealthy)),
            (THREE, false, 9, Ok(())),
            (DOWN, false, 9, Err(Error::Unhealthy)),
            (LEARNER, false, 9, Ok(())),
            (LEARNER, true, 9, Err(Error::TooManyLearners)),
            (LEARNER, true, 2, Err(Error::PeerUrlsExist)),
        ] {
            let checked = member_table(members).check_add(&urls(url), learner);
            assert_eq!(checked, result, "{members:?}, learner {learner}, at p{url}");
        }
        let mut lax = member_table(DOWN);
        lax.rules.strict = false;
        assert_eq!(lax.check_add(&urls(9), false), Ok(()));
    }

    #[test]
    fn read_replicas_have_their_own_limit_and_keep_their_role() {
        let one = member_table(&["voter", "learner", "replica down"]);
        assert_eq!(one.check_add_read_replica(&urls(9)), Ok(()));
        assert!(one.check_add_read_replica(&urls(2)).is_err());
        let two = member_table(&["voter", "replica", "replica"]);
        let refused = two.check_add_read_replica(&urls(9));
        assert!(refused.is_err_and(|why| why.contains("--max-read-replicas")));
        assert_eq!(two.check_add(&urls(9), true), Ok(()));

        let join = |name: &str, read_replica: bool| {
            one.decide_join(&peer::JoinRequest {
                member_id: 50,
                name: name.to_string(),
                peer_urls: urls(9),
                add: !read_replica,
                read_replica,
                ..Default::default()
            })
        };
        assert_eq!(join("new", true), Ok(JoinDecision::AddNew));
        assert_eq!(join("n3", true), Ok(JoinDecision::ReplaceLost(3)));
        assert!(join("n3", false).is_err_and(|why| why.contains("is a read replica")));
        assert!(join("n1", true).is_err_and(|why| why.contains("is not a read replica")));
    }

    #[test]
    fn removing_a_member_must_keep_a_majority() {
        const ONE: &[&str] = &["voter"];
        const TWO: &[&str] = &["voter", "voter"];
        const ONE_AND_LEARNER: &[&str] = &["voter", "learner"];
        const UNSTARTED: &[&str] = &["voter", "added unstarted"];
        const THREE: &[&str] = &["voter", "voter", "voter"];
        const DOWN: &[&str] = &["voter", "voter", "voter down"];
        const LOADING: &[&str] = &["voter", "voter", "voter down", "added"];
        for (members, id, result) in [
            (ONE, 1, Err(Error::NotEnoughStarted)),
            (ONE, 9, Err(Error::MemberNotFound)),
            (TWO, 2, Ok(())),
            (ONE_AND_LEARNER, 1, Err(Error::NotEnoughStarted)),
            (ONE_AND_LEARNER, 2, Ok(())),
            (UNSTARTED, 1, Err(Error::NotEnoughStarted)),
            (UNSTARTED, 2, Ok(())),
            (THREE, 1, Ok(())),
            (DOWN, 1, Err(Error::Unhealthy)),
            (DOWN, 3, Ok(())),
            (LOADING, 2, Err(Error::Unhealthy)),
            (LOADING, 3, Ok(())),
            (LOADING, 4, Ok(())),
        ] {
            assert_eq!(
                member_table(members).check_remove(id),
                result,
                "{id} of {members:?}"
            );
        }
        let mut lax = member_table(DOWN);
        lax.rules.strict = false;
        assert_eq!(lax.check_remove(1), Ok(()));
        let mut last = member_table(ONE);
        last.rules.strict = false;
        assert_eq!(
            last.check_remove(1),
            Err(Error::NotEnoughStarted),
            "a voter must remain"
        );
    }

    #[test]
    fn a_learner_is_promoted_when_it_has_caught_up() {
        let status = MembershipStatus {
            last_index: 1000,
            matched: BTreeMap::from([(1, 1000), (2, 900), (3, 899)]),
            ..MembershipStatus::default()
        };
        let mut table = member_table(&["voter", "learner", "learner", "learner unstarted"]);
        for (id, result) in [
            (1, Err(Error::MemberNotLearner)),
            (2, Ok(())),
            (3, Err(Error::LearnerNotReady)),
            (4, Err(Error::LearnerNotReady)),
            (9, Err(Error::MemberNotFound)),
        ] {
            assert_eq!(table.check_promote(id, &status), result, "member {id}");
        }
        table.members[1].is_active = false;
        let promoted = table.check_promote(2, &status);
        assert_eq!(promoted, Err(Error::LearnerNotReady), "the member is down");
    }

    #[test]
    fn an_active_member_is_not_replaced() {
        // The third member is joining to replace the second, and has the same name.
        let mut table = member_table(&["voter", "voter down", "learner"]);
        table.members[2].record.name = "n2".to_string();
        assert!(
            table
                .check_inactive(1)
                .is_err_and(|why| why.contains("named \"n1\" runs"))
        );
        assert_eq!(table.check_inactive(2), Ok(()));
        assert!(table.check_inactive(3).is_err());
        table.members[2].is_active = false;
        assert_eq!(table.check_inactive(3), Ok(()));
    }

    #[test]
    fn join_decision_follows_id_url_and_name() {
        let join_request = |member_id, name: &str, url| peer::JoinRequest {
            member_id,
            name: name.to_string(),
            peer_urls: urls(url),
            ..Default::default()
        };
        let mut table = member_table(&["voter", "voter", "added unstarted", "added unstarted"]);
        table.members[3].record.claimant = 77;
        for (request, decision) in [
            (join_request(2, "n2", 2), JoinDecision::AlreadyMember(2)),
            // The process has already claimed that id.
            (join_request(77, "n4", 4), JoinDecision::AlreadyMember(4)),
            (join_request(50, "n3", 3), JoinDecision::ClaimAdded(3)),
            (join_request(50, "n2", 9), JoinDecision::ReplaceLost(2)),
            // The process that claimed the id has lost its disk.
            (join_request(50, "n4", 4), JoinDecision::ReplaceLost(4)),
        ] {
            assert_eq!(table.decide_join(&request), Ok(decision), "{request:?}");
        }
        let opened = peer::JoinRequest {
            opened: true,
            ..join_request(50, "n3", 3)
        };
        assert!(
            table
                .decide_join(&opened)
                .is_err_and(|why| why.contains("existing"))
        );
        assert!(table.decide_join(&join_request(50, "new", 9)).is_err());
        let add = peer::JoinRequest {
            add: true,
            ..join_request(50, "new", 9)
        };
        assert_eq!(table.decide_join(&add), Ok(JoinDecision::AddNew));
    }
}
