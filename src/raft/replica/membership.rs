//! Changes the membership through Raft, one entry per change ([`crate::raft::membership`]).

#![deny(clippy::disallowed_methods)]

use std::collections::BTreeMap;
use std::time::Duration;

use openraft::EntryPayload;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::raft::Precondition;
use tokio::time::{Instant, sleep};

use super::{ProposeError, Replica};
use crate::raft::membership::{Change, Membership, MembershipStatus, apply_change};
use crate::raft::{Node, Role};

/// Delay between attempts while the previous change is being committed.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

impl Replica {
    /// Bootstraps a cluster of these members. Fails unless the log is empty.
    pub async fn initialize_cluster(&self, members: BTreeMap<u64, Node>) -> Result<(), String> {
        self.raft()
            .initialize(members)
            .await
            .map_err(|error| error.to_string())
    }

    /// Whether the log or the vote shows that this member belongs to a cluster.
    pub async fn is_initialized(&self) -> bool {
        self.raft().is_initialized().await.unwrap_or(false)
    }

    /// See [`RaftView::membership_status`](crate::raft::view::RaftView::membership_status).
    pub fn membership_status(&self) -> MembershipStatus {
        self.view().membership_status()
    }

    /// Whether this member is a voter or a read replica. Called for every request, so it copies nothing.
    pub fn serves_whole_api(&self) -> bool {
        let me = self.identity().member_id();
        self.view().with_membership(|it| {
            it.get_joint_config().iter().any(|set| set.contains(&me)) || is_read_replica(it, me)
        })
    }

    /// Whether the newest membership in the log includes this member, in any role.
    pub fn is_in_membership(&self) -> bool {
        let me = self.identity().member_id();
        self.view().with_membership(|it| it.get_node(&me).is_some())
    }

    pub fn is_read_replica(&self) -> bool {
        let me = self.identity().member_id();
        self.view().with_membership(|it| is_read_replica(it, me))
    }

    /// Makes one change, waits until it is applied locally, and returns the index of its entry. Fails on a
    /// follower, or if the change is invalid for the current membership.
    pub async fn change_membership(&self, change: &Change, deadline: Instant) -> Result<u64, ProposeError> {
        loop {
            let why = match tokio::time::timeout_at(deadline, self.try_change(change)).await {
                Ok(Ok(index)) => return Ok(index),
                Ok(Err(AttemptError::Fatal(error))) => return Err(error),
                Ok(Err(AttemptError::Retry(why))) => why,
                // The attempt may have appended its entry, so the change may still take effect.
                Err(_) => {
                    return Err(ProposeError::Unknown(
                        "the membership change was not committed in time".into(),
                    ));
                }
            };
            // Giving up between attempts gives a definite outcome, unlike a timeout during the next one.
            if Instant::now() + RETRY_INTERVAL >= deadline {
                return Err(ProposeError::NotProposed(why));
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn try_change(&self, change: &Change) -> Result<u64, AttemptError> {
        let refused = |why: String| AttemptError::Fatal(ProposeError::NotProposed(why));
        let (effective, committed) = self
            .raft()
            .with_raft_state(|state| {
                let membership = &state.membership_state;
                (membership.effective().clone(), membership.committed().clone())
            })
            .await
            .map_err(|fatal| refused(fatal.to_string()))?;
        // Two concurrent changes could leave two majorities that do not overlap, so the previous one must be
        // committed (Raft dissertation, section 4.1).
        if effective.log_id() != committed.log_id() {
            return Err(AttemptError::Retry(
                "another membership change is in progress".into(),
            ));
        }
        // A change bypasses the batcher, and the target of a transfer cannot win without the last entry.
        if self.proposals().batcher.is_paused() {
            return Err(AttemptError::Retry("a leadership transfer is in progress".into()));
        }
        let next = apply_change(effective.membership(), change).ok_or_else(|| {
            refused(format!(
                "{change:?} conflicts with the current membership {effective}"
            ))
        })?;
        // Another change may have been appended since the membership was read.
        let based_on = Precondition::LastMembershipLogId {
            last_membership_log_id: *effective.log_id(),
        };
        let written = self
            .raft()
            .append_membership(next, EntryPayload::Blank, [based_on])
            .await;
        match written {
            Ok(written) => Ok(written.log_id.index),
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) => {
                Err(refused(forward.to_string()))
            }
            Err(RaftError::APIError(ClientWriteError::PreconditionFailed(failed))) => {
                Err(AttemptError::Retry(failed.to_string()))
            }
            Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(error))) => match error {
                ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_) => {
                    Err(AttemptError::Retry(error.to_string()))
                }
                error => Err(refused(error.to_string())),
            },
            Err(error) => Err(AttemptError::Fatal(ProposeError::Unknown(error.to_string()))),
        }
    }
}

fn is_read_replica(membership: &Membership, id: u64) -> bool {
    membership
        .get_node(&id)
        .is_some_and(|node| node.role == Role::ReadReplica)
}

/// The failure of one attempt, which may or may not have changed the membership.
enum AttemptError {
    /// Nothing was proposed, as another change is in progress: try again.
    Retry(String),
    Fatal(ProposeError),
}
