//! Creates the parts of a replica. Each part receives only the handles that it uses, and depends only on
//! parts that are created before it. No part has access to the [`Replica`](super::Replica).

use std::sync::Arc;

use pontoon_store::state::Reader;
use pontoon_store::storage::wal::Wal;
use tokio::sync::watch;

use super::duplicates::DuplicateGuard;
use super::proposals::Proposals;
use super::rollback::RollbackGuard;
use super::snapshot_install::SnapshotInstaller;
use super::transfer::Transfers;
use crate::journal::Journal;
use crate::metrics::Metrics;
use crate::raft::apply::defragmenter::Defragmenter;
use crate::raft::apply::digests::Digests;
use crate::raft::apply::snapshot_loader::SnapshotLoader;
use crate::raft::fatal_error::FatalErrorSignal;
use crate::raft::identity::Identity;
use crate::raft::log::log_store::LogStore;
use crate::raft::network::Peers;
use crate::raft::proposals::batcher::ProposalBatcher;
use crate::raft::read_index::ReadIndexBatcher;
use crate::raft::recovery::open::Options;
use crate::raft::recovery::repair::{Agreement, LogScrubber, OnlineRepair, Provenance, Scrubber};
use crate::raft::recovery::rollback::RollbackCheck;
use crate::raft::resources::capacity::Capacity;
use crate::raft::resources::disk_space::{Disk, PeerDisks};
use crate::raft::resources::housekeeping::Housekeeping;
use crate::raft::snapshot::SnapshotStore;
use crate::raft::view::RaftView;
use crate::raft::{Raft, Timing};

/// The handles that the parts share.
pub(super) struct Handles {
    pub identity: Arc<Identity>,
    pub raft: Raft,
    pub view: RaftView,
    pub wal: Wal,
    pub log: LogStore,
    pub snapshots: Arc<SnapshotStore>,
    pub disk: Arc<Disk>,
    pub reader: Reader,
    pub applied: watch::Receiver<u64>,
    pub capacity: Arc<Capacity>,
    pub peers: Arc<Peers>,
    pub metrics: Arc<Metrics>,
    pub journal: Arc<Journal>,
    pub failure: FatalErrorSignal,
    pub timing: Timing,
}

pub(super) struct Parts {
    pub proposals: Proposals,
    pub read_indexes: ReadIndexBatcher,
    pub peer_disks: Arc<PeerDisks>,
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
    /// Starts only the two batchers, on the consensus runtime.
    pub fn new(
        handles: &Handles,
        options: &Options,
        defragmenter: Defragmenter,
        digests: Digests,
        check: RollbackCheck,
        loader: SnapshotLoader,
    ) -> Parts {
        let Handles {
            raft,
            view,
            wal,
            log,
            snapshots,
            disk,
            reader,
            applied,
            capacity,
            peers,
            metrics,
            journal,
            failure,
            ..
        } = handles;
        let (timing, budget) = (options.timing, options.engines.budget);
        let limits = capacity.clone();
        let batcher = ProposalBatcher::start(raft.clone(), &options.consensus, move || limits.max_effect());
        let read_indexes = {
            // Renewals and other members' reads need the rounds, so this member's clients must not delay
            // them.
            let _on_consensus = options.consensus.enter();
            ReadIndexBatcher::start(raft.clone(), peers.clone(), timing.patience())
        };
        let proposals = Proposals {
            me: options.identity.member_id(),
            view: view.clone(),
            log: log.clone(),
            applied: applied.clone(),
            batcher: batcher.clone(),
            space: Default::default(),
            disk: disk.clone(),
            metrics: metrics.clone(),
            timing,
        };
        let peer_disks = Arc::new(PeerDisks {
            raft: raft.clone(),
            log: log.clone(),
            disk: disk.clone(),
            peers: peers.clone(),
            timing,
        });
        let agreement = Arc::new(Agreement {
            provenance: Provenance::open(options, log.clone(), digests.clone()),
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
            defragmenter,
            metrics: metrics.clone(),
            peers: peers.clone(),
            disk: disk.clone(),
            peer_disks: peer_disks.clone(),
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
            disk: disk.clone(),
            reader: reader.clone(),
            applied: applied.clone(),
            peers: peers.clone(),
            journal: journal.clone(),
            agreement: agreement.clone(),
        });
        let log_scrubber = LogScrubber {
            raft: raft.clone(),
            wal: wal.clone(),
            snapshots: snapshots.clone(),
            disk: disk.clone(),
            applied: applied.clone(),
            metrics: metrics.clone(),
            journal: journal.clone(),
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
            disk: disk.clone(),
            peer_disks: peer_disks.clone(),
            loader,
            reader: reader.clone(),
            applied: applied.clone(),
            capacity: capacity.clone(),
            metrics: metrics.clone(),
            failure: failure.clone(),
            journal: journal.clone(),
            rollback: rollback.clone(),
            provenance: agreement.provenance.clone(),
            installing: Default::default(),
            needs_reload: Default::default(),
            obsolete_state: Default::default(),
        });
        let transfers = Arc::new(Transfers {
            raft: raft.clone(),
            view: view.clone(),
            batcher,
            applied: applied.clone(),
            peers: peers.clone(),
            journal: journal.clone(),
            timing,
            subscriber: Default::default(),
        });
        Parts {
            proposals,
            read_indexes,
            peer_disks,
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
