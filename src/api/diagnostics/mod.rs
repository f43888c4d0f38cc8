//! The Diagnostics service: the clients that load the store, and the keys that fill it.

mod largest_prefix;

use pontoon_proto::pb::pontoon::client::diagnostics_server::Diagnostics as Service;
use pontoon_proto::pb::pontoon::client::{
    ArchivesRequest, ArchivesResponse, ClientsRequest, ClientsResponse, LargestPrefixRequest,
    LargestPrefixResponse, UsageRequest, UsageResponse,
};
use pontoon_proto::prefix_end;
use pontoon_store::state::{ReadSize, UsageScan};
use tonic::{Request, Response, Status};

use super::{Api, credentials, header, status};
use crate::server::activity;
use crate::server::archives::alias;
use crate::server::credentials::Credentials;

const MAX_CHILDREN: u32 = 1000;
/// The memory of a scan, which then holds its response.
const SCAN_BYTES: u64 = 2 << 20;

#[tonic::async_trait]
impl Service for Api {
    async fn clients(&self, request: Request<ClientsRequest>) -> Result<Response<ClientsResponse>, Status> {
        // The reservation is small, because this call is needed most while memory is short.
        credentials(&request)
            .ticket
            .reserve_response(128 << 10)
            .await
            .map_err(status)?;
        Ok(Response::new(ClientsResponse {
            header: self.header(),
            ..activity::clients(&self.server).await
        }))
    }

    async fn usage(&self, request: Request<UsageRequest>) -> Result<Response<UsageResponse>, Status> {
        let credentials = credentials(&request);
        let request = request.into_inner();
        self.server
            .audit_read(&credentials.ticket, &request.prefix, &prefix_end(&request.prefix));
        self.measure(&credentials, request, 0).await.map(Response::new)
    }

    async fn largest_prefix(
        &self,
        request: Request<LargestPrefixRequest>,
    ) -> Result<Response<LargestPrefixResponse>, Status> {
        let credentials = credentials(&request);
        let after_revision = request.get_ref().after_revision;
        self.server.audit_read(&credentials.ticket, b"", &prefix_end(b""));
        let usage =
            largest_prefix::find(|request| self.measure(&credentials, request, after_revision)).await?;
        Ok(Response::new(LargestPrefixResponse {
            header: self.header(),
            description: largest_prefix::describe(usage.as_ref(), after_revision > 0),
            usage,
        }))
    }

    async fn archives(&self, _: Request<ArchivesRequest>) -> Result<Response<ArchivesResponse>, Status> {
        let monitor = self.server.cluster_monitor();
        monitor.poll_all().await;
        let locations = monitor.archive_locations().into_iter();
        let locations = locations.map(|location| (alias(&location), location)).collect();
        Ok(Response::new(ArchivesResponse { locations }))
    }
}

impl Api {
    /// Counts only the versions after a revision.
    async fn measure(
        &self,
        credentials: &Credentials,
        request: UsageRequest,
        after_revision: i64,
    ) -> Result<UsageResponse, Status> {
        let server = &self.server;
        let account = credentials.ticket.account();
        let UsageRequest {
            prefix,
            limit,
            by_next_byte,
        } = request;
        let limit = if limit == 0 {
            MAX_CHILDREN
        } else {
            limit.min(MAX_CHILDREN)
        };
        let mut memory = credentials.ticket.reserve(SCAN_BYTES).await.map_err(status)?;

        server.barrier().wait_linearizable().await.map_err(status)?;
        server.reader().check_readable().map_err(status)?;
        // The view comes first, so that it has nothing that was written after a permission was revoked.
        let view = server.reader().view();
        let auth = server.reader().auth();
        let caller = self.caller(credentials).await?;
        let ranges = auth
            .readable_ranges(&caller.principal(), &prefix)
            .map_err(status)?;

        let mut scan = UsageScan::new(view, prefix.len(), ranges, limit as usize)
            .by_next_byte(by_next_byte)
            .after_revision(after_revision);
        // Each step takes a turn, so that other reads pass, and a canceled call stops.
        loop {
            let step = async move { (scan.step(), scan, memory) };
            let result;
            (result, scan, memory) = server
                .long_work()
                .read(account, ReadSize::Long, step)
                .await
                .map_err(status)?;
            if let Some(mut response) = result {
                response.header = Some(header(server, scan.revision()));
                memory.settle();
                credentials.ticket.hold_response(memory);
                return Ok(response);
            }
        }
    }
}
