//! Assembles a member's components from the configuration.

use std::sync::Arc;

use anyhow::{Context, bail};
use pontoon_proto::pb::pontoon::command::SetMember;
use pontoon_proto::pb::pontoon::peer::LogId;
use pontoon_store::storage::fs::volume_bytes;
use pontoon_store::storage::wal::WalOptions;
use pontoon_store::storage::{DiskBudget, EngineDirs};

use super::bootstrap::BootstrapConfig;
use super::data_dir::{DataDir, RestoreOrigin, aside, force_new_cluster, voter_pools};
use super::environment::Environment;
use super::kubernetes::Pod;
use super::repair;
use crate::audit::Prefixes;
use crate::config::{self, Config};
use crate::journal::status::member::Resources;
use crate::journal::{Event, Journal};
use crate::metrics::Metrics;
use crate::port::listen::bind::Socket;
use crate::port::listen::certificates::Certificates;
use crate::raft::Timing;
use crate::raft::identity::Identity;
use crate::raft::network::Peers;
use crate::raft::peer_service::PeerInfo;
use crate::raft::recovery::open::Options;
use crate::raft::resources::disk_space::{DiskConfig, Policy};
use crate::server::auth::TokenStore;
use crate::server::auth::jwt::Jwt;
use crate::server::components::{Components, Inputs};
use crate::server::lessor::primary::LeaseClockHandle;
use crate::server::member_status::ResourceReport;
use crate::server::resources::instrumented_fs::InstrumentedFs;
use crate::server::resources::memory;
use crate::server::resources::quota::QuotaConfig;
use crate::server::{CertificatesInUse, StartupStatus};
use crate::traces::Traces;

/// Opens the replica, which replays its log, and starts the components that depend on it.
pub async fn start(
    config: &Config,
    data_dir: &DataDir,
    bootstrap: &BootstrapConfig,
    jwt: Option<Arc<Jwt>>,
    certificates: &Certificates,
    peer_sockets: &[Socket],
    environment: &Environment,
) -> anyhow::Result<Components> {
    let token_bytes = environment.memory.plan().token_bytes();
    let tokens = Arc::new(TokenStore::new(config.auth_token_ttl, token_bytes));
    let lease_clock = Arc::new(LeaseClockHandle::default());
    let journal = Arc::new(Journal::default());
    journal.set_member_names([(data_dir.member_id()?, config.name.clone())]);
    journal.record(Event::Started {
        name: config.name.clone(),
        version: env!("CARGO_PKG_VERSION").to_string(),
        left: data_dir.previous_exit(),
    });
    let options = replica_options(
        config,
        data_dir,
        certificates,
        &tokens,
        &lease_clock,
        journal,
        environment,
    )?;
    let opener = repair::Opener {
        data_dir,
        bootstrap,
        peer_sockets,
        restart: environment.restart.as_ref(),
        on_divergence: config.on_divergence,
    };
    let replica = opener
        .open(options)
        .await
        .with_context(|| format!("cannot open --data-dir {}", config.data_dir.display()))?;
    let level = replica.reader().feature_level();
    let known = environment.feature_level;
    if level > known {
        bail!(
            "the cluster has feature level {level}, but this version of pontoon supports up to {known}: \
                 start the version that ran before, or a newer one"
        );
    }
    if let Some(max_feature_level) = config.max_feature_level.filter(|max| *max < level) {
        tracing::warn!(
            feature_level = level,
            max_feature_level,
            "--max-feature-level cannot lower the cluster's level: to downgrade, restore a backup"
        );
    }
    data_dir.mark_opened()?;

    let in_use = certificates.in_use();
    let inputs = Inputs {
        admission: environment.admission.clone(),
        tokens,
        jwt,
        lease_clock,
        quota: quota_config(config, data_dir, environment),
        memory: environment.memory.clone(),
        certificates: in_use.clone(),
        resources: resource_report(config, data_dir, certificates, in_use, environment),
    };
    Components::start(config, replica, inputs)
}

