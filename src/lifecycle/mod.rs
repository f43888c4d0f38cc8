//! The lifecycle of a member: open, bootstrap, serve, drain, close. Start reading at [`run`].
//!
//! This module connects a [`Server`] to its [ports](crate::port), so that `server` depends on none of the
//! services. In the order of a run:
//!
//! * [`environment`]: a member's file system, threads and shutdown trigger
//! * [`data_dir`]: the member's identity and files on disk; restore from a backup; `--force-new-cluster`
//! * [`decision`]: the rules for what a member does with that directory; [`startup_check`]: applies them at
//!   startup
//! * [`wiring`]: opens the replica and the server; [`repair`]: repairs corrupt files meanwhile
//! * [`peer_port`]: serves the other members; [`cluster_key`]: authenticates them
//! * [`bootstrap`]: how a member with an empty directory joins a cluster or creates one
//! * [`conflicts`]: keeps checking for a second cluster
//! * [`kubernetes`]: makes the membership follow the size of a StatefulSet
//! * [`background`]: the tasks of a serving member; [`service_manager`]: notifications for systemd
//! * [`triggers`]: detects when to shut down; [`shutdown`]: closes the member, and decides whether it restarts

mod background;
mod bootstrap;
mod cluster_key;
mod conflicts;
pub mod data_dir;
mod decision;
pub mod environment;
mod kubernetes;
mod peer_port;
mod repair;
mod rolled_back;
mod service_manager;
mod shutdown;
mod startup_check;
mod triggers;
mod wiring;

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, bail};
use pontoon_proto::message;
use pontoon_proto::pb::pontoon::command::MemberRecord;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::service::Routes;

use self::bootstrap::{BootstrapConfig, Outcome, dns_discovery};
use self::conflicts::ConflictMonitor;
use self::data_dir::{DataDir, etcd_takeover};
use self::environment::Environment;
use self::kubernetes::{Pod, monitor};
#[cfg(test)]
pub use self::repair::Reload;
pub use self::repair::{Restart, restart_if_requested};
use self::shutdown::Shutdown;
use self::shutdown::decision::is_state_trusted_after_failure;
use self::startup_check::CheckedDir;
pub use self::triggers::Removed;
use self::triggers::{ShutdownReason, ShutdownSignal, Signals};
use crate::config::Config;
use crate::journal::Event;
use crate::port::Ports;
use crate::port::listen::bind::{BoundListener, Socket, bind};
use crate::port::listen::certificates::Certificates;
use crate::raft::leadership::Leader;
use crate::raft::peer_service::PeerService;
use crate::raft::recovery::repair::DamageKind;
use crate::raft::replica::Replica;
use crate::server::auth::jwt::Jwt;
use crate::server::auth::root_password::RootPassword;
use crate::server::components::Components;
use crate::server::maintenance::corruption::{Check, Checker};
use crate::server::maintenance::feature_level;
use crate::server::members::addresses::{AdvertisedPeers, Exclusion, track_peers};
use crate::server::resources::fd_limit;
use crate::server::{Server, StartupStatus};
use crate::tasks::erased;

