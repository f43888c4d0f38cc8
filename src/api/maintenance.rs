//! The Maintenance service: status, alarms, checksums, defragmentation and backups of one member, and
//! leadership transfer.

use std::pin::Pin;
use std::time::{Duration, Instant};

use futures::Stream;
use pontoon_proto::error::Error;
use pontoon_proto::message;
use pontoon_proto::pb::etcdserverpb::alarm_request::AlarmAction;
use pontoon_proto::pb::etcdserverpb::downgrade_request::DowngradeAction;
use pontoon_proto::pb::etcdserverpb::maintenance_server::Maintenance as Service;
use pontoon_proto::pb::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, DefragmentRequest, DefragmentResponse, DowngradeInfo,
    DowngradeRequest, DowngradeResponse, HashKvRequest, HashKvResponse, HashRequest, HashResponse,
    MoveLeaderRequest, MoveLeaderResponse, ResponseHeader, SnapshotRequest, SnapshotResponse, StatusRequest,
    StatusResponse,
};
use pontoon_proto::pb::pontoon::command::command::Op;
use pontoon_proto::pb::pontoon::command::reply;
use pontoon_proto::status::alarm;
use pontoon_proto::{ETCD_VERSION, SKIP_DAMAGED};
use pontoon_store::state::ReadError;
use pontoon_store::threads;
use tonic::{Request, Response, Status};

use super::stall_timeout::with_stall_timeout;
use super::{Api, credentials, header, read_error, status, unexpected};
use crate::admission::Resource;
use crate::audit::Object;
use crate::raft::apply::defragmenter::DefragmentError;
use crate::server::credentials::Credentials;
use crate::server::maintenance::backup::{BackupError, RunningBackup};
use crate::tasks::erased;

/// How long a client may hold a backup without reading. The archiver pauses while it uploads a part.
const MAX_BACKUP_STALL: Duration = Duration::from_secs(600);

fn backup_error(error: BackupError) -> Status {
    match error {
        BackupError::Refused(error) => status(error),
        BackupError::Failed(_) => Status::internal(error.to_string()),
        BackupError::TooSlow => Status::aborted(error.to_string()),
    }
}

/// The backup in chunks, each with the number of bytes left; the last one is the checksum.
fn snapshot_stream(
    backup: RunningBackup,
    header: ResponseHeader,
) -> impl Stream<Item = Result<SnapshotResponse, Status>> + Send {
    futures::stream::try_unfold(Some(backup), move |backup| async move {
        let Some(mut backup) = backup else {
            return Ok(None);
        };
        let message = |blob, remaining_bytes| SnapshotResponse {
            header: Some(header),
            remaining_bytes,
            blob,
            version: ETCD_VERSION.to_string(),
        };
        if backup.remaining() == 0 {
            let checksum = backup.finish().await.map_err(backup_error)?;
            return Ok(Some((message(checksum, 0), None)));
        }
        let chunk = backup.next_chunk().await.map_err(backup_error)?;
        Ok(Some((message(chunk, backup.remaining()), Some(backup))))
    })
}

/// Accepts only the minor version before the one that the cluster reports.
fn check_downgrade_target(version: &str, reported_minor: u32) -> Result<(), Status> {
    let numbers: Result<Vec<u32>, _> = version.split('.').map(str::parse).collect();
    match numbers.as_deref() {
        Ok([3, minor] | [3, minor, _]) if *minor == reported_minor - 1 => Ok(()),
        Ok([_, _] | [_, _, _]) => Err(message::invalid_downgrade_target()),
        _ => Err(message::malformed_downgrade_target()),
    }
}

/// A blocking task is cancelled only when this member stops.
fn stopping(_: tokio::task::JoinError) -> Status {
    status(Error::Stopped)
}

impl Api {
    /// Reads the whole store on a thread of its own. Such reads take turns, as they cannot be canceled.
    async fn scan_store<T: Send + 'static>(
        &self,
        credentials: Credentials,
        scan: impl FnOnce() -> Result<T, ReadError> + Send + 'static,
    ) -> Result<T, Status> {
        let slot = credentials
            .ticket
            .account()
            .acquire(Resource::Hashes, 1, 1)
            .await
            .map_err(status)?;
        let scanned = threads::spawn_blocking(move || (scan(), slot).0).await;
        scanned
            .map_err(stopping)?
            .map_err(|error| read_error(&self.server, error))
    }
}

