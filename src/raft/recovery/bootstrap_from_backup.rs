//! Bootstraps a cluster whose initial state is a restored backup.
//!
//! `restore` leaves each member with a snapshot file that has neither a log id nor members. When the members
//! have discovered each other (`lifecycle/bootstrap`), one of them bootstraps the cluster: it loads the
//! file as the state at entry 1 in term 1, with the initial members as voters, and installs a snapshot of it
//! as if an earlier leader had sent that (member 0, which does not exist). From then on this is ordinary
//! Raft: the member campaigns, the others have empty logs and vote for it, and as the log before its snapshot
//! is purged, it sends them the snapshot.
//!
//! ```text
//! bootstrapping member   snapshot at 1 {a,b,c}   votes for itself in term 2   2 blank …
//! others                 empty                   vote for it                  snapshot at 1, 2 blank …
//! ```
//!
//! Every member therefore gets the state of the bootstrapping member, and members cannot diverge. Bootstrap
//! still checks that all members restored the same backup, because different files indicate an operator
//! error.
//!
//! That member also chooses the cluster's [first revision](super::first_revision), if the state has a
//! [`floor_file`]. The restored files, and so their hashes, do not depend on when they were written.
//!
//! If the member stops partway, it starts over. This is safe because no other member has seen its snapshot
//! yet.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use pontoon_archive::backup::RESTORED_LOG_INDEX;
use pontoon_store::state;
use pontoon_store::storage::ValuePointer;
use pontoon_store::threads;

use super::first_revision::RevisionFloor;
use crate::raft::apply::applied_meta::AppliedMeta;
use crate::raft::entry::{new_log_id, new_membership};
use crate::raft::membership::member_specs;
use crate::raft::replica::Replica;
use crate::raft::snapshot::SnapshotFile;
use crate::raft::{Node, Role, SnapshotMeta, StoredMembership, Vote};

/// The term of the snapshot.
const TERM: u64 = 1;
/// The nominal leader that sent the snapshot. No member has this id.
const LEADER: u64 = 0;

impl Replica {
    /// Bootstraps a cluster of these members with the state at `path`. Only the initial members
    /// ([`Role::Initial`]) vote. Fails unless the log is empty.
    pub async fn bootstrap_from_backup(
        &self,
        members: BTreeMap<u64, Node>,
        path: &Path,
    ) -> Result<(), String> {
        let path = path.to_path_buf();
        let snapshots = self.snapshots().clone();
        let cluster_id = self.identity().cluster_id();
        let now_ms = self.journal().now() as i64;
        let date = move |record, first_revision: Option<i64>| {
            state::with_parent(record, |parent| {
                parent.first_revision = first_revision.unwrap_or(parent.first_revision);
                let details = parent.details.get_or_insert_default();
                (details.restored_ms, details.restored_cluster_id) = (now_ms, cluster_id);
            })
        };
        // openraft makes this member a voter at the start of an install, but cannot persist a vote before its
        // end. With the load in between, the member would start one election after another.
        let loader = self.installer().loader().clone();
        let prepared = threads::spawn_blocking(move || {
            let meta = meta(members)?;
            let restored = snapshots.open_file(&path)?;
            let first_revision = read_floor(&path)?.map(|floor| floor.first_revision(now_ms));
            let first_revision = first_revision.transpose()?;
            if let Some(revision) = first_revision {
                tracing::info!(
                    revision,
                    "skipped the revisions that the old cluster may have used"
                );
            }
            let records = records(&restored, &meta, first_revision)?;
            let dated =
                records.map(|placed| placed.map(|(record, place)| (date(record, first_revision), place)));
            let loaded = loader.load_records(&restored, dated)?;
            snapshots.write_loaded(meta, loaded)
        });
        let prepared = prepared.await.map_err(|error| error.to_string())?;
        let snapshot = prepared.map_err(|error| format!("cannot use the restored state: {error}"))?;
        // Use a term above any in which this member voted while its log was empty.
        let held = self.log().vote().map_err(|error| error.to_string())?;
        let term = TERM.max(held.map_or(0, |vote| vote.leader_id.term + 1));
        let vote = Vote::new_committed(term, LEADER);
        let installed = self.raft().install_full_snapshot(vote, snapshot).await;
        installed.map_err(|fatal| fatal.to_string())?;
        // Do not wait an election timeout for a leader that does not exist.
        let campaign = self.raft().trigger().elect(false).await;
        campaign.map_err(|fatal| fatal.to_string())
    }
}

/// The file that has the [`RevisionFloor`] of the restored state at `path`, in decimal. Without it, the
/// cluster continues at the state's own revision.
pub fn floor_file(path: &Path) -> PathBuf {
    path.with_extension("floor")
}

fn read_floor(path: &Path) -> io::Result<Option<RevisionFloor>> {
    let file = floor_file(path);
    let text = match std::fs::read_to_string(&file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        text => text?,
    };
    let damaged = |_| io::Error::other(format!("{} is damaged: restore again", file.display()));
    Ok(Some(RevisionFloor(text.parse().map_err(damaged)?)))
}

fn meta(members: BTreeMap<u64, Node>) -> io::Result<SnapshotMeta> {
    let initial = members.iter().filter(|(_, node)| node.role == Role::Initial);
    let voters: BTreeSet<u64> = initial.map(|(id, _)| *id).collect();
    let membership = new_membership(vec![voters], members)?;
    let log_id = new_log_id(TERM, LEADER, RESTORED_LOG_INDEX);
    Ok(SnapshotMeta {
        last_log_id: Some(log_id),
        last_membership: StoredMembership::new(Some(log_id), membership),
    })
}

/// The restored records, with the log id of the snapshot, and a record for each member. With
/// `first_revision`, the state is compacted at that revision.
fn records(
    restored: &SnapshotFile,
    meta: &SnapshotMeta,
    first_revision: Option<i64>,
) -> io::Result<impl Iterator<Item = io::Result<(Bytes, Option<ValuePointer>)>> + use<>> {
    let applied_meta = AppliedMeta::new(meta.last_log_id, meta.last_membership.clone()).encode();
    let new_head = first_revision.and_then(|revision| {
        state::snapshot_records(revision, revision, Vec::new(), std::iter::empty()).next()
    });
    // The head is the first record.
    let rest = restored.placed_records()?.skip(usize::from(new_head.is_some()));
    let new_head = new_head.map(|head| head.map(|head| (head, None)));
    let state_records = new_head.into_iter().chain(rest).map(move |placed| {
        let (record, place) = placed?;
        let record = state::with_raft_meta(record, &applied_meta).map_err(io::Error::other)?;
        Ok((record, place))
    });
    let members = state::member_records(&member_specs(meta.last_membership.membership()));
    Ok(state_records.chain(members.into_iter().map(|record| Ok((record, None)))))
}
