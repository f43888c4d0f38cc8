//! Admission control: bounds what all clients use together, and shares it fairly.
//!
//! Each [`Resource`] has a [`pool`]. Work takes a [`Permit`] from it first, and waits in a [`fair_queue`] if
//! there is none. A permit belongs to the [`Account`] of a connection, which belongs to a client: the user,
//! else the name in the certificate, else the address. A request keeps its memory in a [`Ticket`] until the
//! last byte of its response is sent.
//!
//! Accounts are estimates, so they only decide who waits. The memory of the process decides whether anyone must
//! ([`budget`]). As that memory runs out, the member takes these steps in order:
//!
//! 1. It shrinks its caches ([`monitor`]).
//! 2. It pauses reading from connections whose buffers it cannot pay for.
//! 3. Requests wait, except small ones, which have a reserve.
//! 4. New connections and watches, which cannot use the reserve, are refused after their wait.
//! 5. It closes connections of the client that holds the most ([`eviction`]), and finally those of a client
//!    whose small requests are refused.
//!
//! Every wait for memory has a time limit. A request acquires memory before a thread or the write window. A
//! response waits for one piece at a time, and its earlier pieces are freed without its help.
//!
//! Raft, apply and the member's own tasks have no account, so they never wait here.

mod account;
mod budget;
mod busy;
mod eviction;
mod fair_queue;
mod monitor;
mod pool;
mod resource;
mod tally;
#[cfg(test)]
mod tests;
mod ticket;
mod turns;

pub use self::account::{Account, Admission, MAX_MEMORY_WAIT, OpenWatch, Permit, Transfer};
pub use self::budget::Budget;
pub use self::fair_queue::{Demand, Need};
pub use self::monitor::MemorySource;
pub use self::pool::PoolStats;
pub use self::resource::Resource;
pub use self::ticket::{Ticket, Unsent};
