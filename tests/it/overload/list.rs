//! Lists a dataset through each API that can, and checks the response.

use anyhow::Result;
use base64::prelude::{BASE64_STANDARD, Engine};
use pontoon::pb::etcdserverpb::request_op::Request as Op;
use pontoon::pb::etcdserverpb::response_op::Response as OpResponse;
use pontoon::pb::etcdserverpb::{RangeRequest, TxnRequest};
use serde_json::{Value, json};

use super::connection::{Connection, Dialer};
use super::dataset::Dataset;
use crate::support::rpc::{op, put_request};

/// Transactions write this key, and then read the two halves of the dataset.
const WRITTEN_KEY: &[u8] = b"listed";

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Api {
    Range,
    Txn,
    GatewayRange,
    GatewayTxn,
    /// `GET /kv/PREFIX?prefix`.
    Keys,
}

impl Api {
    pub const ALL: [Api; 5] = [
        Api::Range,
        Api::Txn,
        Api::GatewayRange,
        Api::GatewayTxn,
        Api::Keys,
    ];

    pub fn is_grpc(self) -> bool {
        matches!(self, Api::Range | Api::Txn)
    }

    /// Returns an error if the request fails, and panics if the response is wrong. gRPC calls use
    /// `connection`, and HTTP requests open their own.
    pub async fn list(self, data: &Dataset, dialer: &Dialer, connection: &Connection) -> Result<()> {
        let halves = [0..data.keys / 2, data.keys / 2..data.keys];
        let ranges = halves.clone().map(|half| data.range(half));
        match self {
            Api::Range => {
                let response = connection.kv().range(data.all()).await?.into_inner();
                assert_eq!((response.count, response.more), (data.keys as i64, false));
                data.assert_pairs(0..data.keys, &response.kvs);
            }
            Api::Txn => {
                let mut txn = TxnRequest::default();
                txn.success
                    .push(op(Op::RequestPut(put_request(WRITTEN_KEY, b""))));
                txn.success.extend(ranges.map(Op::RequestRange).map(op));
                let responses = connection.kv().txn(txn).await?.into_inner().responses;
                assert_eq!(responses.len(), 3);
                for (half, response) in halves.into_iter().zip(&responses[1..]) {
                    let Some(OpResponse::ResponseRange(range)) = &response.response else {
                        panic!("a range has another kind of response");
                    };
                    data.assert_pairs(half, &range.kvs);
                }
            }
            Api::GatewayRange => {
                let response = post(dialer, "/v3/kv/range", json_range(&data.all())).await?;
                data.assert_json_pairs(0..data.keys, &response["kvs"]);
            }
            Api::GatewayTxn => {
                let mut ops = vec![json!({"request_put": {"key": BASE64_STANDARD.encode(WRITTEN_KEY)}})];
                ops.extend(ranges.map(|range| json!({"request_range": json_range(&range)})));
                let response = post(dialer, "/v3/kv/txn", json!({"success": ops})).await?;
                for (index, half) in halves.into_iter().enumerate() {
                    data.assert_json_pairs(half, &response["responses"][index + 1]["response_range"]["kvs"]);
                }
            }
            Api::Keys => {
                let body = dialer.get(&format!("/kv/{}?prefix", data.prefix)).await?;
                let mut rest = body.as_bytes();
                for number in 0..data.keys {
                    let line = [&data.key(number)[..], b"\t", data.value(number), b"\n"].concat();
                    assert!(rest.starts_with(&line), "wrong line for {:?}", data.key(number));
                    rest = &rest[line.len()..];
                }
                assert!(rest.is_empty(), "{} bytes follow the last key", rest.len());
            }
        }
        Ok(())
    }
}

/// The bounds of a range, for the JSON gateway.
pub fn json_range(range: &RangeRequest) -> Value {
    json!({
        "key": BASE64_STANDARD.encode(&range.key),
        "range_end": BASE64_STANDARD.encode(&range.range_end),
    })
}

async fn post(dialer: &Dialer, path: &str, request: Value) -> Result<Value> {
    let response = dialer.post(path, request.to_string()).await?;
    Ok(response.parse().expect("the response is not JSON"))
}
