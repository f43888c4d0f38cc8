//! Encodes the responses of the KV service: as a whole if they are small and there is memory, or else in parts.

use bytes::{Buf, Bytes, BytesMut};
use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::response_op::Response;
use pontoon_proto::pb::etcdserverpb::{RangeRequest, TxnResponse};
use pontoon_proto::pb::mvccpb::KeyValue;
use pontoon_store::state::{ReadError, ReadSize, Reader};
use pontoon_transport::grpc_frame::{PREFIX_LEN, write_length_prefix};
use prost::Message;
use tonic::Status;

use crate::admission::Ticket;
use crate::api::header;
use crate::api::streamed::{self, Measured, Parts, SHARED_BYTES, Streamed};
use crate::server::Server;

/// Field numbers in `RangeResponse`, `DeleteRangeResponse`, `PutResponse`, `TxnResponse` and `KeyValue`.
const KVS: u32 = 2;
pub const PREV_KVS: u32 = 3;
const PREV_KV: u32 = 2;
const RESPONSES: u32 = 3;
const VALUE: u32 = 5;
/// The room for the prefix and for all fields of a `RangeResponse` other than `kvs`.
const HEAD_BYTES: usize = 64;
/// The response for one key usually fits without a reallocation.
const INITIAL_CAPACITY: usize = 512;

/// A response with its gRPC prefix.
pub enum KvReply {
    Whole(Bytes),
    Streamed(Box<Streamed>),
}

impl KvReply {
    /// For callers in this process.
    pub async fn decode<T: Message + Default>(self) -> Result<tonic::Response<T>, Status> {
        let message = match self {
            KvReply::Whole(framed) => streamed::decode(framed),
            KvReply::Streamed(streamed) => streamed.decode().await,
        };
        message.map(tonic::Response::new)
    }
}

/// Encodes a message, unless it is too large or would have to wait for memory.
pub fn whole(ticket: &Ticket, message: &impl Message) -> Option<Bytes> {
    let len = PREFIX_LEN + message.encoded_len();
    if len as u64 > ReadSize::Long.max_bytes() || !ticket.try_reserve_piece(len) {
        return None;
    }
    let mut framed = Vec::with_capacity(len);
    framed.resize(PREFIX_LEN, 0);
    message.encode_raw(&mut framed);
    write_length_prefix(&mut framed).ok()?;
    Some(framed.into())
}

/// Like [`whole`], for the response itself rather than for a field of a transaction.
pub fn whole_op(ticket: &Ticket, response: &Response) -> Option<Bytes> {
    match response {
        Response::ResponseRange(response) => whole(ticket, response),
        Response::ResponsePut(response) => whole(ticket, response),
        Response::ResponseDeleteRange(response) => whole(ticket, response),
        Response::ResponseTxn(response) => whole(ticket, response),
    }
}

/// Reads a range directly into its message, which saves thousands of allocations for a thousand keys.
///
/// The other fields precede the key-value pairs, so that the HTTP routes have them first.
pub fn whole_range(
    server: &Server,
    ticket: &Ticket,
    reader: &Reader,
    request: &RangeRequest,
) -> Result<Bytes, ReadError> {
    let mut framed = BytesMut::with_capacity(INITIAL_CAPACITY);
    framed.extend_from_slice(&[0; HEAD_BYTES]);
    let mut rest = reader.encoded_range(request, &mut framed)?;
    rest.header = rest.header.map(|given| header(server, given.revision));
    framed.advance(HEAD_BYTES - PREFIX_LEN - rest.encoded_len());
    rest.encode_raw(&mut &mut framed[PREFIX_LEN..]);
    if !ticket.try_reserve_piece(framed.len()) || write_length_prefix(&mut framed).is_err() {
        return Err(Error::ResponseTooLarge.into());
    }
    Ok(framed.freeze())
}

/// Splits a response into parts. Each placeholder, a key-value pair without a key, stands for the next of `stored`.
pub fn parts(response: Response, stored: &mut impl Iterator<Item = Measured>) -> Parts {
    let (mut parts, number, pairs) = match response {
        Response::ResponseRange(mut range) => {
            let pairs = std::mem::take(&mut range.kvs);
            (Parts::of(&range), KVS, pairs)
        }
        Response::ResponseDeleteRange(mut delete) => {
            let pairs = std::mem::take(&mut delete.prev_kvs);
            (Parts::of(&delete), PREV_KVS, pairs)
        }
        Response::ResponsePut(mut put) => {
            let pairs = Vec::from_iter(put.prev_kv.take());
            (Parts::of(&put), PREV_KV, pairs)
        }
        Response::ResponseTxn(txn) => return txn_parts(txn, stored),
    };
    for pair in pairs {
        if pair.key.is_empty() {
            parts.push_stored(stored.next().expect("each placeholder has a cursor"));
        } else {
            parts.push_field(number, pair_parts(pair));
        }
    }
    parts
}

fn txn_parts(mut txn: TxnResponse, stored: &mut impl Iterator<Item = Measured>) -> Parts {
    let ops = std::mem::take(&mut txn.responses);
    let mut txn = Parts::of(&txn);
    for response in ops.into_iter().filter_map(|op| op.response) {
        // The field numbers in `ResponseOp`.
        let number = match response {
            Response::ResponseRange(_) => 1,
            Response::ResponsePut(_) => 2,
            Response::ResponseDeleteRange(_) => 3,
            Response::ResponseTxn(_) => 4,
        };
        let mut op = Parts::default();
        op.push_field(number, parts(response, stored));
        txn.push_field(RESPONSES, op);
    }
    txn
}

/// A large value is not copied, because a transaction can return the same one many times.
fn pair_parts(mut pair: KeyValue) -> Parts {
    if pair.value.len() < SHARED_BYTES {
        return Parts::of(&pair);
    }
    let mut value = Parts::default();
    value.push(std::mem::take(&mut pair.value));
    let mut parts = Parts::of(&pair);
    parts.push_field(VALUE, value);
    parts
}
