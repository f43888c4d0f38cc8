//! Serves `ttl=`, `lease=` and `renew=`. Lease IDs are hexadecimal, as etcdctl prints them.

use futures::stream;
use http::{HeaderMap, HeaderValue, StatusCode};
use pontoon_proto::message;
use pontoon_proto::pb::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::pb::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest};
use tonic::Status;

use super::request::KvRequest;
use super::{KvEndpoint, KvResult, not_found, with_revision_header};
use crate::grpc::Grpc;
use crate::grpc::request_body::RequestBody;
use crate::http::response::{read_body, text_response};

impl KvEndpoint {
    fn leases(&self) -> LeaseClient<Grpc> {
        LeaseClient::new(self.grpc.clone())
    }

    /// The lease to attach: a given one, a new one, or 0 for none.
    pub(super) async fn lease(&self, request: &KvRequest) -> Result<i64, Status> {
        if let Some(id) = request.query.get("lease") {
            return parse_id(id).ok_or_else(message::bad_lease_id);
        }
        let Some(ttl) = request.number("ttl")? else {
            return Ok(0);
        };
        let grant = request.message(LeaseGrantRequest { ttl, id: 0 });
        Ok(self.leases().lease_grant(grant).await?.into_inner().id)
    }

    /// Revokes the lease of a key that was not written.
    pub(super) async fn drop_lease(&self, request: &KvRequest, id: i64) {
        if id != 0 {
            let revoke = request.message(LeaseRevokeRequest { id });
            // If this fails, the lease expires on its own.
            let _ = self.leases().lease_revoke(revoke).await;
        }
    }

    /// Renews a lease only while the key has it. A client whose key was deleted or taken over must find out.
    pub(super) async fn renew(&self, request: &KvRequest, body: RequestBody) -> KvResult {
        let id = request.query.get("renew").and_then(parse_id);
        let id = id.ok_or_else(|| {
            Status::invalid_argument("renew= must be the lease ID from the header Pontoon-Lease")
        })?;
        if !read_body(body, self.limit).await?.is_empty() {
            return Err(Status::invalid_argument(
                "renew writes no value: send no body, or use lease= to write one",
            ));
        }
        let read = self
            .kv()
            .range(request.message(request.range(0)?))
            .await?
            .into_inner();
        let response = match read.kvs.first() {
            None => not_found(),
            Some(kv) if kv.lease != id || id == 0 => text_response(
                StatusCode::PRECONDITION_FAILED,
                "the key does not have this lease\n",
            ),
            Some(_) => {
                let renewal = request.message(stream::iter([LeaseKeepAliveRequest { id }]));
                let mut responses = self.leases().lease_keep_alive(renewal).await?.into_inner();
                match responses
                    .message()
                    .await?
                    .ok_or_else(message::malformed_response)?
                    .ttl
                {
                    // The lease has just expired, and takes the key with it.
                    ..=0 => not_found(),
                    ttl => text_response(StatusCode::OK, format!("{ttl}\n")),
                }
            }
        };
        Ok(with_revision_header(response, read.header.as_ref()))
    }
}

fn parse_id(text: &str) -> Option<i64> {
    i64::from_str_radix(text, 16).ok()
}

pub(super) fn set_lease_header(headers: &mut HeaderMap, id: i64) {
    if id != 0 {
        let id = HeaderValue::try_from(format!("{id:x}")).expect("digits are a valid header");
        headers.insert("pontoon-lease", id);
    }
}
