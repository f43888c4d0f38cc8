//! The memory of one request, from its first byte to the last byte of its response.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};

use pontoon_proto::error::Error;
use pontoon_proto::poison::IgnorePoison;

use super::{Account, Permit, Transfer};
use crate::traces::RequestSummary;

/// Requests of this size can fill the pool before any of them has reserved its response.
const LARGE_REQUEST_BYTES: u64 = 32 << 10;

/// Holds a request's memory until the last clone is dropped.
#[derive(Debug, Clone)]
pub struct Ticket(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    account: Account,
    request: Mutex<Permit>,
    response: Mutex<Option<Permit>>,
    /// The amount of `response`.
    prepaid: AtomicU64,
    next_part: Mutex<Option<Permit>>,
    unsent: AtomicU64,
    extra_copies: AtomicU64,
    summary: RequestSummary,
}

impl Ticket {
    /// The memory of any request: its stream, its future, and small messages.
    pub const BASE_BYTES: u64 = 8 << 10;
    /// [`BASE_BYTES`](Self::BASE_BYTES) includes a message of this size.
    pub const SMALL_BYTES: u64 = 2 << 10;

    /// A ticket without memory.
    pub fn new(account: Account) -> Ticket {
        account.tally().requests.add(1);
        Ticket(Arc::new(Inner {
            request: Mutex::new(account.no_memory()),
            account,
            response: Mutex::default(),
            prepaid: AtomicU64::default(),
            next_part: Mutex::default(),
            unsent: AtomicU64::default(),
            extra_copies: AtomicU64::default(),
            summary: RequestSummary::default(),
        }))
    }

    pub fn account(&self) -> &Account {
        &self.0.account
    }

    pub fn summary(&self) -> &RequestSummary {
        &self.0.summary
    }

    /// Adds memory for the request, unless that would mean waiting.
    pub fn try_add(&self, bytes: u64) -> bool {
        let mut permit = self.0.request.lock().ignore_poison();
        let total = permit.amount() + bytes;
        permit.try_grow_to(total)
    }

    /// Waits for memory for the request. See [`Account::memory`].
    pub async fn add(&self, bytes: u64, parked: u64) -> Result<(), Error> {
        let permit = self.account().memory(bytes, parked).await?;
        self.0.request.lock().ignore_poison().merge(permit);
        Ok(())
    }

    /// Holds the memory of the response, instead of that of any earlier one.
    pub fn hold_response(&self, permit: Permit) {
        self.0.prepaid.store(permit.amount(), Relaxed);
        *self.0.response.lock().ignore_poison() = Some(permit);
    }

    /// Returns the memory of the response, to add more to it.
    pub fn take_response(&self) -> Permit {
        self.0.prepaid.store(0, Relaxed);
        let held = self.0.response.lock().ignore_poison().take();
        held.unwrap_or_else(|| self.account().no_memory())
    }

    /// Waits for the memory of a response whose size is known in advance.
    pub async fn reserve_response(&self, bytes: u64) -> Result<(), Error> {
        if bytes > Self::SMALL_BYTES {
            let bytes = self.check_fits(bytes * (1 + self.extra_copies()))?;
            self.hold_response(if self.request_bytes() > LARGE_REQUEST_BYTES {
                self.account().memory_to_finish(bytes).await?
            } else {
                self.account().memory(bytes, 0).await?
            });
        }
        Ok(())
    }

    /// Waits for the memory to build the next part of a response stream. It is held until that part is sent.
    pub async fn reserve_next_part(&self, bytes: u64) -> Result<(), Error> {
        self.take_next_part();
        if bytes > Self::SMALL_BYTES + self.0.prepaid.load(Relaxed) {
            // The stream holds the part's source meanwhile.
            let permit = Box::pin(self.account().memory_to_finish(self.check_fits(bytes)?)).await?;
            *self.0.next_part.lock().ignore_poison() = Some(permit);
        }
        Ok(())
    }

    fn check_fits(&self, bytes: u64) -> Result<u64, Error> {
        if bytes > self.account().max_memory() {
            return Err(Error::ResponseExceedsMemory);
        }
        Ok(bytes)
    }

    fn request_bytes(&self) -> u64 {
        self.0.request.lock().ignore_poison().amount()
    }

    fn take_next_part(&self) -> Option<Permit> {
        self.0.next_part.lock().ignore_poison().take()
    }

    /// How often the response is copied to convert it for a client that does not use gRPC.
    pub fn extra_copies(&self) -> u64 {
        self.0.extra_copies.load(Relaxed)
    }

    pub fn set_extra_copies(&self, copies: u64) {
        self.0.extra_copies.store(copies, Relaxed);
    }

    /// Accounts for a part of the response until it is sent. Memory that was not reserved is
    /// [overdrawn](Account::overdraw).
    #[inline]
    pub fn start_sending(&self, bytes: usize) -> Result<Unsent, Error> {
        let bytes = bytes as u64;
        let total = self.0.unsent.fetch_add(bytes, Relaxed) + bytes;
        let mut unsent = Unsent {
            ticket: self.clone(),
            bytes,
            transfer: self.account().start_transfer(),
            memory: None,
        };
        let uncovered = total.saturating_sub(Self::SMALL_BYTES + self.0.prepaid.load(Relaxed));
        if uncovered > 0 {
            unsent.memory = Some(Box::new(self.cover(uncovered.min(bytes))?));
        }
        Ok(unsent)
    }

    fn cover(&self, bytes: u64) -> Result<Permit, Error> {
        let Some(mut permit) = self.take_next_part() else {
            return self.account().overdraw(bytes);
        };
        permit.shrink_to(bytes);
        permit.merge(self.account().overdraw(bytes - permit.amount())?);
        Ok(permit)
    }
}

/// A ticket without limits, for work that no client has requested.
impl Default for Ticket {
    fn default() -> Ticket {
        Ticket::new(Account::unlimited())
    }
}

/// A part of a response that the client has not read yet.
pub struct Unsent {
    ticket: Ticket,
    bytes: u64,
    transfer: Transfer,
    /// Boxed, because h2 moves each frame several times.
    memory: Option<Box<Permit>>,
}

impl Unsent {
    pub fn advance(&self, bytes: usize) {
        self.transfer.advance(bytes);
    }
}

impl Drop for Unsent {
    fn drop(&mut self) {
        self.ticket.0.unsent.fetch_sub(self.bytes, Relaxed);
    }
}
