//! The memory of one request, from its first byte to the last byte of its response.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::time::Duration;

use parking_lot::Mutex;
use pontoon_proto::error::Error;
use tokio::sync::{Notify, OwnedMutexGuard};

use super::account::{Account, Permit, Stepping, Transfer};
use super::budget::Uploads;
use super::fair_queue::{Demand, Need, SMALL_COST, UNLIMITED};
use super::resource::Resource;
use crate::audit::{Object, Outcome, Trail};
use crate::traces::RequestSummary;

/// A response builds its next piece once the client has no more than this left to read.
const MAX_UNSENT_BYTES: u64 = 256 << 10;
/// How long a response waits for the memory of a piece. Other responses free theirs at the pace of their links.
const MAX_PIECE_WAIT: Duration = Duration::from_secs(60);

/// Holds a request's memory until the last clone is dropped.
#[derive(Debug, Clone)]
pub struct Ticket(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    account: Account,
    request: Mutex<Permit>,
    /// What `request` counts toward the pool's uploads.
    upload: Mutex<Uploads>,
    finisher: Mutex<Option<(OwnedMutexGuard<()>, Stepping)>>,
    response: Mutex<Option<Permit>>,
    /// The memory that covers pieces of the response in advance.
    prepaid: AtomicU64,
    next_piece: Mutex<Option<Permit>>,
    unsent: AtomicU64,
    has_sent: Notify,
    /// How many times its size a piece needs.
    copies: AtomicU64,
    summary: RequestSummary,
    audit: Trail,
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
            upload: Mutex::default(),
            finisher: Mutex::default(),
            account,
            response: Mutex::default(),
            prepaid: AtomicU64::default(),
            next_piece: Mutex::default(),
            unsent: AtomicU64::default(),
            has_sent: Notify::new(),
            copies: 1.into(),
            summary: RequestSummary::default(),
            audit: Trail::default(),
        }))
    }

    pub fn account(&self) -> &Account {
        &self.0.account
    }

    pub fn summary(&self) -> &RequestSummary {
        &self.0.summary
    }

    /// Records the user that the request has authenticated as.
    pub fn set_user(&self, user: &str) {
        self.account().set_user(user);
        self.audit().set_user(user);
    }

    pub fn audit(&self) -> &Trail {
        &self.0.audit
    }

    /// Counts an error for the client, and logs what the request has added to its [audit trail](Trail) since the last
    /// call, or else a denial of the object that `denied` returns.
    pub fn record_outcome(
        &self,
        action: impl std::fmt::Display,
        outcome: Outcome,
        denied: impl FnOnce() -> Object,
    ) {
        let account = self.account();
        if outcome != Outcome::Ok
            && let Some(error) = self.audit().describe_error(&action, outcome)
        {
            account.count_error(&error);
        }
        let client = (account.address(), account.common_name());
        self.audit().log(client, action, outcome, denied);
    }

    /// Adds memory for the request, unless that would mean waiting.
    pub fn try_add(&self, demand: Demand) -> bool {
        self.0.request.lock().try_add(demand)
    }

    /// Waits for memory for the request. See [`Account::memory`]. Fails at once if it can never fit.
    pub async fn add(&self, demand: Demand) -> Result<(), Error> {
        if self.exceeds_memory(demand.cost) {
            return Err(Error::RequestTooLarge);
        }
        let permit = self.account().memory(demand).await?;
        self.0.request.lock().merge(permit);
        Ok(())
    }

    /// Waits for more memory for an upload that holds some already, and frees it only by finishing.
    ///
    /// Such uploads could fill the pool, and then all wait. So one of them at a time, the *finisher*, may
    /// exceed the pool. The memory that it frees lets others finish, and so on.
    pub async fn add_step(&self, demand: Demand) -> Result<(), Error> {
        let pool = self.account().pool(Resource::Memory);
        let _waiting = Stepping::new(self.account());
        let may_exceed = self.0.request.lock().amount() + demand.cost <= pool.max_excess();
        let exceed = async {
            if self.0.finisher.lock().is_none() {
                let finisher = pool.become_finisher().await;
                *self.0.finisher.lock() = Some((finisher, Stepping::new(self.account())));
            }
            self.0.request.lock().add(pool.force(demand));
        };
        let wait = async {
            // If all of them piled up data while waiting, they would exhaust the memory and be dropped
            // together.
            if demand.parked > 0 && pool.parked() > pool.max_excess() {
                return Err(self.account().refuse(Resource::Memory));
            }
            self.add(demand).await
        };
        tokio::select! {
            biased;
            () = exceed, if may_exceed => Ok(()),
            added = wait => added,
        }
    }

    /// Adds memory for the request out of turn, unless memory is exhausted.
    pub fn overdraw(&self, demand: Demand) -> bool {
        let permit = self.account().try_overdraw(demand);
        permit.map(|permit| self.0.request.lock().merge(permit)).is_some()
    }

    /// Records that the request's memory is allocated, except for `bytes` that are for data which is still arriving.
    pub fn settle_except(&self, bytes: u64) {
        let mut request = self.0.request.lock();
        request.settle_except(bytes);
        let is_large_upload = request.promised() > 0 && request.amount() > SMALL_COST;
        self.0.set_upload(Uploads {
            held: if is_large_upload { request.amount() } else { 0 },
            arriving: request.promised(),
        });
    }

    /// Holds the memory of the response, instead of that of any earlier one.
    pub fn hold_response(&self, permit: Permit) {
        self.0.prepaid.fetch_add(permit.amount(), Relaxed);
        if let Some(earlier) = self.0.response.lock().replace(permit) {
            self.0.prepaid.fetch_sub(earlier.amount(), Relaxed);
        }
    }

    /// Waits for the memory of a response that is held as a whole.
    pub async fn reserve_response(&self, bytes: u64) -> Result<(), Error> {
        if bytes > Self::SMALL_BYTES {
            self.hold_response(self.reserve(bytes).await?);
        }
        Ok(())
    }

    /// Waits for memory that the request needs in order to finish.
    pub async fn reserve(&self, bytes: u64) -> Result<Permit, Error> {
        if self.exceeds_memory(bytes) {
            return Err(Error::ResponseExceedsMemory);
        }
        // Large requests could fill the pool before any of them has the memory to finish.
        let is_large = self.0.request.lock().amount() > SMALL_COST;
        let need = if is_large { Need::Finishing } else { Need::Request };
        self.account().memory(Demand::new(need, bytes)).await
    }

    /// Whether the request could not get `bytes` more even if it were the only one.
    fn exceeds_memory(&self, bytes: u64) -> bool {
        let held = self.0.request.lock().amount();
        held + bytes > self.account().max_memory()
    }

    /// Waits for the memory of the next message of a stream. The caller encodes the message, and then
    /// [holds](Self::hold_piece) the permit for it.
    pub async fn reserve_message(&self, bytes: usize) -> Result<Permit, Error> {
        // A stream can last for hours, so many of them would keep the reserve from short requests.
        let demand = Demand::new(Need::Lasting, bytes as u64);
        self.account().memory_within(MAX_PIECE_WAIT, demand).await
    }

    /// Makes the memory of each piece include its conversion to text, so that no piece waits a second time.
    pub fn set_copies(&self, copies: u64) {
        self.0.copies.store(copies, Relaxed);
    }

    /// Acquires the memory for the next piece of the response, which the caller builds at once. Returns `false` if
    /// that would mean waiting for the client or for memory.
    #[inline]
    pub fn try_reserve_piece(&self, bytes: usize) -> bool {
        let Some(demand) = self.piece_demand(bytes) else {
            return true;
        };
        let mut permit = self.account().no_memory();
        let is_granted = self.0.unsent.load(Relaxed) <= MAX_UNSENT_BYTES && permit.try_add(demand);
        self.hold_piece(is_granted.then_some(permit));
        is_granted
    }

    /// Waits until the client is ready for the next piece of the response, and then for its memory.
    pub async fn reserve_piece(&self, bytes: usize) -> Result<(), Error> {
        self.take_piece();
        self.wait_for_client().await;
        if let Some(demand) = self.piece_demand(bytes) {
            self.hold_piece(Some(self.account().memory_within(MAX_PIECE_WAIT, demand).await?));
        }
        Ok(())
    }

    /// Returns `None` if the ticket covers the piece already.
    fn piece_demand(&self, bytes: usize) -> Option<Demand> {
        let copies = self.0.copies.load(Relaxed);
        let bytes = bytes as u64 * copies;
        let is_covered = self.unreserved(self.0.unsent.load(Relaxed) + bytes) == 0;
        (!is_covered).then(|| Demand::of(bytes).promise(copies > 1))
    }

    /// Waits until the client has read most of the earlier pieces.
    pub async fn wait_for_client(&self) {
        loop {
            let has_sent = self.0.has_sent.notified();
            if self.0.unsent.load(SeqCst) <= MAX_UNSENT_BYTES {
                return;
            }
            has_sent.await;
        }
    }

    /// Reserves a piece that is built from smaller ones. Its memory covers those, so that they never wait.
    pub async fn build_piece<T>(&self, bytes: usize, build: impl Future<Output = T>) -> Result<T, Error> {
        self.reserve_piece(bytes).await?;
        let permit = self.take_piece();
        self.0.prepaid.fetch_add(UNLIMITED, Relaxed);
        let piece = build.await;
        self.0.prepaid.fetch_sub(UNLIMITED, Relaxed);
        self.hold_piece(permit);
        Ok(piece)
    }

    /// Takes the memory of the latest piece, for a consumer other than the connection.
    pub fn take_piece(&self) -> Option<Permit> {
        self.0.next_piece.lock().take()
    }

    /// Holds the memory of the next piece.
    pub fn hold_piece(&self, permit: Option<Permit>) {
        *self.0.next_piece.lock() = permit;
    }

    fn unreserved(&self, unsent: u64) -> u64 {
        unsent.saturating_sub(Self::SMALL_BYTES + self.0.prepaid.load(Relaxed))
    }

    /// Accounts for a piece of the response until it is sent. Fails if the piece was not reserved, and memory is
    /// exhausted.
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
        if total > Self::SMALL_BYTES {
            unsent.memory = Some(Box::new(self.reserve_unsent(self.unreserved(total).min(bytes))?));
        }
        Ok(unsent)
    }

    fn reserve_unsent(&self, bytes: u64) -> Result<Permit, Error> {
        let mut response = self.0.response.lock();
        response.iter_mut().for_each(Permit::settle);
        let mut permit = self.take_piece().unwrap_or_else(|| self.account().no_memory());
        permit.shrink_to(bytes);
        if permit.amount() < bytes {
            permit.merge(self.account().overdraw(Demand::of(bytes - permit.amount()))?);
        }
        Ok(permit)
    }
}

impl Inner {
    fn set_upload(&self, upload: Uploads) {
        let before = std::mem::replace(&mut *self.upload.lock(), upload);
        self.account.pool(Resource::Memory).update_uploads(before, upload);
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        if *self.upload.get_mut() != Uploads::default() {
            self.set_upload(Uploads::default());
        }
    }
}

/// A ticket without limits, for work that no client has requested.
impl Default for Ticket {
    fn default() -> Ticket {
        Ticket::new(Account::unlimited())
    }
}

/// A piece of a response that the client has not read yet.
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
        if self.ticket.0.unsent.fetch_sub(self.bytes, SeqCst) > MAX_UNSENT_BYTES {
            self.ticket.0.has_sent.notify_waiters();
        }
    }
}
