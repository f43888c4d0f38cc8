//! Decides what a revert does with a key that differs from the target.
//!
//! A key that changed after `--keep-after` was not in the plan that the user reviewed, so a later or resumed
//! run leaves it alone. Writing a key that had or has a lease could resurrect a released lock, or remove a
//! held one, so that needs an option. A restored key gets its former lease, and still expires with its owner.
//! `--regrant-leases` never restores a lock, because a lease without an owner would block every waiter.
//! No option deletes a lock that was acquired after the target, because its holder would keep working.
//!
//! A Kubernetes object keeps its UID for life, and its deletion is final once it has begun. Controllers rely on both:
//! they would never clean up after an object that is replaced in place, and would delete a marked one again.

use bytes::Bytes;
use pontoon_proto::lock_queue::lease_key;

use crate::commands::history::differences::Difference;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Action {
    Create,
    Update,
    Delete,
    Skip(Reason),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    /// The key changed after `--keep-after`.
    Changed,
    /// The key has a later change that is not selected.
    Overwritten,
    /// The key has a new lease, which may be another client's.
    NewLease,
    HasLease,
    HadLease,
    LeaseEnded,
    /// The key was a place in the queue of a lock or an election.
    Lock,
    /// The key has become such a place.
    HeldLock,
    /// The Kubernetes object to restore has a `deletionTimestamp`.
    WasBeingDeleted,
    /// The current Kubernetes object has one.
    IsBeingDeleted,
    /// Another Kubernetes object has taken the name.
    OtherUid,
    /// Deleting only the Namespace object would leave its contents behind.
    IsNamespace,
}

/// How a revert treats keys that had or have a lease.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Leases {
    Skip,
    /// Restores a key if its former lease is alive.
    Reattach,
    /// Also replaces an ended lease with a new one, which has this TTL in seconds.
    Regrant(i64),
}

/// The facts about a key that its two states do not show.
#[derive(Clone, Copy)]
pub struct Facts {
    /// The reason to skip the key that its history gives.
    pub conflict: Option<Reason>,
    /// Whether the key was selected by its writer.
    pub is_selected: bool,
    pub has_lease_ended: bool,
}

pub fn decide(difference: &Difference, facts: Facts, leases: Leases) -> Action {
    let lease_then = difference.then.as_ref().map_or(0, |pair| pair.lease);
    let lease_now = difference.now.as_ref().map_or(0, |pair| pair.lease);
    let regrants = matches!(leases, Leases::Regrant(_));
    if let Some(reason) = facts.conflict.or_else(|| kubernetes_conflict(difference)) {
        Action::Skip(reason)
    } else if lease_now != 0 && lease_now != lease_then && !facts.is_selected {
        Action::Skip(Reason::NewLease)
    } else if lease_now != lease_then && is_lock(&difference.key, lease_now) {
        Action::Skip(Reason::HeldLock)
    } else if (facts.has_lease_ended || regrants) && is_lock(&difference.key, lease_then) {
        Action::Skip(Reason::Lock)
    } else if facts.has_lease_ended && !regrants {
        Action::Skip(Reason::LeaseEnded)
    } else if lease_now != 0 && leases == Leases::Skip {
        Action::Skip(Reason::HasLease)
    } else if lease_then != 0 && leases == Leases::Skip {
        Action::Skip(Reason::HadLease)
    } else {
        match (&difference.then, &difference.now) {
            (None, _) => Action::Delete,
            (_, None) => Action::Create,
            _ => Action::Update,
        }
    }
}

/// An unreadable object fails the whole plan, if the plan would write it.
fn kubernetes_conflict(difference: &Difference) -> Option<Reason> {
    match difference.objects().ok()? {
        [Some(then), _] if then.is_being_deleted => Some(Reason::WasBeingDeleted),
        [Some(then), Some(now)] if then.uid != now.uid => Some(Reason::OtherUid),
        [_, Some(now)] if now.is_being_deleted => Some(Reason::IsBeingDeleted),
        [None, Some(now)] if now.is("Namespace") => Some(Reason::IsNamespace),
        _ => None,
    }
}

/// etcd's locks and elections name each key after its lease.
pub fn is_lock(key: &[u8], lease: i64) -> bool {
    lease != 0 && key.ends_with(&lease_key(&Bytes::from_static(b"/"), lease))
}
