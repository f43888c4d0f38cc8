//! One running member: everything between the services ([`api`](crate::api), [`http`](crate::http)) and the
//! replicated state ([`raft`](crate::raft)).
//!
//! [`crate::lifecycle`] drives a member from startup to shutdown. [`Server`] is the handle that the services
//! use to authenticate a request, propose a write through the log, or make a read linearizable.
//!
//! * [`components`]: starts the modules below on an open replica
//! * [`runtimes`]: isolates votes and heartbeats from client requests, and short requests from long ones
//! * [`auth`]: resolves a token, password or certificate to a user
//! * [`audited`]: describes changes and reads for the audit log
//! * [`proposals`]: writes through the log, forwarded to the leader, and retried where that is safe
//! * [`read_barrier`]: linearizable reads
//! * [`lessor`]: lease expiry; [`leader_request`]: the retries of reads and lease queries
//! * [`watches`]: watch streams
//! * [`members`]: membership changes and member addresses
//! * [`maintenance`]: backups, automatic compaction, corruption checks
//! * [`resources`]: the storage quota, full-disk handling, fsync latency, file descriptors
//! * [`member_status`]: the state of this member, for the web page and the tools
//! * [`archives`]: the reports of archivers
//! * [`cluster_monitor`]: the state of all members
//! * [`activity`]: the heaviest clients and the charts, across all members

pub mod activity;
pub mod archives;
mod audited;
pub mod auth;
mod certificates;
pub mod cluster_monitor;
pub mod components;
pub mod credentials;
mod leader_request;
pub mod lessor;
mod log_positions;
pub mod maintenance;
pub mod member_status;
pub mod members;
pub mod proposals;
pub mod read_barrier;
pub mod resources;
pub mod runtimes;
mod single_cluster;
mod startup_status;
pub mod watches;

use std::sync::Arc;
use std::time::Duration;

use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::Member;
use pontoon_proto::pb::pontoon::command::command::Op;
use pontoon_proto::pb::pontoon::command::reply::Response;
use pontoon_store::state::Reader;
use pontoon_store::state::auth::{Auth, Principal};

use self::archives::Archives;
use self::auth::Authenticator;
pub use self::certificates::CertificatesInUse;
use self::cluster_monitor::ClusterMonitor;
use self::credentials::{Credentials, VerifiedUser};
use self::lessor::Lessor;
use self::maintenance::backup::Backups;
use self::member_status::StatusReporter;
use self::members::Members;
use self::proposals::{Limits, Proposer};
use self::read_barrier::ReadBarrier;
use self::resources::memory::MemoryLimit;
use self::resources::memory_plan::MemoryPlan;
use self::resources::quota::QuotaGuard;
use self::runtimes::LongWork;
pub use self::single_cluster::SingleCluster;
pub use self::startup_status::StartupStatus;
use self::watches::Watches;
use crate::admission::{Admission, Ticket};
use crate::audit::Prefixes;
use crate::config::EtcdVersion;
use crate::journal::Journal;
use crate::metrics::Metrics;
use crate::raft::replica::Replica;
use crate::tasks::erased;

/// The allowance that etcd adds to `--max-request-bytes` for gRPC overhead.
pub const GRPC_OVERHEAD_BYTES: usize = 512 * 1024;
/// Maximum attempts for a request while users and roles keep changing.
const MAX_AUTH_ATTEMPTS: usize = 5;
/// How long a refused login waits for this member to catch up. Without a quorum, the refusal then stands.
const LOGIN_CATCH_UP: Duration = Duration::from_secs(1);

/// The services' handle to a member. Cheap to clone.
#[derive(Clone)]
pub struct Server {
    replica: Replica,
    proposer: Proposer,
    barrier: ReadBarrier,
    watches: Watches,
    authenticator: Authenticator,
    members: Members,
    backups: Backups,
    lessor: Lessor,
    quota_guard: QuotaGuard,
    cluster_monitor: ClusterMonitor,
    status_reporter: StatusReporter,
    metrics: Arc<Metrics>,
    memory: MemoryLimit,
    certificates: CertificatesInUse,
    long_work: LongWork,
    admission: Arc<Admission>,
    audited_prefixes: Prefixes,
    single_cluster: SingleCluster,
    etcd_version: EtcdVersion,
    max_feature_level: Option<u32>,
    /// Each cleanup in progress holds a receiver.
    cleanups: tokio::sync::watch::Sender<()>,
}

impl Server {
    /// The Raft replica.
    pub fn replica(&self) -> &Replica {
        &self.replica
    }

    /// The etcd version that this member reports.
    pub fn etcd_version(&self) -> EtcdVersion {
        self.etcd_version
    }

    /// `--max-feature-level`.
    pub fn max_feature_level(&self) -> Option<u32> {
        self.max_feature_level
    }

    /// The readiness check of a pod.
    pub fn single_cluster(&self) -> &SingleCluster {
        &self.single_cluster
    }

    /// Reads the state that is applied on this member.
    pub fn reader(&self) -> &Reader {
        self.replica.reader()
    }

    /// The barrier that linearizable reads wait on.
    pub fn barrier(&self) -> &ReadBarrier {
        &self.barrier
    }

    /// Watch streams.
    pub fn watches(&self) -> &Watches {
        &self.watches
    }

    /// Runs long-running client requests.
    pub fn long_work(&self) -> &LongWork {
        &self.long_work
    }

    /// The resources that clients share.
    pub fn admission(&self) -> &Arc<Admission> {
        &self.admission
    }

    /// Membership changes.
    pub fn membership(&self) -> &Members {
        &self.members
    }

    /// Creates backups.
    pub fn backups(&self) -> &Backups {
        &self.backups
    }

    /// Measures the space for writes, and raises NOSPACE.
    pub fn quota_guard(&self) -> &QuotaGuard {
        &self.quota_guard
    }

