//! Every kind of sorted list, and a check of its response.

use std::collections::HashSet;

use pontoon::pb::etcdserverpb::range_request::{SortOrder, SortTarget};
use pontoon::pb::etcdserverpb::{RangeRequest, RangeResponse};
use pontoon::pb::mvccpb::KeyValue;

use super::dataset::Dataset;

const LIMIT: usize = 100;

#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Sort {
    pub target: SortTarget,
    pub order: SortOrder,
    pub keys_only: bool,
    /// 0 for no limit.
    pub limit: usize,
}

impl Sort {
    /// Each target and order, with and without `keys_only` and a limit.
    pub fn all() -> Vec<Sort> {
        use SortTarget::{Create, Key, Mod, Value, Version};

        let mut sorts = Vec::new();
        for target in [Key, Version, Create, Mod, Value] {
            for order in [SortOrder::None, SortOrder::Ascend, SortOrder::Descend] {
                for keys_only in [false, true] {
                    sorts.extend([0, LIMIT].map(|limit| Sort {
                        target,
                        order,
                        keys_only,
                        limit,
                    }));
                }
            }
        }
        sorts
    }

    pub fn of(self, range: RangeRequest) -> RangeRequest {
        RangeRequest {
            sort_target: self.target.into(),
            sort_order: self.order.into(),
            keys_only: self.keys_only,
            limit: self.limit as i64,
            ..range
        }
    }

    /// Checks the response for a whole dataset. `keys` is its unsorted list, which has the revisions. Ties
    /// may be in any order.
    pub fn assert_response(self, data: &Dataset, keys: &[KeyValue], response: &RangeResponse) {
        let field = |number: usize| match self.target {
            SortTarget::Key => (number as i64, &[][..]),
            SortTarget::Version => (keys[number].version, &[][..]),
            SortTarget::Create => (keys[number].create_revision, &[][..]),
            SortTarget::Mod => (keys[number].mod_revision, &[][..]),
            SortTarget::Value => (0, data.value(number)),
        };
        let limit = if self.limit == 0 { data.keys } else { self.limit };
        // Without an order, etcd sorts only the first keys: one more than the limit.
        let candidates = match self.order {
            SortOrder::None => data.keys.min(limit + 1),
            _ => data.keys,
        };
        let mut expected = Vec::from_iter((0..candidates).map(field));
        expected.sort_unstable();
        if self.order == SortOrder::Descend {
            expected.reverse();
        }
        expected.truncate(limit);

        let summary = (response.kvs.len(), response.count as usize, response.more);
        assert_eq!(
            summary,
            (expected.len(), data.keys, limit < data.keys),
            "{self:?}"
        );
        let mut seen = HashSet::new();
        for (pair, expected) in response.kvs.iter().zip(expected) {
            let number = data.number(&pair.key);
            let value = if self.keys_only { &[] } else { data.value(number) };
            assert!(pair.value == value, "{self:?}: wrong value of {:?}", pair.key);
            assert!(field(number) == expected, "{self:?}: {:?} is misplaced", pair.key);
            assert!(seen.insert(number), "{self:?}: {:?} is repeated", pair.key);
        }
    }
}