/// Runs a member until it is stopped. Returns an error if the member fails.
pub async fn run(mut config: Config, environment: Environment) -> anyhow::Result<()> {
    let started_at = Instant::now();
    fd_limit::raise_fd_limit();
    let Opened {
        dir: CheckedDir { data_dir, problem },
        jwt,
        root_password,
        pod,
        certificates,
        ports,
        peers,
        status,
        mut signals,
    } = open(&config, &environment).await?;
    if let Some(problem) = problem {
        tokio::select! {
            _ = startup_check::report_forever(&status, &problem) => {}
            () = signals.wait() => return Ok(()),
        }
    }

    let initial_cluster = config.initial_cluster.clone();
    let found = find_cluster(
        &mut config,
        &data_dir,
        environment.feature_level,
        status,
        pod,
        &certificates,
        &peers,
    );
    let bootstrap = tokio::select! {
        bootstrap = found => bootstrap?,
        () = signals.wait() => return Ok(()),
    };

    let Components {
        server,
        primary_lessor,
        lease_runtime,
        lease_expiry,
        membership_requests,
    } = tokio::select! {
        member = wiring::start(&config, &data_dir, &bootstrap, jwt, &certificates, &peers, &environment) => member?,
        // Rebuilding the state can be slow. An interrupted rebuild is repeated at the next start.
        () = signals.wait() => return Ok(()),
    };
    let replica = server.replica().clone();
    // This cannot fail, because each run has its own cell.
    let _ = environment.replica.set(replica.clone());
    let (stop, stopping) = watch::channel(false);
    let peer_service = PeerService::server(
        replica.clone(),
        bootstrap.peer_info.clone(),
        membership_requests,
        primary_lessor,
        lease_runtime.handle().clone(),
        Arc::new(server.status_reporter().clone()),
    );
    let conflicts = ConflictMonitor::new(&replica, &bootstrap, initial_cluster, &data_dir);
    cluster_key::close_if_key_is_missing(&replica);
    let consensus = environment.consensus.handle();
    peer_port::serve(&server, peer_service, &bootstrap, &peers, consensus, &stopping)?;
    // The port must close when its tasks stop.
    drop(peers);
    let key_keeper = erased::spawn(cluster_key::keeper::run(server.clone(), bootstrap.clone()));
    // Before this member announces or publishes its addresses.
    if let Some(original) = replica.duplicates().find_original(&bootstrap.peer_urls).await {
        bail!(message::member_copied(config.data_dir.display(), &original));
    }
    let triggers = ShutdownSignal {
        signals: signals.clone(),
        removed: track_removal(replica.clone(), &bootstrap, config.data_dir.clone()),
        replica: replica.clone(),
        pod: bootstrap.pod.clone(),
        peer_info: bootstrap.peer_info.clone(),
        monitor: start_monitor(&server, &bootstrap),
    };
    let first_steps = FirstSteps {
        root_password,
        conflicts,
    };

    let outcome = tokio::select! {
        outcome = serve(&config, &data_dir, server, &bootstrap, first_steps, ports, triggers) => outcome,
        reason = replica.failure().wait() => {
            replica.journal().record(Event::Failed { why: reason.clone() });
            if !is_state_trusted_after_failure(replica.repair().damage().map(|damage| damage.kind)) {
                data_dir.invalidate_state();
            }
            Err(anyhow::anyhow!(reason))
        }
    };
    let stop_tasks = || {
        stop.send_replace(true);
        lease_expiry.abort();
        key_keeper.abort();
    };
    let shutdown = Shutdown {
        config: &config,
        data_dir: &data_dir,
        replica: &replica,
        signals: &signals,
        restart: environment.restart.as_ref(),
        started_at,
    };
    shutdown.finish(outcome, stop_tasks).await
}

/// The resources that a member opens before it finds its cluster.
struct Opened {
    dir: CheckedDir,
    jwt: Option<Arc<Jwt>>,
    root_password: Option<RootPassword>,
    pod: Option<Arc<Pod>>,
    certificates: Certificates,
    ports: Ports,
    peers: Vec<Socket>,
    /// The startup status that the ports report.
    status: StartupStatus,
    signals: Signals,
}

/// Binds the sockets, then opens the data directory, so that a port conflict is detected before anything is
/// written.
async fn open(config: &Config, environment: &Environment) -> anyhow::Result<Opened> {
    let all = [
        &config.listen_client_urls[..],
        &config.listen_metrics_urls,
        &config.listen_peer_urls,
    ]
    .concat();
    let clients = bind(&config.listen_client_urls, "--listen-client-urls", &all).await?;
    let metrics = bind(&config.listen_metrics_urls, "--listen-metrics-urls", &all).await?;
    // A peer socket stays private, because it gives access to all data without authentication.
    clients.iter().chain(&metrics).for_each(BoundListener::share);
    let peers = bind(&config.listen_peer_urls, "--listen-peer-urls", &all).await?;
    let jwt = wiring::jwt(config)?;
    let root_password = config
        .root_password_file
        .as_deref()
        .map(RootPassword::read)
        .transpose()?
        .or(config.require_auth.then_some(RootPassword::NONE));
    let pod = Pod::new(config)?.map(Arc::new);
    let dir = startup_check::open(config, pod.as_ref())?;
    let cluster_keys = cluster_key::open(config, &dir.data_dir)?;
    let certificates = Certificates::open(config, &config.data_dir, cluster_keys)?;
    let status = StartupStatus::default();
    let encrypt = |sockets| BoundListener::encrypt(sockets, certificates.clients.as_ref());
    let ports = Ports::open(
        encrypt(clients)?,
        encrypt(metrics)?,
        config,
        status.clone(),
        &environment.admission,
    );
    Ok(Opened {
        dir,
        jwt,
        root_password,
        pod,
        ports,
        peers: certificates.secure_peer_port(peers)?,
        certificates,
        status,
        signals: match &environment.stop {
            Some(stop) => Signals(stop.clone()),
            None => Signals::of_process()?,
        },
    })
}