    /// The state of all members, for the web page and `pontoon top`.
    pub fn cluster_monitor(&self) -> &ClusterMonitor {
        &self.cluster_monitor
    }

    /// The current memory limit, and its shares.
    pub fn memory_plan(&self) -> MemoryPlan {
        self.memory.plan()
    }

    /// Limits on proposals.
    pub fn limits(&self) -> Limits {
        self.proposer.limits()
    }

    /// The cluster's id.
    pub fn cluster_id(&self) -> u64 {
        self.replica.identity().cluster_id()
    }

    /// This member's id.
    pub fn member_id(&self) -> u64 {
        self.replica.identity().member_id()
    }

    pub fn status_reporter(&self) -> &StatusReporter {
        &self.status_reporter
    }

    pub fn archives(&self) -> &Arc<Archives> {
        &self.status_reporter.archives
    }

    pub fn journal(&self) -> &Journal {
        self.replica.journal()
    }

    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.metrics
    }

    pub fn certificates(&self) -> &CertificatesInUse {
        &self.certificates
    }

    /// Proposals in flight from this member.
    pub fn in_flight(&self) -> usize {
        self.proposer.in_flight()
    }

    /// Resolves credentials to users.
    pub fn authenticator(&self) -> &Authenticator {
        &self.authenticator
    }

    /// Writes through the log on behalf of the cluster itself: not subject to permissions.
    pub async fn propose(&self, op: Op) -> Result<Response, Error> {
        self.proposer.propose(op).await
    }

    /// Reads the local state if the caller is authorized. If users or roles change meanwhile, permissions are
    /// checked again, so that a caller never sees data written after its permission was revoked.
    pub async fn read_as<T, E: From<Error>>(
        &self,
        credentials: &Credentials,
        permit: impl Fn(&Auth, &Principal<'_>) -> Result<(), Error>,
        read: impl FnOnce(&Reader) -> Result<T, E>,
    ) -> Result<T, E> {
        let auth = self.authorize(credentials, &permit).await?;
        let response = read(self.reader());
        if !Arc::ptr_eq(&auth, &self.reader().auth()) {
            self.authorize(credentials, &permit).await?;
        }
        response
    }

    /// Checks a caller's permission against the current users and roles, and returns that auth state.
    async fn authorize(
        &self,
        credentials: &Credentials,
        permit: &impl Fn(&Auth, &Principal<'_>) -> Result<(), Error>,
    ) -> Result<Arc<Auth>, Error> {
        for _ in 0..MAX_AUTH_ATTEMPTS {
            let auth = self.reader().auth();
            let caller = self.authenticator.identify(credentials).await?;
            match permit(&auth, &caller.principal()) {
                Err(Error::AuthOldRevision) => {}
                permitted => return permitted.map(|()| auth),
            }
        }
        Err(Error::AuthOldRevision)
    }

    /// Refuses unauthenticated callers while authentication is enabled.
    pub async fn permit_user(&self, credentials: &Credentials) -> Result<(), Error> {
        self.read_as(credentials, Auth::permit_user, |_| Ok(())).await
    }

    /// Refuses callers without the root role while authentication is enabled.
    pub async fn permit_root(&self, credentials: &Credentials) -> Result<(), Error> {
        self.read_as(credentials, Auth::permit_root, |_| Ok(())).await
    }

    /// Verifies a password or a signed login, and returns a token.
    pub async fn authenticate(
        &self,
        credentials: &Credentials,
        name: &str,
        password: &str,
    ) -> Result<String, Error> {
        let ticket = &credentials.ticket;
        let log_in = || {
            self.authenticator
                .authenticate(ticket.account(), &self.proposer, name, password)
        };
        self.log_in_as(ticket, name, log_in).await
    }

    /// Verifies the password of a single request.
    pub async fn verify_password(
        &self,
        ticket: &Ticket,
        name: &str,
        password: &str,
    ) -> Result<VerifiedUser, Error> {
        let log_in = || {
            self.authenticator
                .verify_password(ticket.account(), name, password)
        };
        self.log_in_as(ticket, name, log_in).await
    }

    async fn log_in_as<T, F: Future<Output = Result<T, Error>>>(
        &self,
        ticket: &Ticket,
        name: &str,
        log_in: impl Fn() -> F,
    ) -> Result<T, Error> {
        let before = self.reader().auth();
        ticket.audit().claim_user(name, before.user(name).is_ok());
        let outcome = log_in().await;
        // This member may not have applied the user, the password or `auth enable` yet.
        if matches!(outcome, Err(Error::AuthNotEnabled | Error::AuthFailed)) {
            let _ = tokio::time::timeout(LOGIN_CATCH_UP, self.barrier.wait_linearizable()).await;
            if !Arc::ptr_eq(&before, &self.reader().auth()) {
                return log_in().await;
            }
        }
        outcome
    }

    /// Ends the keep-alive, watch and status streams, which would otherwise delay shutdown forever.
    pub fn close_streams(&self) {
        self.lessor.close();
        self.watches.close();
        self.cluster_monitor.close();
    }

    /// Cleans up after a request, in a task that a graceful shutdown waits for.
    pub fn spawn_cleanup(&self, cleanup: impl Future<Output = ()> + Send + 'static) {
        let in_progress = self.cleanups.subscribe();
        erased::spawn(async move {
            cleanup.await;
            drop(in_progress);
        });
    }

    pub async fn await_cleanups(&self) {
        self.cleanups.closed().await;
    }

    /// Stops this member after a local failure.
    pub fn fail(&self, reason: String) {
        self.replica.failure().report(reason);
    }

    /// The member list, by id.
    pub fn members(&self) -> Vec<Member> {
        members::list(&self.replica)
    }
}
