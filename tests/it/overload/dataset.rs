//! Numbered keys whose values follow from their numbers, so that a client can check a response without a copy.

use std::ops::Range;
use std::sync::LazyLock;

use anyhow::Result;
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use pontoon::pb::etcdserverpb::request_op::Request as Op;
use pontoon::pb::etcdserverpb::{PutRequest, RangeRequest, TxnRequest};
use pontoon::pb::mvccpb::KeyValue;
use rand::SeedableRng;
use rand::distr::{Alphanumeric, SampleString};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use serde_json::Value;

use super::connection::Connection;
use crate::support::rpc::op;

pub const MAX_VALUE_BYTES: usize = 1_000_000;
/// Values repeat after this many keys.
const DISTINCT_VALUES: usize = 50_021;

/// Every value is a slice of this text, because an unoptimized client cannot afford a loop over its bytes.
static TEXT: LazyLock<String> = LazyLock::new(|| {
    Alphanumeric.sample_string(
        &mut StdRng::seed_from_u64(0),
        MAX_VALUE_BYTES + 3 * DISTINCT_VALUES,
    )
});
/// Values start at multiples of three, so their base64 encodings are slices too.
static ENCODED_TEXT: LazyLock<String> = LazyLock::new(|| BASE64_STANDARD.encode(&*TEXT));

/// The numbers below `count`, in a random order that is the same in every run. Versions are stored by
/// revision, so keys that were written in key order would hide the cost of reading them.
pub fn shuffled(count: usize) -> Vec<usize> {
    let mut numbers = Vec::from_iter(0..count);
    numbers.shuffle(&mut StdRng::seed_from_u64(0));
    numbers
}

#[derive(Debug, Clone, PartialEq)]
pub struct Dataset {
    pub prefix: String,
    pub keys: usize,
    /// Each key is longer than its prefix and number by this many bytes.
    pub key_padding: usize,
    pub value_bytes: usize,
}

impl Dataset {
    pub fn new(prefix: &str, keys: usize, value_bytes: usize) -> Dataset {
        Dataset {
            prefix: prefix.to_string(),
            keys,
            key_padding: 0,
            value_bytes,
        }
    }

    pub fn key(&self, number: usize) -> Bytes {
        format!("{}{number:07}{}", self.prefix, &TEXT[..self.key_padding]).into()
    }

    /// The inverse of [`key`](Self::key).
    pub fn number(&self, key: &[u8]) -> usize {
        let digits = key.strip_prefix(self.prefix.as_bytes()).unwrap();
        str::from_utf8(&digits[..7]).unwrap().parse().unwrap()
    }

    pub fn value(&self, number: usize) -> &'static [u8] {
        &TEXT.as_bytes()[3 * (number % DISTINCT_VALUES)..][..self.value_bytes]
    }

    pub fn put(&self, number: usize) -> PutRequest {
        PutRequest {
            key: self.key(number),
            value: self.value(number).into(),
            ..PutRequest::default()
        }
    }

    pub fn range(&self, numbers: Range<usize>) -> RangeRequest {
        RangeRequest {
            key: self.key(numbers.start),
            range_end: self.key(numbers.end),
            ..RangeRequest::default()
        }
    }

    pub fn all(&self) -> RangeRequest {
        self.range(0..self.keys)
    }

    /// Writes all keys, in random order.
    pub async fn store(&self, connection: &Connection) -> Result<()> {
        let per_txn = (MAX_VALUE_BYTES / (self.key_padding + self.value_bytes)).clamp(1, 128);
        let order = &shuffled(self.keys);
        let write = |first: usize| async move {
            let numbers = order[first..self.keys.min(first + per_txn)].iter();
            let txn = TxnRequest {
                success: numbers
                    .map(|number| op(Op::RequestPut(self.put(*number))))
                    .collect(),
                ..TxnRequest::default()
            };
            connection.kv().txn(txn).await?;
            Ok(())
        };
        let firsts = stream::iter((0..self.keys).step_by(per_txn));
        firsts.map(Ok).try_for_each_concurrent(2, write).await
    }

    /// Asserts that `pairs` are exactly the keys with these numbers, with their values.
    pub fn assert_pairs(&self, numbers: Range<usize>, pairs: &[KeyValue]) {
        assert_eq!(pairs.len(), numbers.len(), "the number of keys of {self:?}");
        for (number, pair) in numbers.zip(pairs) {
            self.assert_pair(number, pair);
        }
    }

    pub fn assert_pair(&self, number: usize, pair: &KeyValue) {
        assert_eq!(pair.key, self.key(number));
        assert!(pair.value == self.value(number), "wrong value of {:?}", pair.key);
    }

    /// Like [`assert_pairs`](Self::assert_pairs), for the JSON gateway.
    pub fn assert_json_pairs(&self, numbers: Range<usize>, pairs: &Value) {
        let pairs = pairs.as_array().expect("the response has no keys");
        assert_eq!(pairs.len(), numbers.len(), "the number of keys of {self:?}");
        for (number, pair) in numbers.zip(pairs) {
            self.assert_json_pair(number, pair);
        }
    }

    pub fn assert_json_pair(&self, number: usize, pair: &Value) {
        assert_eq!(pair["key"], BASE64_STANDARD.encode(self.key(number)));
        let groups = self.value_bytes / 3;
        let mut expected = ENCODED_TEXT[4 * (number % DISTINCT_VALUES)..][..4 * groups].to_string();
        BASE64_STANDARD.encode_string(&self.value(number)[3 * groups..], &mut expected);
        assert!(pair["value"] == expected, "wrong value of {:?}", self.key(number));
    }
}
