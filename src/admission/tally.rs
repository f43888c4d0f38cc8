//! The activity of one connection, for the table of the heaviest clients.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use pontoon_proto::pb::pontoon::client::ClientActivity;

/// [`ClientActivity`] describes the fields.
#[derive(Default)]
pub struct Tally {
    pub requests: Count,
    pub received_bytes: Count,
    pub sent_bytes: Count,
    pub(super) read_us: Count,
    pub(super) waits: Count,
    pub(super) refusals: Count,
    pub(super) watches: AtomicU64,
}

impl Tally {
    /// Whether there is anything to report. The account of a TLS handshake usually has nothing.
    pub(super) fn is_active(&self) -> bool {
        let counts = [
            &self.requests,
            &self.received_bytes,
            &self.sent_bytes,
            &self.read_us,
            &self.waits,
            &self.refusals,
        ];
        counts.iter().any(|count| count.get() > 0)
    }

    /// Returns the counts since the last call.
    pub(super) fn take(&self) -> ClientActivity {
        ClientActivity {
            requests: self.requests.take(),
            received_bytes: self.received_bytes.take(),
            sent_bytes: self.sent_bytes.take(),
            read_us: self.read_us.take(),
            waits: self.waits.take(),
            refusals: self.refusals.take(),
            watches: self.watches.load(Relaxed),
            ..ClientActivity::default()
        }
    }
}

#[derive(Default)]
pub struct Count(AtomicU64);

impl Count {
    #[inline]
    pub fn add(&self, amount: u64) {
        self.0.fetch_add(amount, Relaxed);
    }

    #[inline]
    pub(super) fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }

    fn take(&self) -> u64 {
        self.0.swap(0, Relaxed)
    }
}
