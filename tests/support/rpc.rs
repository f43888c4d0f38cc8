//! KV requests and responses of any kind, as shared by the generator, the servers and the model.
//!
//! The cluster ID, member ID and term differ between any two clusters. [`Response::strip`] removes them, so
//! that responses can be compared field by field.

use std::time::Duration;

use pontoon::pb::authpb::UserAddOptions;
use pontoon::pb::etcdserverpb::auth_client::AuthClient;
use pontoon::pb::etcdserverpb::kv_client::KvClient;
use pontoon::pb::etcdserverpb::request_op::Request as Op;
use pontoon::pb::etcdserverpb::response_op::Response as OpResponse;
use pontoon::pb::etcdserverpb::{
    AuthEnableRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, CompactionRequest, CompactionResponse,
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse, RequestOp,
    ResponseHeader, TxnRequest, TxnResponse,
};
use pontoon::pb::mvccpb::KeyValue;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

/// A call to etcd's KV service.
#[derive(Debug, Clone, PartialEq)]
pub enum Request {
    Range(RangeRequest),
    Put(PutRequest),
    Delete(DeleteRangeRequest),
    Txn(TxnRequest),
    Compact(CompactionRequest),
}

impl Request {
    /// Returns whether the request can change keys. A transaction that has only ranges cannot.
    pub fn is_write(&self) -> bool {
        match self {
            Request::Range(_) | Request::Compact(_) => false,
            Request::Put(_) | Request::Delete(_) => true,
            Request::Txn(txn) => !is_read_only(txn),
        }
    }
}

/// Returns whether both branches contain only ranges.
pub fn is_read_only(txn: &TxnRequest) -> bool {
    txn.success
        .iter()
        .chain(&txn.failure)
        .all(|op| matches!(op.request, Some(Op::RequestRange(_))))
}

/// Wraps an operation for a transaction.
pub fn op(request: Op) -> RequestOp {
    RequestOp {
        request: Some(request),
    }
}

/// The response to a call.
#[derive(Debug, Clone, PartialEq)]
pub enum Response {
    Range(RangeResponse),
    Put(PutResponse),
    Delete(DeleteRangeResponse),
    Txn(TxnResponse),
    Compact(CompactionResponse),
}

impl Response {
    /// The header's revision, 0 without a header.
    pub fn revision(&self) -> i64 {
        let header = match self {
            Response::Range(r) => &r.header,
            Response::Put(r) => &r.header,
            Response::Delete(r) => &r.header,
            Response::Txn(r) => &r.header,
            Response::Compact(r) => &r.header,
        };
        header.as_ref().map_or(0, |header| header.revision)
    }

    /// Returns a mutable reference to the header.
    pub fn header_mut(&mut self) -> &mut Option<ResponseHeader> {
        match self {
            Response::Range(r) => &mut r.header,
            Response::Put(r) => &mut r.header,
            Response::Delete(r) => &mut r.header,
            Response::Txn(r) => &mut r.header,
            Response::Compact(r) => &mut r.header,
        }
    }

    /// Replaces the revision in every header.
    pub fn set_revisions(&mut self, revision: i64) {
        if let Some(header) = self.header_mut() {
            header.revision = revision;
        }
        let Response::Txn(txn) = self else { return };
        for answer in txn.responses.iter_mut().filter_map(|op| op.response.as_mut()) {
            match answer {
                OpResponse::ResponseRange(r) => r.header = header(revision),
                OpResponse::ResponsePut(r) => r.header = header(revision),
                OpResponse::ResponseDeleteRange(r) => r.header = header(revision),
                OpResponse::ResponseTxn(_) => {}
            }
        }
    }

    /// Visits the key-value pairs that ranges returned.
    pub fn for_each_pair(&mut self, visit: &mut dyn FnMut(&mut KeyValue)) {
        match self {
            Response::Range(range) => range.kvs.iter_mut().for_each(visit),
            Response::Txn(txn) => {
                for answer in txn.responses.iter_mut().filter_map(|op| op.response.as_mut()) {
                    if let OpResponse::ResponseRange(range) = answer {
                        range.kvs.iter_mut().for_each(&mut *visit);
                    }
                }
            }
            Response::Put(_) | Response::Delete(_) | Response::Compact(_) => {}
        }
    }

    /// Removes the fields that differ between clusters, leaving only the revision in the header.
    pub fn strip(mut self) -> Response {
        if let Some(header) = self.header_mut() {
            *header = ResponseHeader {
                revision: header.revision,
                ..Default::default()
            };
        }
        self
    }
}

/// A header that carries a revision and nothing else.
pub fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader {
        revision,
        ..Default::default()
    })
}

/// An error as clients see it.
#[derive(Debug, Clone, PartialEq)]
pub struct Refusal {
    pub code: Code,
    pub text: String,
}

