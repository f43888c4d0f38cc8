//! A member's runtime environment. The simulator substitutes its own.

use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use pontoon_store::state::{self, FEATURE_LEVEL};
use pontoon_store::storage::fs::{Fs, RealFs};
use pontoon_store::storage::wal::WalOptions;
use pontoon_store::storage::{DiskBudget, OpenTree, on_sled_crash, sled_trees};
use tokio::sync::watch;

use super::{Restart, restart_if_requested};
use crate::admission::Admission;
use crate::raft::log::purge;
use crate::raft::replica::Replica;
use crate::server::resources::cache_budget::CacheBudget;
use crate::server::resources::memory::MemoryLimit;
use crate::server::runtimes::ConsensusRuntime;
use crate::traces::Tracer;

/// The file system, threads and shutdown trigger of a member.
pub struct Environment {
    /// The file system for the log, the snapshots and the value files.
    pub fs: Arc<dyn Fs>,
    /// Opens the tree of an engine.
    pub open_tree: OpenTree,
    /// File sizes and disk reserves. If `None`, they are scaled to the volume and the quota.
    pub disk_budget: Option<DiskBudget>,
    /// Settings of the log, except its segment size.
    pub wal: WalOptions,
    /// The memory limit, and its shares.
    pub memory: MemoryLimit,
    /// The sizes of the store's caches and slices.
    pub store: state::Options,
    /// How much of the log is retained after a snapshot.
    pub purge_limits: purge::Limits,
    /// The highest feature level that this member supports.
    pub feature_level: u32,
    /// Runs votes, heartbeats and replication.
    pub consensus: ConsensusRuntime,
    /// The resources that clients share.
    pub admission: Arc<Admission>,
    /// Exports the spans of sampled requests.
    pub tracer: Option<Tracer>,
    /// Triggers shutdown. If `None`, process signals do.
    pub stop: Option<watch::Receiver<bool>>,
    /// Set if the previous run restarted to repair corruption.
    pub restart: Option<Restart>,
    /// Set once the replica is open, for external observers.
    pub replica: Arc<OnceLock<Replica>>,
}

impl Environment {
    /// The environment of a real process.
    pub fn of_process(memory: MemoryLimit) -> io::Result<Environment> {
        restart_after_sled_crash();
        let caches = CacheBudget::new(memory.plan().cache_bytes());
        Ok(Environment {
            fs: Arc::new(RealFs),
            open_tree: sled_trees(caches.engine),
            disk_budget: None,
            wal: WalOptions {
                cache_bytes: caches.log,
                ..WalOptions::default()
            },
            memory,
            store: caches.store,
            purge_limits: purge::Limits::default(),
            feature_level: FEATURE_LEVEL,
            consensus: ConsensusRuntime::start()?,
            admission: Arc::default(),
            tracer: None,
            stop: None,
            restart: Restart::of_process(),
            replica: Arc::default(),
        })
    }
}

/// Treats a panic in sled like other damage: the member restarts, and rebuilds its state. The run cannot shut
/// down first, so to the log and to the other members, this is a crash.
fn restart_after_sled_crash() {
    let started_at = Instant::now();
    on_sled_crash(move |damage| {
        tracing::error!(what = damage, "found damaged data");
        let previous = Restart::of_process();
        let restart = Restart::with_peer_urls(damage, Vec::new(), previous.as_ref(), started_at.elapsed());
        let error = restart_if_requested(restart);
        tracing::error!("{error:#}");
    });
}