fn replica_options(
    config: &Config,
    data_dir: &DataDir,
    certificates: &Certificates,
    tokens: &Arc<TokenStore>,
    lease_clock: &Arc<LeaseClockHandle>,
    journal: Arc<Journal>,
    environment: &Environment,
) -> anyhow::Result<Options> {
    let identity = Identity::new(
        data_dir.member_id()?,
        data_dir.cluster_id()?,
        Box::new(data_dir.persist_cluster_id()),
    )
    .with_cluster_keys(certificates.cluster_keys.clone());
    let traces = Traces::new(config, environment.tracer.clone());
    let metrics = Arc::new(Metrics::new(config.metrics_extensive).with_traces(traces));
    let tokens = tokens.clone();
    let memory = environment.memory.clone();
    let budget = disk_budget(config, data_dir, environment);
    Ok(Options {
        wal_dir: data_dir.join("wal"),
        has_log: data_dir.has_log(),
        snapshot_dir: data_dir.join("snapshots"),
        engines: EngineDirs {
            fs: environment.fs.clone(),
            dir: data_dir.join("state"),
            open_tree: environment.open_tree.clone(),
            budget,
            sizes: environment.store.sizes,
        },
        disk: DiskConfig {
            fs: environment.fs.clone(),
            data_dir: data_dir.path().to_path_buf(),
            wal_dir: data_dir.join("wal"),
            policy: Policy {
                budget,
                reserve: config.disk_reserve_bytes.unwrap_or(budget.reserve()),
            },
        },
        wal: WalOptions {
            segment_bytes: budget.segment_bytes,
            ..environment.wal.clone()
        },
        store: environment.store.clone(),
        stage_bytes: memory.plan().stage_bytes(),
        memory_pool: Arc::new(move || memory.plan().pool()),
        voter_pools: voter_pools::load(data_dir.path()),
        purge_limits: environment.purge_limits,
        fs: Arc::new(InstrumentedFs::new(
            environment.fs.clone(),
            data_dir.join("wal"),
            metrics.clone(),
            journal.clone(),
        )),
        trust_state: data_dir.trust_state(),
        verify_snapshot: false,
        timing: timing(config),
        leader_priority: config.leader_priority,
        consensus: environment.consensus.handle().clone(),
        peer_tls: certificates.to_peers.clone(),
        dial_overrides: config.dial_overrides.clone(),
        snapshot_count: config.snapshot_count,
        identity: Arc::new(identity),
        lease_sink: lease_clock.sink(),
        feature_level_sink: Arc::new(data_dir.raise_format()),
        token_sink: Arc::new(move |change| tokens.apply(change)),
        metrics,
        journal,
    })
}

/// The machine resources and settings reported in the member's status.
fn resource_report(
    config: &Config,
    data_dir: &DataDir,
    certificates: &Certificates,
    in_use: CertificatesInUse,
    environment: &Environment,
) -> ResourceReport {
    let space = quota_config(config, data_dir, environment);
    let cluster_keys = certificates.cluster_keys.clone();
    let audit_reads = Prefixes::new(&config.audit_reads).checksum();
    let max_feature_level = config.max_feature_level.unwrap_or(0);
    let auto_compaction = Some(config.auto_compaction.is_some());
    Arc::new(move || {
        let certificate = in_use.expiries().into_iter().min_by_key(|expiry| expiry.at);
        Resources {
            audit_reads,
            auto_compaction,
            max_feature_level,
            open_peer_port: cluster_keys.as_ref().and_then(|keys| keys.open_port()),
            quota: space.quota.unwrap_or(0),
            free_disk: space.free_bytes().ok(),
            memory: memory::resident(),
            memory_limit: Some(space.memory.plan().limit()).filter(|limit| *limit < memory::UNLIMITED),
            index_limit: Some(space.index_limit()),
            certificate_expires: certificate.as_ref().map(|expiry| expiry.at),
            expiring_certificate: certificate.map(|expiry| expiry.description()),
        }
    })
}

/// Connections to other members, for a member that has not opened Raft yet.
pub fn bootstrap_peers(
    config: &Config,
    data_dir: &DataDir,
    certificates: &Certificates,
) -> anyhow::Result<Peers> {
    let identity = Identity::new(data_dir.member_id()?, 0, Box::new(|_| Ok(())));
    Ok(Peers::new(
        Arc::new(identity.with_cluster_keys(certificates.cluster_keys.clone())),
        timing(config),
        certificates.to_peers.clone(),
        Arc::default(),
        Arc::default(),
    ))
}

fn timing(config: &Config) -> Timing {
    Timing {
        heartbeat: config.heartbeat_interval,
        election: config.election_timeout,
        is_adaptive: config.is_default_election_timeout,
    }
}

/// Sized for the smaller volume if the log is on a separate one.
fn disk_budget(config: &Config, data_dir: &DataDir, environment: &Environment) -> DiskBudget {
    environment.disk_budget.unwrap_or_else(|| {
        let dirs = [data_dir.path().to_path_buf(), data_dir.join("wal")];
        let volume = dirs.iter().filter_map(|dir| volume_bytes(dir)).min();
        DiskBudget::new(volume.unwrap_or(u64::MAX), config.quota_bytes)
    })
}

fn quota_config(config: &Config, data_dir: &DataDir, environment: &Environment) -> QuotaConfig {
    QuotaConfig {
        fs: environment.fs.clone(),
        quota: config.quota_bytes,
        memory: environment.memory.clone(),
        auto_recover: config.auto_recover_space,
        data_dir: data_dir.path().to_path_buf(),
    }
}

