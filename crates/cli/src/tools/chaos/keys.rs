//! The keys of a run, under a prefix that is unique to the run.
//!
//! ```text
//! pontoon/chaos/5b1f09aa/counter/03          000000000017
//! pontoon/chaos/5b1f09aa/write/03/000000000017
//! ```

use std::collections::BTreeSet;

use bytes::Bytes;
use pontoon_client::{Condition, Op, Txn};
use pontoon_proto::lock_queue::get_key;
use pontoon_proto::pb::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, TxnRequest,
};
use pontoon_proto::prefix_end;

const PAGE_SIZE: i64 = 2000;

pub struct Keys {
    prefix: String,
}

/// Fixed width, so that keys sort by number.
fn sortable(number: u64) -> String {
    format!("{number:012}")
}

impl Keys {
    /// Appends a random part to `prefix`.
    pub fn with_prefix(prefix: &str) -> Keys {
        let run = rand::random::<u32>();
        Keys {
            prefix: format!("{prefix}{run:08x}/"),
        }
    }

    pub fn prefix(&self) -> &str {
        &self.prefix
    }

    fn counter_key(&self, writer: usize) -> Bytes {
        format!("{}counter/{writer:02}", self.prefix).into()
    }

    fn write_prefix(&self, writer: usize) -> String {
        format!("{}write/{writer:02}/", self.prefix)
    }

    /// Creates a writer's counter.
    pub fn initial_counter(&self, writer: usize) -> PutRequest {
        PutRequest {
            key: self.counter_key(writer),
            value: sortable(0).into(),
            ..PutRequest::default()
        }
    }

    /// See [`super::write_history`] for why a write has this form.
    pub fn write(&self, writer: usize, number: u64) -> TxnRequest {
        let counter = self.counter_key(writer);
        let write_key = format!("{}{}", self.write_prefix(writer), sortable(number));
        Txn::new()
            .when(Condition::value(&counter).less_than(sortable(number)))
            .then(Op::put(&counter, sortable(number)))
            .then(Op::put(write_key, ""))
            .into()
    }

    /// A linearizable read of a counter.
    pub fn counter(&self, writer: usize) -> RangeRequest {
        get_key(&self.counter_key(writer))
    }

    /// 0 if this is not a number.
    pub fn parse_number(value: &[u8]) -> u64 {
        std::str::from_utf8(value)
            .ok()
            .and_then(|text| text.parse().ok())
            .unwrap_or(0)
    }

    /// A page of a writer's writes, starting after the one with this number.
    pub fn page(&self, writer: usize, after: u64, serializable: bool) -> RangeRequest {
        let prefix = self.write_prefix(writer);
        RangeRequest {
            key: format!("{prefix}{}", sortable(after + 1)).into(),
            range_end: prefix_end(prefix.as_bytes()),
            limit: PAGE_SIZE,
            serializable,
            keys_only: true,
            ..RangeRequest::default()
        }
    }

    pub fn write_numbers(page: &RangeResponse) -> BTreeSet<u64> {
        let keys = page.kvs.iter().map(|kv| &kv.key);
        keys.filter_map(|key| Some(Keys::parse_number(key.rsplit(|byte| *byte == b'/').next()?)))
            .collect()
    }

    pub fn delete_request(&self) -> DeleteRangeRequest {
        DeleteRangeRequest {
            key: self.prefix.clone().into(),
            range_end: prefix_end(self.prefix.as_bytes()),
            ..DeleteRangeRequest::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use pontoon_proto::pb::etcdserverpb::request_op::Request;
    use pontoon_proto::pb::mvccpb::KeyValue;

    use super::*;

    #[test]
    fn reads_and_cleanup_cover_the_written_keys() {
        let keys = Keys::with_prefix("a/");
        let txn = keys.write(3, 17);
        let puts: Vec<&PutRequest> = txn
            .success
            .iter()
            .filter_map(|op| match &op.request {
                Some(Request::RequestPut(put)) => Some(put),
                _ => None,
            })
            .collect();
        assert_eq!(puts[0].key, keys.counter(3).key);
        assert_eq!(Keys::parse_number(&puts[0].value), 17);
        let pair = KeyValue {
            key: puts[1].key.clone(),
            ..KeyValue::default()
        };
        let page = RangeResponse {
            kvs: vec![pair],
            ..RangeResponse::default()
        };
        assert_eq!(Keys::write_numbers(&page), [17].into());
        let request = keys.page(3, 16, true);
        assert!(request.key <= puts[1].key && puts[1].key < request.range_end);
        assert!(keys.page(3, 17, true).key > puts[1].key);
        let removed = keys.delete_request();
        let is_removed = |key: &Bytes| removed.key <= *key && *key < removed.range_end;
        assert!(puts.iter().all(|put| is_removed(&put.key)));
    }
}
