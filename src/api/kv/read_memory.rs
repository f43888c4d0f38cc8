//! The memory of a read, whose size is unknown until it has run.
//!
//! A read grows its permit as it loads values. It never waits for memory while it holds some, because all
//! readers could then wait for each other. Instead it fails, waits for twice as much or for its likely size,
//! and starts again. The failed attempts cost no more than the last one.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex};

use pontoon_proto::error::Error;
use pontoon_proto::poison::IgnorePoison;
use pontoon_store::state::{MemoryMeter, ReadSize};

use crate::admission::{Account, Permit, Ticket};

/// What a read produces.
#[derive(Clone, Copy)]
pub enum Output {
    Encoded,
    /// Structs, which are encoded later.
    Decoded,
    /// Likewise, for a write that is applied already, and so cannot be refused.
    AfterWrite,
}

pub struct ReadMemory {
    account: Account,
    output: Output,
    /// How many copies of the response exist at the peak.
    copies: u64,
    needed: AtomicU64,
    /// The part of `needed` that the read frees when it ends.
    scratch: AtomicU64,
    expected: AtomicU64,
    is_denied: AtomicBool,
    /// `None` while the ticket covers the read.
    permit: Mutex<Option<Permit>>,
}

impl ReadMemory {
    pub fn new(ticket: &Ticket, output: Output) -> Arc<ReadMemory> {
        Arc::new(ReadMemory {
            account: ticket.account().clone(),
            output,
            copies: match output {
                Output::Encoded => 1 + ticket.extra_copies(),
                // The structs are freed before the first extra copy is made.
                Output::Decoded | Output::AfterWrite => 1 + ticket.extra_copies().max(1),
            },
            needed: AtomicU64::new(0),
            scratch: AtomicU64::new(0),
            expected: AtomicU64::new(0),
            is_denied: AtomicBool::new(false),
            permit: Mutex::new(None),
        })
    }

    /// Prepares another attempt after one in the class `size` has exceeded its budget. Returns its class.
    pub async fn prepare_retry(&self, size: ReadSize) -> Result<ReadSize, Error> {
        let needed = self.needed.swap(0, Relaxed);
        self.scratch.store(0, Relaxed);
        let is_denied = self.is_denied.swap(false, Relaxed);
        // The next class has a queue of its own, in which the memory would be idle.
        self.permit.lock().ignore_poison().take();
        if !is_denied {
            return size.next().ok_or(Error::ResponseTooLarge);
        }
        let max = self.account.max_memory();
        let amount = next_amount(needed, max).ok_or(Error::ResponseExceedsMemory)?;
        // A few large values can make the expectation far too high, so it must remain easy to grant.
        let likely = (needed + self.expected.load(Relaxed)).min(max / 4);
        let permit = match self.output {
            Output::AfterWrite => self.account.memory_to_finish(amount.max(likely)).await?,
            Output::Encoded | Output::Decoded => self.account.memory(amount.max(likely), 0).await?,
        };
        *self.permit.lock().ignore_poison() = Some(permit);
        Ok(size)
    }

    /// Returns the permit for the result. `encoded_bytes` is its exact size, if that is known.
    pub fn finish(&self, encoded_bytes: impl FnOnce() -> Option<usize>) -> Option<Permit> {
        let mut permit = self.permit.lock().ignore_poison().take()?;
        let exact = encoded_bytes().map(|bytes| bytes as u64 * self.copies);
        permit.shrink_to(exact.unwrap_or(self.needed.load(Relaxed) - self.scratch.load(Relaxed)));
        Some(permit)
    }

    fn try_grow(&self, needed: u64) -> bool {
        let mut permit = self.permit.lock().ignore_poison();
        let permit = permit.get_or_insert_with(|| self.account.no_memory());
        let is_granted = needed <= permit.amount() || {
            let max = self.account.max_memory();
            needed <= max && permit.try_grow_to(max.min(needed + needed / 16))
        };
        self.is_denied.store(!is_granted, Relaxed);
        is_granted
    }
}

impl MemoryMeter for ReadMemory {
    fn try_add(&self, response: usize, scratch: usize) -> bool {
        self.scratch.fetch_add(scratch as u64, Relaxed);
        let more = response as u64 * self.copies + scratch as u64;
        let needed = self.needed.fetch_add(more, Relaxed) + more;
        needed <= Ticket::SMALL_BYTES || self.try_grow(needed)
    }

    fn expect(&self, response: usize) {
        self.expected.store(response as u64 * self.copies, Relaxed);
    }
}

/// How much to wait for after `needed` was denied. The steps get smaller near `max`, which is available only
/// when the member has almost no other clients.
fn next_amount(needed: u64, max: u64) -> Option<u64> {
    let rest = max.checked_sub(needed)?;
    Some(max.min(needed + needed.min((rest / 4).max(max / 16))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn amounts_double_and_then_approach_the_maximum() {
        let amounts = std::iter::successors(Some(50), |held| next_amount(held + 1, 1000));
        assert_eq!(
            Vec::from_iter(amounts),
            [50, 102, 206, 405, 554, 666, 750, 813, 876, 939, 1000]
        );
    }
}