/// Looks up the members in DNS, and joins an existing cluster, if configured. A new cluster is created later,
/// by the replica.
async fn find_cluster(
    config: &mut Config,
    data_dir: &DataDir,
    feature_level: u32,
    status: StartupStatus,
    pod: Option<Arc<Pod>>,
    certificates: &Certificates,
    peer_sockets: &[Socket],
) -> anyhow::Result<BootstrapConfig> {
    etcd_takeover::override_settings(config, data_dir)?;
    if let Some(discovery) = &config.discovery {
        let is_member = data_dir.cluster_id()? != 0;
        config.initial_cluster = dns_discovery::members(discovery, is_member, &status).await;
    }
    wiring::take_restored_cluster(config, data_dir)?;
    let peers = wiring::bootstrap_peers(config, data_dir, certificates)?;
    if data_dir.cluster_id()? == 0 && data_dir.restore_origin().is_none() {
        // An archive that an earlier run extracted may be out of date.
        data_dir.discard_pending_restore()?;
    }
    let bootstrap = wiring::bootstrap_config(config, data_dir, feature_level, status, pod)?;
    if data_dir.cluster_id()? == 0 && bootstrap.only_joins() {
        let reason = "it is joining a cluster";
        let _serving =
            peer_port::serve_while_starting(Routes::default(), peers.identity(), None, peer_sockets, reason)?;
        if bootstrap.existing_only && bootstrap.restored.is_some() {
            return Err(bootstrap::refuse_to_join(&bootstrap, &peers).await);
        }
        bootstrap::join_existing(data_dir, &bootstrap, &peers).await?;
    }
    Ok(bootstrap)
}

/// Starts a pod's [`monitor`]. The pod is unready until its first survey.
fn start_monitor(server: &Server, bootstrap: &BootstrapConfig) -> JoinSet<ShutdownReason> {
    let mut task = JoinSet::new();
    if let Some(pod) = &bootstrap.pod {
        let pending = "the other pods have not been queried yet".to_string();
        server.single_cluster().set(Err(pending));
        task.spawn(monitor::run(pod.clone(), server.clone(), bootstrap.clone()));
    }
    task
}

/// Tracks the other members' addresses while the process runs. The channel signals this member's removal.
/// A member that turns out to be a copy fails.
fn track_removal(replica: Replica, bootstrap: &BootstrapConfig, data_dir: PathBuf) -> watch::Receiver<bool> {
    let own_addresses = AdvertisedPeers {
        peer_info: bootstrap.peer_info.clone(),
        known_peer_urls: bootstrap.known_peer_urls(),
        join: bootstrap.join.clone(),
    };
    let (removed_tx, removed) = watch::channel(false);
    erased::spawn(async move {
        match track_peers(&replica, &own_addresses).await {
            Exclusion::Removed => {
                removed_tx.send_replace(true);
            }
            Exclusion::CopyOf(original) => {
                let problem = message::member_copied(data_dir.display(), &original);
                replica.failure().report(problem);
                // A closed channel would count as a removal.
                removed_tx.closed().await;
            }
        }
    });
    removed
}

/// The work of a member that has entered its cluster, before it serves clients.
struct FirstSteps {
    root_password: Option<RootPassword>,
    conflicts: Option<ConflictMonitor>,
}

