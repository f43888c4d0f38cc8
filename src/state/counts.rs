//! Operation counts, as etcd counts them, so that its dashboards show the same numbers.
//!
//! etcd works in passes over its store, and counts at the end of each: ranges, puts and deletes, and one transaction if
//! the pass had more than one of them.
//!
//! * A put with `prev_kv` is a range and a put, and so a transaction.
//! * A transaction that writes has two passes, one for compares and checks, one for its operations.
//! * The end of a lease is a pass with one delete per key.
//! * A compaction counts one range, as etcd reads a key to get the revision for the response.
//!
//! Each member that applies a command counts it; a read is counted by the member that serves it.

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct OpCounts {
    /// Ranges, and one for each compare.
    pub ranges: u64,
    pub puts: u64,
    /// Deleted ranges, however many keys they had.
    pub deletes: u64,
    /// Passes with more than one operation.
    pub txns: u64,
    /// Operations in the present pass.
    in_pass: u64,
}

impl OpCounts {
    /// Of a range outside a transaction.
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
