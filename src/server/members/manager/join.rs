//! Admits a process with an empty data directory as a member.

use std::collections::BTreeSet;

use pontoon_proto::pb::pontoon::command::ClaimMember;
use pontoon_proto::pb::pontoon::command::command::Op;
use pontoon_proto::pb::pontoon::peer;
use tokio::time::Instant;

use super::{MembershipManager, Refusal, record_own_change};
use crate::audit::Object;
use crate::raft::membership::{Change, MembershipStatus};
use crate::raft::network::{ChannelKind, with_timeout};
use crate::raft::{Node, Role};
use crate::server::members::RESPONSE_TIMEOUT;
use crate::server::members::checks::{JoinDecision, MemberTable, name_in_use};

impl MembershipManager {
    /// Admits a process with an empty directory. Returns the id that it joins under.
    pub(super) async fn join(&self, request: peer::JoinRequest, deadline: Instant) -> Result<u64, String> {
        if let Some(refusal) = self.replica.identity().other_clusters().refusal() {
            return Err(format!("that member admits no others: {refusal}"));
        }
        self.confirm_leadership().await.map_err(Refusal::into_text)?;
        let status = self.replica.membership_status();
        let members = self.member_table(&status);
        let id = request.member_id;
        let decision = match members.decide_join(&request)? {
            JoinDecision::AlreadyMember(id) => return Ok(id),
            JoinDecision::ClaimAdded(added) => {
                let claim = ClaimMember {
                    id: added,
                    claimant: id,
                };
                let claimed = self.propose(Op::ClaimMember(claim), deadline).await;
                return claimed.map(|()| added).map_err(Refusal::into_text);
            }
            other => other,
        };
        let (role, instead_of) = match decision {
            JoinDecision::ReplaceLost(old) => {
                let (role, instead_of) = replacement(old, &status);
                for replaced in BTreeSet::from_iter([Some(old), instead_of].into_iter().flatten()) {
                    self.check_unreachable(replaced, &members).await?;
                }
                (role, instead_of)
            }
            _ if request.read_replica => {
                members.check_add_read_replica(&request.peer_urls)?;
                (Role::ReadReplica, None)
            }
            _ => {
                let checked = self.check_add(&request.peer_urls, true).await;
                checked.map_err(Refusal::into_text)?;
                (Role::Joining, None)
            }
        };
        let object = Object::of_member(id)
            .with("name", &request.name)
            .with("peer_urls", request.peer_urls.join(","))
            .with(
                "replaces",
                instead_of.map(|old| format!("{old:x}")).unwrap_or_default(),
            );
        let node = Node {
            name: request.name.into(),
            peer_urls: request.peer_urls.into(),
            role,
        };
        tracing::info!(member = %node, id = format!("{id:x}"), "adding a member that starts with an empty directory");
        let change = Change::Add { id, node, instead_of };
        let added = self.replica.change_membership(&change, deadline).await;
        record_own_change("Cluster.MemberAdd", object, &added);
        added
            .map(|_| id)
            .map_err(|error| Refusal::from(error).into_text())
    }

    /// A process must not evict a running member merely by using its name. The old member must therefore not
    /// have responded recently, and must not be reachable at its URLs.
    async fn check_unreachable(&self, old: u64, members: &MemberTable) -> Result<(), String> {
        members.check_inactive(old)?;
        let Some(record) = members.record(old) else {
            return Ok(());
        };
        for url in &record.peer_urls {
            let identify = peer::IdentifyRequest {
                cluster_id: self.replica.identity().cluster_id(),
                ..Default::default()
            };
            let Ok(mut client) = self.replica.peers().client_at(url, ChannelKind::Control) else {
                continue;
            };
            let response = with_timeout(RESPONSE_TIMEOUT, client.identify(identify)).await;
            if response.is_ok_and(|reply| reply.member_id == old) {
                return Err(name_in_use(record));
            }
        }
        Ok(())
    }
}

/// Decides how a new member replaces `old`. A voter keeps its vote until the new member has caught up. A
/// non-voter is removed immediately, and so is an earlier replacement for the same voter whose disk was also
/// lost.
fn replacement(old: u64, status: &MembershipStatus) -> (Role, Option<u64>) {
    if !status.voters.contains(&old) {
        let role = status.nodes.get(&old).map_or(Role::Learner, |node| node.role);
        return (role, Some(old));
    }
    let earlier = status
        .nodes
        .iter()
        .find(|(id, node)| node.role == Role::Replacing(old) && !status.voters.contains(id));
    (Role::Replacing(old), earlier.map(|(id, _)| *id))
}
