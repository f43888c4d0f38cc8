//! This member's NOSPACE alarm, and whether the member raised it itself.
//!
//! An operator can activate the same alarm to make the cluster read-only, and it must then stay. The alarm
//! does not record its author, so the member keeps a claim in the file `nospace`. The file is created before
//! the alarm is proposed, and gets the applied index once the alarm is active. The member follows the log
//! from there. Any later activation is an operator's, and ends the claim.
//!
//! The claim survives a snapshot from the leader, and holds while a full disk keeps the member behind,
//! although both may hide such an activation. Otherwise the alarm would outlast the shortage, and stop all
//! writes until an operator disarms it.
//!
//! If the file cannot be written or is lost, the claim ends at the next restart, and the alarm stays until it
//! is disarmed.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::alarm_request::AlarmAction;
use pontoon_proto::pb::etcdserverpb::{AlarmMember, AlarmRequest, AlarmType};
use pontoon_proto::pb::pontoon::command::Command;
use pontoon_proto::pb::pontoon::command::command::Op;
use pontoon_store::storage::fs::Fs;
use pontoon_store::threads;
use prost::Message;
use tokio::time::Instant;

use super::policy::Ownership;
use crate::journal::Event;
use crate::raft::replica::Replica;
use crate::raft::{Entry, EntryPayload};
use crate::server::proposals::Proposer;
use crate::server::read_barrier::ReadBarrier;

const FILE: &str = "nospace";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Claim {
    Proposed,
    /// Up to this log index, the member has found no other activation of the alarm.
    Applied(u64),
}

pub(super) struct OwnAlarm {
    replica: Replica,
    proposer: Proposer,
    barrier: ReadBarrier,
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    claim: Option<Claim>,
}

impl OwnAlarm {
    pub fn new(
        replica: Replica,
        proposer: Proposer,
        barrier: ReadBarrier,
        fs: Arc<dyn Fs>,
        dir: &Path,
    ) -> OwnAlarm {
        OwnAlarm {
            claim: read_claim(&*fs, dir),
            replica,
            proposer,
            barrier,
            fs,
            dir: dir.to_path_buf(),
        }
    }

    pub async fn raise(&mut self) -> Result<(), Error> {
        self.set_claim(Some(Claim::Proposed)).await;
        let op = Op::Alarm(request(&self.replica, AlarmAction::Activate));
        self.proposer.propose(op).await?;
        self.record("raised its NOSPACE alarm");
        self.ownership().await.map(drop)
    }

    /// The caller has just checked [`OwnAlarm::ownership`].
    pub async fn clear(&mut self) -> Result<(), Error> {
        let op = Op::Alarm(request(&self.replica, AlarmAction::Deactivate));
        if self.may_lack_room_to_catch_up() {
            self.proposer.propose_without_applying(op).await?;
        } else {
            self.proposer.propose(op).await?;
        }
        self.record("cleared its NOSPACE alarm");
        self.replica
            .metrics()
            .nospace_cleared
            .store(Some(Arc::new(Instant::now())));
        self.set_claim(None).await;
        Ok(())
    }

    /// Checks the claim against the log.
    pub async fn ownership(&mut self) -> Result<Ownership, Error> {
        let Some(claim) = self.claim else {
            return Ok(Ownership::None);
        };
        match self.barrier.wait_linearizable().await {
            Err(_) if self.may_lack_room_to_catch_up() && self.replica.health().has_leader() => {
                return Ok(Ownership::Stale);
            }
            caught_up => caught_up?,
        }
        let applied = *self.replica.applied().borrow();
        let is_own = is_active(&self.replica)
            && match claim {
                Claim::Proposed => true,
                Claim::Applied(index) => {
                    let replica = self.replica.clone();
                    let search = threads::spawn_blocking(move || has_no_activation(&replica, index, applied));
                    search
                        .await
                        .map_err(|_| Error::Stopped)?
                        .map_err(|_| Error::Repairing)?
                }
            };
        let claim = is_own.then_some(Claim::Applied(applied));
        self.set_claim(claim).await;
        Ok(if is_own {
            Ownership::Confirmed
        } else {
            Ownership::None
        })
    }

