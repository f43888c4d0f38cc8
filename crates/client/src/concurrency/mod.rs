//! Distributed mutexes and leader elections.
//!
//! Both are a [`queue`] of keys in the format of Go's `clientv3/concurrency`, so they interoperate with that
//! package, with etcdctl, and with the Lock and Election services.
//!
//! Unlike in Go, every acquisition has its own lease, and ends by revoking it. That makes cancellation safe.
//! With a shared lease, a request that a paused member executes late could recreate a key after its deletion,
//! and the lock would be held without an owner. With a revoked lease, that request fails. And if the
//! revocation is lost, the lease expires.

mod election;
mod fence;
mod guard;
mod mutex;
mod queue;

pub use self::election::{Election, Leadership};
pub use self::guard::MutexGuard;
pub use self::mutex::Mutex;