/// Serves clients once the member belongs to a cluster, until it is stopped and has finished their requests.
async fn serve(
    config: &Config,
    data_dir: &DataDir,
    server: Server,
    bootstrap: &BootstrapConfig,
    first_steps: FirstSteps,
    ports: Ports,
    mut triggers: ShutdownSignal,
) -> anyhow::Result<ShutdownReason> {
    let FirstSteps {
        root_password,
        mut conflicts,
    } = first_steps;
    let enter_cluster = async {
        let outcome = bootstrap::join_or_bootstrap(server.replica(), bootstrap, data_dir).await?;
        if matches!(outcome, Outcome::Member) {
            prepare_to_serve(config, data_dir, &server, bootstrap, root_password).await?;
            if let Some(conflicts) = &mut conflicts {
                conflicts.wait_until_clear().await;
            }
            data_dir.forget_former_peers();
        }
        anyhow::Ok(outcome)
    };
    tokio::select! {
        outcome = enter_cluster => if matches!(outcome?, Outcome::Recover) {
            return Ok(ShutdownReason::Recover);
        },
        // A member that is catching up must not fill its disk.
        () = server.quota_guard().clone().measure() => unreachable!("the task runs until it is aborted"),
        reason = triggers.wait() => return Ok(reason),
    }
    let mut background = background::start(config, &server, bootstrap);
    background.extend(conflicts.map(|conflicts| erased::spawn(conflicts.run())));
    let inherited = server.reader().parent().unwrap_or_default().archive_locations;
    let store_locations =
        data_dir::archive_locations::load(data_dir.path(), server.archives().clone(), inherited);
    background.push(erased::spawn(store_locations));
    let store_pools =
        data_dir::voter_pools::store(data_dir.path().into(), server.replica().capacity().voter_pools());
    background.push(erased::spawn(store_pools));
    server
        .archives()
        .serving_since_ms
        .get_or_init(pontoon_archive::now_ms);
    ports.serve(&server, config)?;
    server.journal().record(Event::Serving {});
    background.extend(service_manager::ready());

    let reason = triggers.wait().await;
    match &reason {
        ShutdownReason::Signal | ShutdownReason::Recover | ShutdownReason::Superseded => {
            service_manager::stopping();
        }
        ShutdownReason::Removed => {
            tracing::warn!("this member was removed from the cluster");
            service_manager::stopping();
        }
        // The process keeps running, so systemd must not wait for it to exit.
        ShutdownReason::Damaged(damage) if damage.kind == DamageKind::Divergence => {
            repair::record_divergence(data_dir.path(), server.replica().agreement())?;
        }
        ShutdownReason::Damaged(damage) => {
            let what = damage.what.clone();
            server.journal().record(Event::Damaged { what });
        }
    }
    server.journal().record(Event::Stopping {});
    background.iter().for_each(tokio::task::JoinHandle::abort);
    shutdown::drain(&server, ports).await;
    Ok(reason)
}

/// Finishes the first start of a member that is in its cluster, and verifies that it may serve.
async fn prepare_to_serve(
    config: &Config,
    data_dir: &DataDir,
    server: &Server,
    bootstrap: &BootstrapConfig,
    root_password: Option<RootPassword>,
) -> anyhow::Result<()> {
    if bootstrap.pod.is_none() && config.read_replica != server.replica().is_read_replica() {
        tracing::warn!(
            is_read_replica = server.replica().is_read_replica(),
            "ignored --read-replica, because a member keeps the role with which it joined; to change it, \
             remove the member and move its --data-dir aside"
        );
    }
    data_dir
        .discard_pending_restore()
        .context("cannot remove the restored state, which is no longer needed")?;
    let own = wiring::member_record(config, server.member_id());
    let is_published = |record: &MemberRecord| record.id == own.id && !record.told_peer_urls.is_empty();
    if !server.reader().members().iter().any(is_published) {
        // On the first start, publish before serving, so that clients that reach this member find it in the
        // member list.
        background::publish(server.clone(), own, bootstrap.peer_info.are_urls_guessed).await;
        feature_level::raise_at_first_start(server, &bootstrap.peer_info).await;
        cluster_key::wait_until_closed(server.replica()).await;
    }
    if let Some(password) = root_password {
        password.enable_authentication(server).await;
    }
    if let Some(warning) = server.reader().restore_warning(pontoon_archive::now_ms()) {
        tracing::warn!("{warning}: check that no newer archive or backup exists");
    }
    let checker = |check| Checker::new(server.clone(), check, config.on_divergence);
    if config.initial_corrupt_check {
        checker(Check::Checksum).check_once().await;
    }
    // Clients do not resume a watch that ends with "no leader", so wait for a leader. Without a quorum, local
    // reads are still served.
    let replica = server.replica();
    let leader = replica
        .health()
        .wait_for(|state| matches!(state.leader, Leader::Established(_)));
    let _ = tokio::time::timeout(2 * replica.timing().patience(), leader).await;
    checker(Check::Digest).check_once().await;
    Ok(())
}