impl From<Status> for Refusal {
    fn from(status: Status) -> Refusal {
        Refusal {
            code: status.code(),
            text: status.message().to_string(),
        }
    }
}

/// A response or error that can be compared between servers.
pub type Answer = Result<Response, Refusal>;

/// Larger than any response in the tests.
const MAX_RESPONSE_BYTES: usize = 1 << 30;

/// A connection to one endpoint.
#[derive(Clone)]
pub struct Client {
    kv: KvClient<Channel>,
    /// The label of its puts.
    pub label: Option<&'static str>,
}

impl Client {
    /// Connects when first used.
    pub fn new(endpoint: &str) -> Client {
        Client {
            kv: KvClient::new(channel(endpoint)).max_decoding_message_size(MAX_RESPONSE_BYTES),
            label: None,
        }
    }

    /// Sends one request.
    pub async fn call(&mut self, request: Request) -> Result<Response, Status> {
        Ok(match request {
            Request::Range(r) => Response::Range(self.kv.range(r).await?.into_inner()),
            Request::Put(r) => {
                let mut request = tonic::Request::new(r);
                if let Some(label) = self.label {
                    request
                        .metadata_mut()
                        .insert("pontoon-label", label.parse().unwrap());
                }
                Response::Put(self.kv.put(request).await?.into_inner())
            }
            Request::Delete(r) => Response::Delete(self.kv.delete_range(r).await?.into_inner()),
            Request::Txn(r) => Response::Txn(self.kv.txn(r).await?.into_inner()),
            Request::Compact(r) => Response::Compact(self.kv.compact(r).await?.into_inner()),
        })
    }

    /// Sends one request, and strips cluster-specific fields from the response.
    pub async fn ask(&mut self, request: Request) -> Answer {
        self.call(request)
            .await
            .map(Response::strip)
            .map_err(Refusal::from)
    }

    /// Sends one request with a deadline.
    pub async fn call_within(&mut self, limit: Duration, request: Request) -> Result<Response, Status> {
        match tokio::time::timeout(limit, self.call(request)).await {
            Ok(answer) => answer,
            Err(_) => Err(Status::deadline_exceeded("the test's deadline expired")),
        }
    }

    /// Compacts, and waits until this member has collected the garbage.
    pub async fn compact(&mut self, revision: i64) -> Result<(), Status> {
        let request = CompactionRequest {
            revision,
            physical: true,
        };
        self.call(Request::Compact(request)).await.map(drop)
    }

    /// Puts one key and returns the revision of the write.
    pub async fn put(&mut self, key: &str, value: &str) -> Result<i64, Status> {
        let request = put_request(key.as_bytes(), value.as_bytes());
        Ok(self.call(Request::Put(request)).await?.revision())
    }

    /// Reads one value.
    pub async fn get(&mut self, key: &str) -> Result<Option<String>, Status> {
        let request = RangeRequest {
            key: key.as_bytes().to_vec().into(),
            ..Default::default()
        };
        let Response::Range(range) = self.call(Request::Range(request)).await? else {
            unreachable!("expected a range response")
        };
        Ok(range
            .kvs
            .first()
            .map(|kv| String::from_utf8_lossy(&kv.value).into_owned()))
    }
}

/// A plain put.
pub fn put_request(key: &[u8], value: &[u8]) -> PutRequest {
    PutRequest {
        key: key.to_vec().into(),
        value: value.to_vec().into(),
        ..Default::default()
    }
}

/// A range over every key.
pub fn everything() -> RangeRequest {
    RangeRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        ..Default::default()
    }
}

/// A lazily connected channel to `http://host:port`.
pub fn channel(endpoint: &str) -> Channel {
    Endpoint::from_shared(endpoint.to_string())
        .unwrap()
        .connect_timeout(Duration::from_secs(10))
        .tcp_nodelay(true)
        .connect_lazy()
}

/// Adds root with this password, and enables authentication.
pub async fn enable_auth(endpoint: &str, password: &str) -> AuthClient<Channel> {
    enable_auth_with(AuthClient::new(channel(endpoint)), Some(password)).await
}

/// Like `enable_auth`, through any connection. Without a password, root needs a certificate.
pub async fn enable_auth_with(mut auth: AuthClient<Channel>, password: Option<&str>) -> AuthClient<Channel> {
    let root = AuthUserAddRequest {
        name: "root".to_string(),
        password: password.unwrap_or_default().to_string(),
        options: password.is_none().then_some(UserAddOptions { no_password: true }),
        ..AuthUserAddRequest::default()
    };
    auth.user_add(root).await.unwrap();
    let grant = AuthUserGrantRoleRequest {
        user: "root".to_string(),
        role: "root".to_string(),
    };
    auth.user_grant_role(grant).await.unwrap();
    auth.auth_enable(AuthEnableRequest {}).await.unwrap();
    auth
}
