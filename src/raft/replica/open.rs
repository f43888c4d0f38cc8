//! Starts a replica: recovers its data, replays the log, starts openraft, and then the background tasks.

use std::sync::Arc;

use pontoon_store::progress::Progress;
use pontoon_store::state::Reader;
use pontoon_store::threads;
use tokio::sync::{Mutex, oneshot, watch};

use super::parts::{Handles, Parts};
use super::{Inner, Replica, supervisor};
use crate::raft::Raft;
use crate::raft::apply::state_machine::{StateMachine, StateMachineContext};
use crate::raft::fatal_error::{FatalErrorSignal, watch_core};
use crate::raft::leadership::Event;
use crate::raft::log::log_store::LogStore;
use crate::raft::network::{Network, Peers};
use crate::raft::recovery::open::{OpenError, Options, Recovered, recover};
use crate::raft::recovery::repair::online::fetch_during_replay;
use crate::raft::recovery::rollback::RollbackCheck;
use crate::raft::resources::capacity::Capacity;
use crate::raft::view::RaftView;
use crate::tasks::erased;

impl Replica {
    /// Recovers log and state from disk and starts Raft. With an empty log the member waits to be contacted.
    pub async fn open(options: Options) -> Result<Replica, OpenError> {
        let failure = FatalErrorSignal::default();
        let recovery = {
            let (options, failure) = (options.clone(), failure.clone());
            // Recovery time grows with the size of the state.
            threads::spawn_blocking(move || recover(&options, &failure))
        };
        let recovered = recovery
            .await
            .map_err(|error| OpenError::State(error.to_string()))??;
        let inner = Arc::new(assemble(&options, recovered, failure).await?);
        let replica = Replica { inner };
        let housekeeping = replica.housekeeping().clone();
        erased::spawn(watch_core(replica.raft().clone(), replica.failure().clone()));
        erased::spawn(housekeeping.run(options.snapshot_count, options.purge_limits));
        erased::spawn(replica.repair().clone().run());
        replica.health().handle(Event::Started);
        options.consensus.spawn(supervisor::run(replica.clone()));
        Ok(replica)
    }
}

/// Connects the state machine, openraft and the parts.
async fn assemble(
    options: &Options,
    recovered: Recovered,
    failure: FatalErrorSignal,
) -> Result<Inner, OpenError> {
    let Recovered {
        wal,
        log,
        snapshots,
        defragmenter,
        state,
        applied_meta,
    } = recovered;
    // Before openraft starts, because the check needs the log as it was on disk.
    let rollback = RollbackCheck::new(log.clone(), options.identity.run())?;
    let reader = state.reader();
    let (applied_tx, applied) = watch::channel(0);
    let (members_tx, members) = watch::channel(());
    let (closed_tx, closed) = oneshot::channel();
    let context = StateMachineContext {
        log: log.clone(),
        snapshots: snapshots.clone(),
        disk: options.disk.clone(),
        defragmenter: defragmenter.clone(),
        options: options.store.clone(),
        stage_bytes: options.stage_bytes,
        lease_sink: options.lease_sink.clone(),
        applied: applied_tx,
        digests: Default::default(),
        members: members_tx,
        change_feed: Default::default(),
        forwarded_proposals: Arc::default(),
        failure: failure.clone(),
        metrics: options.metrics.clone(),
        journal: options.journal.clone(),
        feature_level_sink: options.feature_level_sink.clone(),
        token_sink: options.token_sink.clone(),
        closed: closed_tx,
    };
    let digests = context.digests.clone();
    let change_feed = context.change_feed.clone();
    let forwarded_proposals = context.forwarded_proposals.clone();
    let state_machine = StateMachine::new(state, applied_meta, context);
    let loader = state_machine.loader();
    let disk = state_machine.disk();
    // The leader may send entries as soon as Raft has started.
    disk.measure();
    let peers = Arc::new(options.peers());
    let raft = start_raft(options, state_machine, log.clone(), &reader, &peers).await?;
    let capacity = Capacity::new(
        reader.clone(),
        options.memory_pool.clone(),
        options.voter_pools.clone(),
    );
    let handles = Handles {
        identity: options.identity.clone(),
        view: RaftView::new(options.identity.member_id(), raft.clone(), log.clone()),
        raft,
        wal,
        log,
        snapshots,
        disk,
        reader,
        applied,
        capacity: Arc::new(capacity),
        peers,
        metrics: options.metrics.clone(),
        journal: options.journal.clone(),
        failure,
        timing: options.timing,
    };
    Ok(Inner {
        parts: Parts::new(&handles, options, defragmenter, digests, rollback, loader),
        handles,
        members,
        change_feed,
        forwarded_proposals,
        leader_priority: options.leader_priority,
        state_closed: Mutex::new(Some(closed)),
    })
}

/// Applies the committed entries of the log, and starts openraft on the consensus runtime.
async fn start_raft(
    options: &Options,
    mut state_machine: StateMachine,
    log: LogStore,
    reader: &Reader,
    peers: &Arc<Peers>,
) -> Result<Raft, OpenError> {
    let config = options.timing.config();
    let config = Arc::new(config.map_err(|error| OpenError::Timing(error.to_string()))?);
    let _progress = Progress::start("replaying the log", 0);
    let (id, network) = (options.identity.member_id(), Network::new(peers.clone(), &log));
    let started = options.consensus.spawn(async move {
        state_machine.replay().await?;
        anyhow::Ok(Raft::new(id, config, network, log, state_machine).await?)
    });
    let started = tokio::select! {
        started = started => started,
        // An entry may need a damaged value, which only another member can supply.
        never = fetch_during_replay(reader, peers) => never,
    };
    let started = started.map_err(|error| OpenError::Raft(error.to_string()))?;
    started.map_err(|error| OpenError::Raft(reader.store().damage().unwrap_or_else(|| error.to_string())))
}
