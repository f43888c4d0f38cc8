//! Encoded requests for any of a member's protocols.

use bytes::Bytes;
use http::Method;
use pontoon::pb::etcdserverpb::request_op::Request as Op;
use pontoon::pb::etcdserverpb::watch_request::RequestUnion;
use pontoon::pb::etcdserverpb::{RangeRequest, TxnRequest, WatchCreateRequest, WatchRequest};
use prost::Message;

use super::dataset::shuffled;
use crate::support::rpc::{op, put_request};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    Grpc,
    Http1,
    Http2,
    WebSocket,
}

/// One request, or one stream of requests.
#[derive(Clone, PartialEq)]
pub struct Call {
    pub protocol: Protocol,
    pub method: Method,
    pub path: String,
    /// Each is sent in its own frames.
    pub messages: Vec<Bytes>,
}

impl Call {
    pub fn grpc(path: &str, messages: &[impl Message]) -> Call {
        let framed = messages.iter().map(|message| {
            let encoded = message.encode_to_vec();
            [&[0][..], &(encoded.len() as u32).to_be_bytes(), &encoded]
                .concat()
                .into()
        });
        Call {
            protocol: Protocol::Grpc,
            method: Method::POST,
            path: path.to_string(),
            messages: framed.collect(),
        }
    }

    /// A request of the HTTP API, with an optional body.
    pub fn http(protocol: Protocol, method: Method, path: &str, body: Option<Bytes>) -> Call {
        Call {
            protocol,
            method,
            path: path.to_string(),
            messages: body.into_iter().collect(),
        }
    }

    pub fn put(key: &str, value_bytes: usize) -> Call {
        Call::grpc(
            "/etcdserverpb.KV/Put",
            &[put_request(key.as_bytes(), &vec![b'v'; value_bytes])],
        )
    }

    pub fn list(prefix: &str) -> Call {
        Call::grpc("/etcdserverpb.KV/Range", &[range_of(prefix)])
    }

    pub fn txn(txn: TxnRequest) -> Call {
        Call::grpc("/etcdserverpb.KV/Txn", &[txn])
    }

    pub fn watch(create: WatchCreateRequest) -> Call {
        let request_union = Some(RequestUnion::CreateRequest(create));
        Call::grpc("/etcdserverpb.Watch/Watch", &[WatchRequest { request_union }])
    }

    /// Sends the messages this many times on the same stream.
    pub fn repeated(self, times: usize) -> Call {
        Call {
            messages: vec![self.messages; times].concat(),
            ..self
        }
    }

    /// Joins the messages, so that each frame has many of them.
    pub fn packed(self) -> Call {
        Call {
            messages: vec![self.messages.concat().into()],
            ..self
        }
    }

    pub fn bytes(&self) -> usize {
        self.messages.iter().map(Bytes::len).sum()
    }
}

/// A read of all keys with a prefix.
pub fn range_of(prefix: &str) -> RangeRequest {
    let mut end = prefix.as_bytes().to_vec();
    *end.last_mut().unwrap() += 1;
    RangeRequest {
        key: prefix.to_string().into(),
        range_end: end.into(),
        ..RangeRequest::default()
    }
}

/// Transactions that write this many numbered keys under a prefix.
pub fn bulk_load(
    prefix: &str,
    keys: usize,
    value_bytes: usize,
    lease: i64,
) -> impl Iterator<Item = TxnRequest> {
    load(prefix, (0..keys).collect(), value_bytes, lease)
}

/// Like [`bulk_load`], in random key order.
pub fn shuffled_load(
    prefix: &str,
    keys: usize,
    value_bytes: usize,
    lease: i64,
) -> impl Iterator<Item = TxnRequest> {
    load(prefix, shuffled(keys), value_bytes, lease)
}

fn load(
    prefix: &str,
    numbers: Vec<usize>,
    value_bytes: usize,
    lease: i64,
) -> impl Iterator<Item = TxnRequest> {
    let keys = numbers.len();
    let per_txn = (1_000_000 / value_bytes.max(1)).clamp(1, 128);
    let put = move |number: &usize| {
        let mut put = put_request(format!("{prefix}{number}").as_bytes(), &vec![b'v'; value_bytes]);
        put.lease = lease;
        op(Op::RequestPut(put))
    };
    (0..keys).step_by(per_txn).map(move |first| TxnRequest {
        success: numbers[first..keys.min(first + per_txn)]
            .iter()
            .map(put)
            .collect(),
        ..TxnRequest::default()
    })
}