    fn may_lack_room_to_catch_up(&self) -> bool {
        !self.replica.is_leader() && self.replica.disk().is_low()
    }

    fn record(&self, what: &str) {
        self.replica.journal().record(Event::Space {
            what: what.to_string(),
        });
    }

    async fn set_claim(&mut self, claim: Option<Claim>) {
        if std::mem::replace(&mut self.claim, claim) == claim {
            return;
        }
        let fs = self.fs.clone();
        let dir = self.dir.clone();
        if let Ok(Err(error)) = threads::spawn_blocking(move || write_claim(&*fs, &dir, claim)).await {
            tracing::warn!(%error, file = FILE, "cannot record the cause of the NOSPACE alarm");
        }
    }
}

/// Whether no entry in `after + 1..=upto` that is still in the log activates this member's alarm.
fn has_no_activation(replica: &Replica, mut after: u64, upto: u64) -> io::Result<bool> {
    let activation = Some(Op::Alarm(request(replica, AlarmAction::Activate)));
    let activates = |entry: &Entry| match &entry.payload {
        EntryPayload::Normal(command) => {
            Command::decode(command.0.clone()).is_ok_and(|command| command.op == activation)
        }
        _ => false,
    };
    while after < upto {
        let entries = replica.log().entries(after + 1, upto + 1)?;
        if entries.iter().any(activates) {
            return Ok(false);
        }
        after = entries.last().map_or(upto, |last| last.log_id.index);
    }
    Ok(true)
}

/// Whether NOSPACE is active for this member, regardless of who raised it.
pub(super) fn is_active(replica: &Replica) -> bool {
    replica.reader().alarms().contains(&AlarmMember {
        member_id: replica.identity().member_id(),
        alarm: AlarmType::Nospace as i32,
    })
}

fn request(replica: &Replica, action: AlarmAction) -> AlarmRequest {
    AlarmRequest {
        action: action as i32,
        member_id: replica.identity().member_id(),
        alarm: AlarmType::Nospace as i32,
    }
}

fn read_claim(fs: &dyn Fs, dir: &Path) -> Option<Claim> {
    let file = fs.open(&dir.join(FILE)).ok()?;
    if file.length().ok()? == 0 {
        return Some(Claim::Proposed);
    }
    let index = file.read_at(0, size_of::<u64>()).ok()?;
    Some(Claim::Applied(u64::from_le_bytes(*index.first_chunk()?)))
}

fn write_claim(fs: &dyn Fs, dir: &Path, claim: Option<Claim>) -> io::Result<()> {
    let path = dir.join(FILE);
    if let Some(Claim::Applied(index)) = claim {
        let file = fs.open(&path)?;
        file.write_at(0, &index.to_le_bytes())?;
        return file.sync_data();
    }
    match fs.remove(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        removed => removed?,
    }
    if claim.is_some() {
        fs.create(&path)?;
    }
    // After a power loss, an old claim could otherwise apply to an operator's alarm.
    fs.sync_dir(dir)
}

#[cfg(test)]
mod tests {
    use pontoon_store::storage::fs::RealFs;

    use super::*;

    #[test]
    fn claims_survive_a_restart_and_keep_their_format() {
        let dir = tempfile::tempdir().unwrap();
        let applied = Some(Claim::Applied(258));
        for claim in [Some(Claim::Proposed), applied, Some(Claim::Proposed), None] {
            write_claim(&RealFs, dir.path(), claim).unwrap();
            assert_eq!(read_claim(&RealFs, dir.path()), claim);
        }
        let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/nospace");
        std::fs::copy(fixture, dir.path().join(FILE)).unwrap();
        assert_eq!(read_claim(&RealFs, dir.path()), applied);
    }
}
