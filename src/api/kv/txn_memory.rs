//! Reserves the memory for decoding a large transaction.
//!
//! An operation can have two bytes on the wire, and takes over a hundred once it is decoded. Its limit is checked
//! only then, so this module counts the operations in the encoded message first.

use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::RequestOp;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

use crate::admission::{Permit, Ticket};

/// A list of operations has room for at least four, and doubles as it grows.
const OP_BYTES: u64 = 4 * size_of::<RequestOp>() as u64;
/// The field numbers of `compare`, `success` and `failure`, and that of a nested transaction in `RequestOp`.
const LISTS: [u32; 3] = [1, 2, 3];
const NESTED_TXN: u32 = 4;
/// The decoder rejects messages that are nested more than twice as deep.
const MAX_DEPTH: usize = 50;

pub async fn reserve(ticket: &Ticket, encoded: &[u8], max_ops: usize) -> Result<Permit, Error> {
    let len = |list| fields(encoded).filter(|(number, _)| *number == list).count();
    if LISTS.into_iter().any(|list| len(list) > max_ops) {
        return Err(Error::TooManyOps);
    }
    let memory = ticket.reserve(OP_BYTES * count_ops(encoded, MAX_DEPTH)).await;
    memory.map_err(|error| match error {
        Error::ResponseExceedsMemory => Error::RequestTooLarge,
        error => error,
    })
}

/// The number of compares and operations, including those of nested transactions.
fn count_ops(txn: &[u8], depth: usize) -> u64 {
    let with_nested = |(_, op)| {
        let nested = fields(op).filter(|(number, _)| *number == NESTED_TXN && depth > 0);
        1 + nested.map(|(_, txn)| count_ops(txn, depth - 1)).sum::<u64>()
    };
    fields(txn)
        .filter(|(number, _)| LISTS.contains(number))
        .map(with_nested)
        .sum()
}

/// The length-delimited fields of a message, up to any error, which the decoder reports later.
fn fields(mut message: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    std::iter::from_fn(move || {
        loop {
            let (number, kind) = decode_key(&mut message).ok()?;
            if kind == WireType::LengthDelimited {
                let len = usize::try_from(decode_varint(&mut message).ok()?).ok()?;
                return Some((number, message.split_off(..len)?));
            }
            skip_field(kind, number, &mut message, DecodeContext::default()).ok()?;
        }
    })
}

#[cfg(test)]
mod tests {
    use pontoon_proto::pb::etcdserverpb::request_op::Request;
    use pontoon_proto::pb::etcdserverpb::{Compare, TxnRequest};
    use prost::Message;

    use super::*;

    #[test]
    async fn nested_operations_are_reserved_and_too_many_are_rejected_undecoded() {
        let txn = |failure, count| TxnRequest {
            compare: vec![Compare::default(); 2],
            success: Vec::new(),
            failure: vec![RequestOp { request: failure }; count],
        };
        let encoded = txn(Some(Request::RequestTxn(txn(None, 10))), 3).encode_to_vec();
        let ticket = Ticket::default();
        let memory = reserve(&ticket, &encoded, 3).await.unwrap();
        assert_eq!(memory.amount(), OP_BYTES * (2 + 3 * 13));
        assert_eq!(
            reserve(&ticket, &encoded, 2).await.unwrap_err(),
            Error::TooManyOps
        );
    }
}