/// `--auth-token`: `None` for simple tokens.
pub fn jwt(config: &Config) -> anyhow::Result<Option<Arc<Jwt>>> {
    let options = config.auth_token.strip_prefix("jwt,");
    let jwt = options.map(Jwt::new).transpose();
    Ok(jwt.context("--auth-token")?.map(Arc::new))
}

/// This member's record, as it publishes it.
pub fn member_record(config: &Config, id: u64) -> SetMember {
    SetMember {
        id,
        name: config.name.clone(),
        peer_urls: config.initial_advertise_peer_urls.clone(),
        client_urls: config.advertise_client_urls.clone(),
    }
}

/// As in etcd, a restored member starts the cluster that it was restored for, whatever its settings are. Those may
/// be the defaults, or date from when the member first joined, as in kubeadm's manifests.
pub fn take_restored_cluster(config: &mut Config, data_dir: &DataDir) -> anyhow::Result<()> {
    let Some(origin) = data_dir.restore_origin() else {
        return Ok(());
    };
    let is_first_start = data_dir.cluster_id()? == 0;
    if !origin.initial_cluster.is_empty() && (is_first_start || config.is_default_cluster) {
        if is_first_start {
            tracing::info!(
                initial_cluster = origin.initial_cluster,
                "took the initial cluster from the restore, instead of the settings"
            );
        }
        config.initial_cluster = config::parse_initial_cluster_text(&origin.initial_cluster);
        config.initial_cluster_existing &= !is_first_start;
    }
    if !origin.token.is_empty() && (is_first_start || config.is_default_token) {
        config.initial_cluster_token = origin.token;
    }
    Ok(())
}

pub fn bootstrap_config(
    config: &Config,
    data_dir: &DataDir,
    feature_level: u32,
    status: StartupStatus,
    pod: Option<Arc<Pod>>,
) -> anyhow::Result<BootstrapConfig> {
    // A StatefulSet may be scaled while its pods start. Only its first pod is certain to be a member.
    let members = match &pod {
        Some(pod) => pod.voter_pods(1),
        None => config.initial_cluster.clone(),
    };
    let set_aside = aside::list(&config.data_dir)?.pop().filter(|_| pod.is_some());
    let earlier_cluster_id = set_aside.as_ref().map_or(0, |old| old.cluster_id);
    let earlier_last_entry = set_aside.and_then(|old| force_new_cluster::last_entry(&old.path));
    let peer_info = PeerInfo {
        name: config.name.clone(),
        peer_urls: config.initial_advertise_peer_urls.clone(),
        are_urls_guessed: config.are_peer_urls_guessed,
        token: config.initial_cluster_token.clone(),
        initial_cluster: config::initial_cluster_text(&members),
        restored: data_dir
            .restore_origin()
            .map(|origin| origin.hash)
            .unwrap_or_default(),
        feature_level: feature_level.min(config.max_feature_level.unwrap_or(u32::MAX)),
        expects_restore: config.restore_from.is_some(),
        earlier_cluster_id: Arc::new(earlier_cluster_id.into()),
        earlier_last_entry: earlier_last_entry.map(|(term, index)| LogId {
            term,
            leader: 0,
            index,
        }),
        is_leaving: Arc::default(),
    };
    let restored = data_dir.pending_restore();
    let existing_only = config.initial_cluster_existing || !config.join.is_empty();
    if let Some(origin) = data_dir
        .restore_origin()
        .filter(|_| data_dir.cluster_id().ok() == Some(0))
    {
        check_restored(&origin, &peer_info, restored.is_some())?;
    }
    Ok(BootstrapConfig {
        peer_info,
        members,
        pod,
        is_discovered: config.discovery.is_some(),
        peer_urls: config.initial_advertise_peer_urls.clone(),
        existing_only,
        founding_wait: config.founding_wait,
        join: config.join.clone(),
        join_token: config.join_token.clone(),
        is_read_replica: config.read_replica,
        restored,
        archive: config.restore_from.clone(),
        takeover: data_dir.takeover(),
        status,
    })
}

/// A restored member may only create the cluster that it was restored for.
fn check_restored(origin: &RestoreOrigin, me: &PeerInfo, has_snapshot: bool) -> anyhow::Result<()> {
    if !has_snapshot {
        bail!("--data-dir was restored from a backup, but restored.snapshot is gone: restore it again");
    }
    let is_for = |restored: &str, given: &str| restored.is_empty() || restored == given;
    if !is_for(&origin.initial_cluster, &me.initial_cluster) || !is_for(&origin.token, &me.token) {
        bail!(
            "--data-dir was restored with --initial-cluster {:?} and --initial-cluster-token {:?}: start it \
             with the same, or restore it again",
            origin.initial_cluster,
            origin.token
        );
    }
    Ok(())
}
