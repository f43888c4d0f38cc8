//! Authorization: checks that a request's user has the required key permissions or the root role.

use bytes::Bytes;
use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::request_op::Request;
use pontoon_proto::pb::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};
use pontoon_proto::pb::pontoon::command::command::Op;
use pontoon_proto::prefix_end;
use pontoon_proto::probe::is_probe;

use super::Auth;
use super::grants::Grants;
use crate::mvcc::KeyRange;
use crate::state::intervals::{Intervals, interval};

/// The identity that a request runs as.
#[derive(Debug, Clone, Copy)]
pub struct Principal<'a> {
    /// The user's name, or empty if the request is not authenticated.
    pub user: &'a str,
    /// The auth revision at which the user was authenticated.
    pub revision: u64,
    /// Whether the request comes from the cluster itself rather than a client, for example when a lease
    /// expires.
    pub system: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Range, watch, compare, `prev_kv`.
    Read,
    /// Put, delete.
    Write,
}

/// Returns the first key of a lease that is not less than the given key.
pub type LeaseKeys<'a> = &'a dyn Fn(i64, &[u8]) -> Option<Bytes>;

impl Auth {
    /// Rejects a command that its user is not authorized to run.
    pub fn permit(
        &self,
        principal: &Principal<'_>,
        op: Option<&Op>,
        lease_keys: LeaseKeys<'_>,
    ) -> Result<(), Error> {
        if !self.enabled || principal.system {
            return Ok(());
        }
        match op {
            Some(Op::Put(request)) => self.permit_put(principal, request, lease_keys),
            Some(Op::DeleteRange(request)) => self.permit_delete_range(principal, request),
            Some(Op::Txn(request)) => self.permit_txn(principal, request, lease_keys),
            // No permission is needed, because the user is not authenticated yet.
            Some(Op::Authenticate(_)) => Ok(()),
            Some(Op::LeaseGrant(_)) => self.permit_user(principal),
            Some(Op::LeaseRevoke(request)) => self.permit_lease_keys(principal, request.id, lease_keys),
            // The lessor's commands normally run as the system principal, which is allowed above.
            Some(
                Op::Compact(_)
                | Op::Alarm(_)
                | Op::Auth(_)
                | Op::RenewTokens(_)
                | Op::ExpireTokens(_)
                | Op::SetMember(_)
                | Op::UpdateMember(_)
                | Op::ClaimMember(_)
                | Op::LeaseExpire(_)
                | Op::LeaseCheckpoint(_)
                | Op::SetFeatureLevel(_)
                | Op::RequireFeatureLevel(_),
            )
            | None => self.permit_root(principal),
        }
    }

    /// Rejects unknown users, and users whose authentication no longer holds.
    pub fn permit_user(&self, principal: &Principal<'_>) -> Result<(), Error> {
        if !self.enabled || principal.system {
            return Ok(());
        }
        if principal.user.is_empty() {
            return Err(Error::UserEmpty);
        }
        if !self.is_still_authenticated(principal.user, principal.revision) {
            return Err(Error::AuthOldRevision);
        }
        if !self.users.contains_key(principal.user) {
            return Err(Error::PermissionDenied);
        }
        Ok(())
    }

    /// Rejects users without the root role.
    pub fn permit_root(&self, principal: &Principal<'_>) -> Result<(), Error> {
        self.permit_user(principal)?;
        if !self.enabled || principal.system || self.is_root(principal.user) {
            Ok(())
        } else {
            Err(Error::PermissionDenied)
        }
    }

    /// Rejects users who lack `access` to any key in the range.
    pub fn permit_keys(
        &self,
        principal: &Principal<'_>,
        access: Access,
        key: &Bytes,
        range_end: &Bytes,
    ) -> Result<(), Error> {
        self.permit_user(principal)?;
        if !self.enabled || principal.system || self.is_root(principal.user) {
            return Ok(());
        }
        if self
            .grants(principal.user, access)
            .covers(&interval(key, range_end))
        {
            Ok(())
        } else {
            Err(Error::PermissionDenied)
        }
    }

    /// The parts of a prefix that the principal may read, in order. Fails if there are none.
    pub fn readable_ranges(&self, principal: &Principal<'_>, prefix: &Bytes) -> Result<Vec<KeyRange>, Error> {
        let end = prefix_end(prefix);
        match self.permit_keys(principal, Access::Read, prefix, &end) {
            Err(Error::PermissionDenied) => {}
            whole => return whole.map(|()| vec![KeyRange::new(prefix, &end)]),
        }
        // No key is empty. Starting at the first key keeps a bound from being a zero byte, which means no bound.
        let start = prefix.clone().max(Bytes::from_static(&[0]));
        let parts = self
            .grants(principal.user, Access::Read)
            .within(&interval(&start, &end));
        if parts.is_empty() {
            return Err(Error::PermissionDenied);
        }
        Ok(parts
            .iter()
            .map(|(from, until)| KeyRange::new(from, until.as_ref().unwrap_or(&end)))
            .collect())
    }

