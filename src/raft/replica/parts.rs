//! Creates the parts of a replica. Each part receives only the handles that it uses, and depends only on
//! parts that are created before it. No part has access to the [`Replica`](super::Replica).

use std::sync::Arc;

use pontoon_store::state::Reader;
use pontoon_store::storage::DiskBudget;
use pontoon_store::storage::wal::Wal;
use tokio::sync::watch;

use super::duplicates::DuplicateGuard;
use super::rollback::RollbackGuard;
use super::snapshot_install::SnapshotInstaller;
use super::transfer::Transfers;
use crate::metrics::Metrics;
use crate::raft::apply::defragmenter::Defragmenter;
use crate::raft::apply::digests::Digests;
use crate::raft::apply::snapshot_loader::SnapshotLoader;
use crate::raft::capacity::Capacity;
use crate::raft::disk_space::Headroom;
use crate::raft::fatal_error::FatalErrorSignal;
use crate::raft::housekeeping::Housekeeping;
use crate::raft::log::log_store::LogStore;
use crate::raft::network::Peers;
use crate::raft::proposals::batcher::ProposalBatcher;
use crate::raft::repair::{Agreement, LogScrubber, OnlineRepair, Scrubber};
use crate::raft::rollback::RollbackCheck;
use crate::raft::snapshot::SnapshotStore;
use crate::raft::view::RaftView;
use crate::raft::{Raft, Timing};

/// The handles that are distributed to the parts.
pub(super) struct Handles<'a> {
    pub raft: &'a Raft,
    pub view: &'a RaftView,
    pub wal: &'a Wal,
    pub log: &'a LogStore,
    pub snapshots: &'a Arc<SnapshotStore>,
    pub reader: &'a Reader,
    pub applied: &'a watch::Receiver<u64>,
    pub defragmenter: &'a Defragmenter,
    pub batcher: &'a ProposalBatcher,
    pub capacity: &'a Arc<Capacity>,
    pub peers: &'a Arc<Peers>,
    pub metrics: &'a Arc<Metrics>,
    pub failure: &'a FatalErrorSignal,
    pub timing: Timing,
    pub budget: DiskBudget,
    pub digests: Digests,
    pub check: RollbackCheck,
    pub loader: SnapshotLoader,
}

pub(super) struct Parts {
    pub headroom: Arc<Headroom>,
    pub agreement: Arc<Agreement>,
    pub rollback: Arc<RollbackGuard>,
    pub duplicates: Arc<DuplicateGuard>,
    pub housekeeping: Arc<Housekeeping>,
    pub repair: Arc<OnlineRepair>,
    pub scrubber: Arc<Scrubber>,
    pub installer: Arc<SnapshotInstaller>,
    pub transfers: Arc<Transfers>,
}

impl Parts {
    /// Starts no task.
    pub fn new(handles: Handles) -> Parts {
        let Handles {
            raft,
            view,
            wal,
            log,
            snapshots,
            reader,
            applied,
            defragmenter,
            batcher,
            capacity,
            peers,
            metrics,
            failure,
            timing,
            budget,
            digests,
            check,
            loader,
        } = handles;
        let headroom = Arc::new(Headroom {
            raft: raft.clone(),
            wal: wal.clone(),
            log: log.clone(),
            applied: applied.clone(),
            peers: peers.clone(),
            timing,
            budget,
            level: Default::default(),
            free: Default::default(),
        });
        let agreement = Arc::new(Agreement {
            digests,
            log: log.clone(),
            reader: reader.clone(),
            applied: applied.clone(),
            peers: peers.clone(),
            metrics: metrics.clone(),
            failure: failure.clone(),
            mismatches: Default::default(),
            divergence: Default::default(),
        });
        let rollback = Arc::new(RollbackGuard {
            check,
            view: view.clone(),
            peers: peers.clone(),
            failure: failure.clone(),
        });
        let duplicates = Arc::new(DuplicateGuard {
            view: view.clone(),
            reader: reader.clone(),
            peers: peers.clone(),
        });
        let housekeeping = Arc::new(Housekeeping {
            raft: raft.clone(),
            view: view.clone(),
            wal: wal.clone(),
            snapshots: snapshots.clone(),
            reader: reader.clone(),
            applied: applied.clone(),
            defragmenter: defragmenter.clone(),
            peers: peers.clone(),
            headroom: headroom.clone(),
            budget,
            released: tokio::sync::watch::Sender::default(),
            reclaim: Default::default(),
        });
        let repair = Arc::new(OnlineRepair {
            raft: raft.clone(),
            view: view.clone(),
            wal: wal.clone(),
            log: log.clone(),
            snapshots: snapshots.clone(),
            reader: reader.clone(),
            applied: applied.clone(),
            peers: peers.clone(),
            metrics: metrics.clone(),
            agreement: agreement.clone(),
        });
        let log_scrubber = LogScrubber {
            raft: raft.clone(),
            wal: wal.clone(),
            snapshots: snapshots.clone(),
            reader: reader.clone(),
            applied: applied.clone(),
            metrics: metrics.clone(),
            housekeeping: housekeeping.clone(),
        };
        let scrubber = Arc::new(Scrubber {
            snapshots: snapshots.clone(),
            reader: reader.clone(),
            metrics: metrics.clone(),
            log_scrubber,
        });
        let installer = Arc::new(SnapshotInstaller {
            raft: raft.clone(),
            log: log.clone(),
            snapshots: snapshots.clone(),
            loader,
            reader: reader.clone(),
            applied: applied.clone(),
            capacity: capacity.clone(),
            metrics: metrics.clone(),
            failure: failure.clone(),
            rollback: rollback.clone(),
            installing: Default::default(),
            needs_reload: Default::default(),
        });
        let transfers = Arc::new(Transfers {
            raft: raft.clone(),
            view: view.clone(),
            batcher: batcher.clone(),
            applied: applied.clone(),
            peers: peers.clone(),
            metrics: metrics.clone(),
            timing,
            subscriber: Default::default(),
        });
        Parts {
            headroom,
            agreement,
            rollback,
            duplicates,
            housekeeping,
            repair,
            scrubber,
            installer,
            transfers,
        }
    }
}