#[tonic::async_trait]
impl Service for Api {
    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        let server = &self.server;
        let raft = server.replica().status();
        let reader = server.reader();
        // openraft keeps reporting a leader that has been lost. etcd reports none.
        let leader = raft.leader.filter(|_| server.replica().health().has_leader());
        let no_leader = leader.is_none().then(|| Error::NoLeader.text().to_string());
        Ok(Response::new(StatusResponse {
            header: Some(header(server, reader.revision())),
            version: server.etcd_version().to_string(),
            db_size: reader.size() as i64,
            // Never 0, as JSON would omit the field.
            db_size_in_use: reader.size_in_use().max(1) as i64,
            db_size_quota: server.quota_guard().quota() as i64,
            leader: leader.unwrap_or(0),
            raft_index: raft.committed,
            raft_term: raft.term,
            raft_applied_index: raft.applied,
            errors: no_leader
                .into_iter()
                .chain(reader.alarms().iter().map(alarm::text))
                .collect(),
            is_learner: raft.is_learner,
            storage_version: "3.5.0".to_string(),
            downgrade_info: Some(DowngradeInfo::default()),
            feature_level: reader.feature_level(),
            max_feature_level: server.max_feature_level().unwrap_or(0),
        }))
    }

    async fn alarm(&self, request: Request<AlarmRequest>) -> Result<Response<AlarmResponse>, Status> {
        let creds = credentials(&request);
        let request = request.into_inner();
        let reader = self.server.reader();
        if request.action() == AlarmAction::Get {
            self.server.barrier().wait_linearizable().await.map_err(status)?;
            self.server.permit_user(&creds).await.map_err(status)?;
            let is_wanted = |alarm: &AlarmMember| request.alarm == 0 || alarm.alarm == request.alarm;
            return Ok(Response::new(AlarmResponse {
                header: self.header(),
                alarms: reader.alarms().into_iter().filter(is_wanted).collect(),
            }));
        }
        let applied = self.server.write_as(&creds, Op::Alarm(request)).await;
        let reply::Response::Alarm(mut response) = applied.map_err(status)? else {
            return Err(unexpected());
        };
        response.header = self.header();
        Ok(Response::new(response))
    }

    /// Defragments this member only. It keeps serving requests meanwhile.
    async fn defragment(
        &self,
        _: Request<DefragmentRequest>,
    ) -> Result<Response<DefragmentResponse>, Status> {
        match self.server.replica().housekeeping().defragment().await {
            Ok(_) => Ok(Response::new(DefragmentResponse {
                header: self.header(),
            })),
            Err(DefragmentError::Stopped) => Err(status(Error::Stopped)),
            Err(refused @ DefragmentError::NoRoom { .. }) => {
                Err(Status::resource_exhausted(format!("pontoon: {refused}")))
            }
        }
    }

    async fn hash(&self, request: Request<HashRequest>) -> Result<Response<HashResponse>, Status> {
        let reader = self.server.reader().clone();
        let began = Instant::now();
        let hash = self
            .scan_store(credentials(&request), move || reader.hash())
            .await?;
        self.server.metrics().hashes.observe(began.elapsed());
        Ok(Response::new(HashResponse {
            header: self.header(),
            hash,
        }))
    }

    async fn hash_kv(&self, request: Request<HashKvRequest>) -> Result<Response<HashKvResponse>, Status> {
        let reader = self.server.reader().clone();
        let revision = request.get_ref().revision;
        let began = Instant::now();
        let (hash, compact_revision, hash_revision) = self
            .scan_store(credentials(&request), move || reader.hash_kv(revision))
            .await?;
        self.server.metrics().revision_hashes.observe(began.elapsed());
        Ok(Response::new(HashKvResponse {
            header: self.header(),
            // The hash of an empty store is 0, which JSON would omit.
            hash: hash.max(1),
            compact_revision,
            hash_revision,
        }))
    }

    type SnapshotStream = Pin<Box<dyn Stream<Item = Result<SnapshotResponse, Status>> + Send>>;

    /// Streams a backup of this member's current state. The member does not have to be the leader.
    async fn snapshot(
        &self,
        request: Request<SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        let creds = credentials(&request);
        creds.ticket.audit().add_change(Object::default());
        let skips_damaged = request
            .metadata()
            .get(SKIP_DAMAGED)
            .is_some_and(|value| value == "true");
        let backup = self.server.backups().start(skips_damaged).await;
        let backup = backup.map_err(backup_error)?;
        // Checked again, as the caller may have lost the role while the backup was measured.
        self.server.permit_root(&creds).await.map_err(status)?;
        let header = header(&self.server, backup.revision());
        let skipped = backup.skipped.describe();
        let (task, chunks) = with_stall_timeout(snapshot_stream(backup, header), MAX_BACKUP_STALL);
        erased::spawn(task);
        let mut response: Response<Self::SnapshotStream> = Response::new(Box::pin(chunks));
        if let Some(skipped) = skipped {
            let skipped = skipped.parse().expect("the description is printable ASCII");
            response.metadata_mut().insert(SKIP_DAMAGED, skipped);
        }
        Ok(response)
    }

    /// Only the leader accepts this.
    async fn move_leader(
        &self,
        request: Request<MoveLeaderRequest>,
    ) -> Result<Response<MoveLeaderResponse>, Status> {
        let to = request.into_inner().target_id;
        self.server.membership().move_leader(to).await.map_err(status)?;
        Ok(Response::new(MoveLeaderResponse {
            header: self.header(),
        }))
    }

    /// A downgrade needs no preparation: an older build is accepted as long as it supports the cluster's
    /// feature level. So this only validates the target version, as etcd does.
    async fn downgrade(
        &self,
        request: Request<DowngradeRequest>,
    ) -> Result<Response<DowngradeResponse>, Status> {
        let request = request.into_inner();
        if request.action() == DowngradeAction::Cancel {
            return Err(message::no_downgrade());
        }
        check_downgrade_target(&request.version, self.server.etcd_version().minor)?;
        match request.action() {
            DowngradeAction::Validate => Ok(Response::new(DowngradeResponse {
                header: self.header(),
                version: self.server.etcd_version().of_cluster().to_string(),
            })),
            _ => Err(message::downgrade_not_needed()),
        }
    }
}