    pub fn permit_range(&self, principal: &Principal<'_>, request: &RangeRequest) -> Result<(), Error> {
        if is_probe(&request.key, &request.range_end) {
            return self.permit_user(principal);
        }
        self.permit_keys(principal, Access::Read, &request.key, &request.range_end)
    }

    /// Checks every compare and the operations of both branches, regardless of which branch will run.
    pub fn permit_txn(
        &self,
        principal: &Principal<'_>,
        request: &TxnRequest,
        lease_keys: LeaseKeys<'_>,
    ) -> Result<(), Error> {
        self.permit_user(principal)?;
        for compare in &request.compare {
            self.permit_keys(principal, Access::Read, &compare.key, &compare.range_end)?;
        }
        let mut ops = request.success.iter().chain(&request.failure);
        ops.try_for_each(|op| self.permit_op(principal, op, lease_keys))
    }

    fn permit_op(
        &self,
        principal: &Principal<'_>,
        op: &RequestOp,
        lease_keys: LeaseKeys<'_>,
    ) -> Result<(), Error> {
        match &op.request {
            // A probe is no exception here. Transactions are checked during apply, where all releases must agree.
            Some(Request::RequestRange(request)) => {
                self.permit_keys(principal, Access::Read, &request.key, &request.range_end)
            }
            Some(Request::RequestPut(request)) => self.permit_put(principal, request, lease_keys),
            Some(Request::RequestDeleteRange(request)) => self.permit_delete_range(principal, request),
            Some(Request::RequestTxn(request)) => self.permit_txn(principal, request, lease_keys),
            None => Ok(()),
        }
    }

    /// Revoking a lease deletes its keys, so attaching a key to a lease requires write access to all keys of
    /// that lease.
    fn permit_put(
        &self,
        principal: &Principal<'_>,
        request: &PutRequest,
        lease_keys: LeaseKeys<'_>,
    ) -> Result<(), Error> {
        let key = |access, key| self.permit_keys(principal, access, key, &Bytes::new());
        key(Access::Write, &request.key)?;
        if request.prev_kv {
            key(Access::Read, &request.key)?;
        }
        if request.lease != 0 {
            self.permit_lease_keys(principal, request.lease, lease_keys)?;
        }
        Ok(())
    }

    /// Revoking or renewing a lease requires write access to all of its keys.
    ///
    /// A single lookup skips all keys within a permitted interval, so the cost depends on the user's
    /// permissions and not on the number of keys.
    pub fn permit_lease_keys(
        &self,
        principal: &Principal<'_>,
        lease: i64,
        lease_keys: LeaseKeys<'_>,
    ) -> Result<(), Error> {
        self.permit_user(principal)?;
        if !self.enabled || principal.system || self.is_root(principal.user) {
            return Ok(());
        }
        let writable = self.grants(principal.user, Access::Write);
        let mut next = lease_keys(lease, &[]);
        while let Some(key) = next {
            let end = writable.end_of_interval_with(&key);
            let end = end.ok_or(Error::PermissionDenied)?;
            next = end.as_ref().and_then(|end| lease_keys(lease, end));
        }
        Ok(())
    }

    /// Whether a lease is visible to a caller, which requires read or write access to each of its keys.
    pub fn may_see_lease(&self, principal: &Principal<'_>, keys: &[Bytes]) -> bool {
        let may = |access, key| self.permit_keys(principal, access, key, &Bytes::new()).is_ok();
        keys.iter()
            .all(|key| may(Access::Read, key) || may(Access::Write, key))
    }

    fn permit_delete_range(
        &self,
        principal: &Principal<'_>,
        request: &DeleteRangeRequest,
    ) -> Result<(), Error> {
        let key = &request.key;
        let end = &request.range_end;
        self.permit_keys(principal, Access::Write, key, end)?;
        if request.prev_kv {
            self.permit_keys(principal, Access::Read, key, end)
        } else {
            Ok(())
        }
    }

    fn grants<'a>(
        &'a self,
        user: &str,
        access: Access,
    ) -> Grants<impl Iterator<Item = &'a Intervals> + Clone + use<'a>> {
        let roles = self.user(user).unwrap_or_default().iter();
        Grants(roles.filter_map(move |name| Some(self.roles.get(name)?.keys(access))))
    }
}
