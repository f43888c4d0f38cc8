//! Counts a connection's calls by method, key and error, for the table of the heaviest clients.
//!
//! All connections share the tables and their lock. So once a connection is busy, only a sample of its small calls is
//! counted, each for several. Its first calls in every interval, large calls and errors are always counted.

use std::sync::atomic::Ordering::Relaxed;

use super::Account;
use crate::metrics::call_table::{Caller, Load};
use crate::metrics::key_name::KeyName;

/// The requests in one interval from which a connection is busy.
const BUSY_REQUESTS: u64 = 32;
/// One in 2 to the power of this many calls is in the sample.
const SAMPLE_BITS: u32 = 4;
const LARGE_BYTES: u64 = 16 << 10;
/// 2^64 divided by the golden ratio. Its multiples have no period that a client's pattern of calls could share.
const SPREAD: u64 = 0x9e37_79b9_7f4a_7c15;

impl Account {
    /// Counts a call of etcd's API, or a part of a stream. `key` and `range_end` are empty if it has none.
    #[inline]
    pub fn count_call(&self, method: &str, [key, range_end]: [&[u8]; 2], mut load: Load) {
        if load.bytes < LARGE_BYTES && self.tally().requests.get() > BUSY_REQUESTS {
            let number = self.0.sampled_calls.fetch_add(1, Relaxed);
            if number.wrapping_mul(SPREAD) >> (u64::BITS - SAMPLE_BITS) != 0 {
                return;
            }
            load.requests <<= SAMPLE_BITS;
            load.bytes <<= SAMPLE_BITS;
        }
        let key = (!key.is_empty()).then(|| KeyName::of(key, range_end));
        self.as_caller(|caller| self.0.admission.calls.lock().add_call(caller, method, key, load));
    }

    pub fn count_error(&self, error: &str) {
        self.as_caller(|caller| self.0.admission.calls.lock().add_error(caller, error));
    }

    fn as_caller(&self, count: impl FnOnce(Caller<'_>)) {
        // `client` covers the user.
        let hash = super::hash((self.0.client.load(Relaxed), &self.0.address, &self.0.name));
        count(Caller {
            hash,
            id: &|| self.0.client_id(),
        });
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::admission::Admission;

    #[test]
    fn sample_estimates_a_hot_key_and_invents_no_other() {
        let admission = Arc::new(Admission::default());
        for _ in 0..40 {
            let account = Account::open(&admission, "client");
            for number in 0..600 {
                let key = if number % 2 == 0 {
                    "hot".to_string()
                } else {
                    format!("key{number}")
                };
                account.tally().requests.add(1);
                account.count_call(
                    "Range",
                    [key.as_bytes(), b""],
                    Load {
                        requests: 1,
                        bytes: 99,
                    },
                );
            }
        }
        let [hot] = admission
            .take_activity()
            .summarize(1)
            .hot_keys
            .try_into()
            .unwrap();
        assert!(
            hot.name == "hot" && hot.requests.abs_diff(12_000) < 1200,
            "{hot:?}"
        );
    }
}
