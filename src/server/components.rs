//! Starts the components of a [`Server`] on an open replica.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinHandle;

use super::auth::jwt::Jwt;
use super::auth::{AuthSettings, Authenticator, TokenStore};
use super::cluster_monitor::ClusterMonitor;
use super::lessor::Lessor;
use super::lessor::primary::{LeaseClockHandle, PrimaryLessor};
use super::maintenance::backup::Backups;
use super::member_status::{ResourceReport, StatusReporter};
use super::members::manager::MembershipManager;
use super::members::{self, Members, Rules};
use super::proposals::window::WINDOW_BYTES;
use super::proposals::{Limits, Proposer};
use super::read_barrier::ReadBarrier;
use super::resources::memory::MemoryLimit;
use super::resources::quota::{QuotaConfig, QuotaGuard};
use super::runtimes::{LeaseRuntime, LongWork};
use super::watches::{self, Watches};
use super::{CertificatesInUse, GRPC_OVERHEAD_BYTES, Server, SingleCluster};
use crate::admission::{Admission, Resource};
use crate::audit::Prefixes;
use crate::config::Config;
use crate::raft::peer_service::MembershipRequest;
use crate::raft::replica::Replica;
use crate::tasks::erased;

/// The parts of a server that exist before its replica is open.
pub struct Inputs {
    pub admission: Arc<Admission>,
    /// Simple tokens, which the replica updates as it applies entries.
    pub tokens: Arc<TokenStore>,
    /// `None` for simple tokens.
    pub jwt: Option<Arc<Jwt>>,
    /// Receives the replica's lease changes.
    pub lease_clock: Arc<LeaseClockHandle>,
    pub quota: QuotaConfig,
    pub memory: MemoryLimit,
    pub certificates: CertificatesInUse,
    pub resources: ResourceReport,
}

/// A member whose replica is open. It can serve its peers, and clients once it belongs to a cluster.
pub struct Components {
    pub server: Server,
    pub primary_lessor: Arc<PrimaryLessor>,
    /// Must be kept for as long as the member runs.
    pub lease_runtime: LeaseRuntime,
    /// Revokes expired leases while this member is the leader.
    pub lease_expiry: JoinHandle<()>,
    /// Membership change requests from other members.
    pub membership_requests: mpsc::Sender<MembershipRequest>,
}

impl Components {
    /// Spawns the tasks that run for as long as the replica is open.
    pub fn start(config: &Config, replica: Replica, inputs: Inputs) -> anyhow::Result<Components> {
        let metrics = replica.metrics().clone();
        let primary_lessor = Arc::new(PrimaryLessor::new(
            replica.clone(),
            inputs.lease_clock,
            config.lease_checkpoint_interval,
        ));
        let lease_runtime = LeaseRuntime::start().context("cannot start a thread")?;
        let lease_expiry = lease_runtime.handle().spawn(primary_lessor.clone().run());
        let timeout = Duration::from_secs(5) + 2 * config.election_timeout;
        let barrier = ReadBarrier::new(replica.clone(), timeout, metrics.clone());
        let (membership_requests, queue) = members::request_queue();
        let rules = membership_rules(config, timeout);
        erased::spawn(MembershipManager::new(replica.clone(), barrier.clone(), rules).run(queue));
        inputs.admission.pool(Resource::Writes).set_capacity(WINDOW_BYTES);
        Authenticator::limit_hashing(&inputs.admission);
        let proposer = Proposer::new(replica.clone(), proposal_limits(config, timeout), metrics.clone());
        let quota_guard = QuotaGuard::new(replica.clone(), proposer.clone(), barrier.clone(), inputs.quota);
        if config.client_cert_auth {
            inputs.certificates.limit_to_users(replica.reader());
        }
        let status_reporter = StatusReporter {
            replica: replica.clone(),
            archives: Arc::default(),
            resources: inputs.resources,
            client_sockets: Arc::default(),
        };
        let server = Server {
            lessor: Lessor::new(replica.clone(), primary_lessor.clone(), &lease_runtime, timeout),
            proposer,
            barrier: barrier.clone(),
            authenticator: Authenticator::new(
                &replica,
                barrier,
                inputs.tokens,
                inputs.jwt,
                AuthSettings {
                    bcrypt_cost: config.bcrypt_cost,
                    by_certificate: config.client_cert_auth,
                    token_bytes: inputs.memory.plan().token_bytes() as u64,
                },
                timeout,
            ),
            members: Members::new(replica.clone(), membership_requests.clone(), timeout),
            backups: Backups::new(
                replica.clone(),
                quota_guard.clone(),
                status_reporter.archives.clone(),
            ),
            quota_guard,
            watches: watches(config, &replica),
            cluster_monitor: ClusterMonitor::start(status_reporter.clone()),
            status_reporter,
            metrics,
            memory: inputs.memory,
            certificates: inputs.certificates,
            long_work: LongWork::start(config.bulk_read_cpu_percent, &inputs.admission)
                .context("cannot start a thread")?,
            admission: inputs.admission,
            audited_prefixes: Prefixes::new(&config.audit_reads),
            single_cluster: SingleCluster::default(),
            etcd_version: config.http.etcd_version,
            max_feature_level: config.max_feature_level,
            cleanups: tokio::sync::watch::Sender::default(),
            replica,
        };
        Ok(Components {
            server,
            primary_lessor,
            lease_runtime,
            lease_expiry,
            membership_requests,
        })
    }
}

fn membership_rules(config: &Config, timeout: Duration) -> Rules {
    Rules {
        strict: config.strict_reconfig_check,
        max_learners: config.max_learners,
        max_read_replicas: config.max_read_replicas,
        timeout,
    }
}

fn proposal_limits(config: &Config, timeout: Duration) -> Limits {
    Limits {
        request_bytes: config.max_request_bytes,
        txn_ops: config.max_txn_ops,
        in_flight: match config.max_in_flight {
            0 => Semaphore::MAX_PERMITS,
            limit => limit.min(Semaphore::MAX_PERMITS),
        },
        timeout,
    }
}

fn watches(config: &Config, replica: &Replica) -> Watches {
    let options = watches::hub::Options {
        progress_interval: config.watch_progress_notify_interval,
        fragment_bytes: config.max_request_bytes + GRPC_OVERHEAD_BYTES,
    };
    Watches::start(
        replica.reader().clone(),
        replica.change_feed().clone(),
        replica.failure().clone(),
        replica.metrics().clone(),
        options,
    )
}
