//! Operation counts for metrics. They follow etcd's rules, so that etcd dashboards show the same numbers.
//!
//! etcd accesses its store in passes. At the end of each pass it counts the ranges, puts and deletes, plus
//! one transaction if the pass had more than one operation.
//!
//! * A put with `prev_kv` counts as a range and a put, and therefore also as a transaction.
//! * A write transaction has two passes: one for its compares and checks, and one for its operations.
//! * Revoking or expiring a lease is one pass, with one delete per key.
//! * A compaction counts as one range, because etcd reads a key to get the revision for the response.
//!
//! Every member that applies a command counts it. A read is counted only by the member that serves it.

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct OpCounts {
    /// Range operations, plus one for each compare.
    pub ranges: u64,
    pub puts: u64,
    /// Delete operations, regardless of how many keys they deleted.
    pub deletes: u64,
    /// Passes with more than one operation.
    pub txns: u64,
    /// Operations in the current pass.
    in_pass: u64,
}

impl OpCounts {
    /// The counts for a single range outside a transaction.
    pub fn of_one_range() -> OpCounts {
        OpCounts {
            ranges: 1,
            ..OpCounts::default()
        }
    }

    pub fn range(&mut self) {
        self.ranges += 1;
        self.in_pass += 1;
    }

    pub fn put(&mut self) {
        self.puts += 1;
        self.in_pass += 1;
    }

    pub fn delete(&mut self) {
        self.deletes += 1;
        self.in_pass += 1;
    }

    pub fn end_pass(&mut self) {
        self.txns += u64::from(self.in_pass > 1);
        self.in_pass = 0;
    }
}
