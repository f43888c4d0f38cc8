//! Applies one command: checks permissions and alarms, then dispatches on the command type.

use std::sync::Arc;

use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::{CompactionRequest, CompactionResponse};
use pontoon_proto::pb::pontoon::command::auth_change::Change;
use pontoon_proto::pb::pontoon::command::command::Op;
use pontoon_proto::pb::pontoon::command::reply::Response;
use pontoon_proto::pb::pontoon::command::{AuthChange, Command, Done, Header};

use super::auth::{self, Auth, Principal};
use super::counts::OpCounts;
use super::outcome::{ApplyError, EntryPosition, LeaseChanges, TokenChange, header};
use super::{alarm, cluster, feature_level, lease, txn};
use crate::injected_bugs::{InjectedBug, is_injected};
use crate::mvcc::{Versions, Write};
use crate::storage;

/// etcd's default limit on operations per transaction, used when a command specifies none.
const DEFAULT_TXN_OPS: u32 = 128;

/// The fatal error for an unknown command. Skipping a command that other members apply would make the
/// replicas diverge.
fn unknown(position: EntryPosition) -> ApplyError {
    let index = position.index;
    ApplyError::Local(storage::Error::Newer(format!(
        "entry {index} has a command from a newer version: upgrade this member to match the others"
    )))
}

pub(super) fn apply_op(
    write: &mut Write<'_>,
    auth: &mut Arc<Auth>,
    position: EntryPosition,
    command: &Command,
    has_waiter: bool,
    (leases, counts): (&mut LeaseChanges, &mut OpCounts),
) -> Result<Response, ApplyError> {
    let none = Header::default();
    let header = command.header.as_ref().unwrap_or(&none);
    let principal = Principal {
        user: &header.user,
        revision: header.auth_revision,
        system: header.system,
    };
    let max_ops = match header.max_txn_ops {
        0 => DEFAULT_TXN_OPS,
        max_ops => max_ops,
    } as usize;
    if command.op.is_none() {
        // Check this first, because members of a newer version might not reject the command in the checks
        // below.
        return Err(unknown(position));
    }
    if !is_injected(InjectedBug::WriteForAll) {
        let next_lease_key = |lease, from: &[u8]| write.next_lease_key(lease, from);
        auth.permit(&principal, command.op.as_ref(), &next_lease_key)?;
    }
    alarm::admit(write, command.op.as_ref())?;
    match command.op.as_ref() {
        Some(Op::Alarm(request)) => Ok(Response::Alarm(alarm::apply(write, request))),
        Some(Op::Put(request)) => Ok(Response::Put(txn::put(write, request, has_waiter, counts)?)),
        Some(Op::DeleteRange(request)) => Ok(Response::DeleteRange(txn::delete_range(
            write, request, has_waiter, counts,
        )?)),
        Some(Op::Txn(request)) => Ok(Response::Txn(txn::txn(
            write, request, max_ops, has_waiter, counts,
        )?)),
        Some(Op::Compact(request)) => Ok(Response::Compact(compact(write, request, counts)?)),
        Some(Op::SetMember(member)) => {
            cluster::set(write, member);
            Ok(Response::Done(Done {}))
        }
        Some(Op::UpdateMember(member)) => {
            cluster::update(write, member)?;
            Ok(Response::Done(Done {}))
        }
        Some(Op::ClaimMember(claim)) => {
            cluster::claim(write, claim)?;
            Ok(Response::Done(Done {}))
        }
        Some(Op::Auth(AuthChange { change: None })) => Err(unknown(position)),
        Some(Op::Auth(change)) => {
            // Users and roles are kept outside the store, where changes cannot be measured or rolled back.
            if !write.budget().spend_unbounded() {
                return Err(storage::Error::OverBudget.into());
            }
            Arc::make_mut(auth).change(write, change, header.time_ms)?;
            Ok(Response::Done(Done {}))
        }
        Some(Op::Authenticate(request)) => {
            let granted = auth.authenticate(position.index, request, header.auth_revision)?;
            if let Some(login) = &request.key {
                auth::accept_key_login(write, &request.name, login)?;
            }
            if !request.token_hash.is_empty() {
                auth::tokens::grant(write, position.index, request, auth.revision());
            }
            Ok(Response::Authenticated(granted))
        }
        Some(Op::RenewTokens(request)) => {
            auth::tokens::renew(write, position.index, &request.hashes);
            Ok(Response::Done(Done {}))
        }
        Some(Op::ExpireTokens(request)) => {
            auth::tokens::expire(write, request.until_index);
            Ok(Response::Done(Done {}))
        }
        Some(Op::LeaseGrant(request)) => Ok(Response::LeaseGrant(lease::grant(
            write, request, position, leases,
        )?)),
        Some(Op::LeaseRevoke(request)) => Ok(Response::LeaseRevoke(lease::revoke(
            write, request, leases, counts,
        )?)),
        Some(Op::LeaseExpire(request)) => {
            lease::expire(write, request, position, leases, counts)?;
            Ok(Response::Done(Done {}))
        }
        Some(Op::LeaseCheckpoint(request)) => {
            lease::checkpoint(write, request, position, leases)?;
            Ok(Response::Done(Done {}))
        }
        Some(Op::SetFeatureLevel(request) | Op::RequireFeatureLevel(request)) => {
            // As above, a change of `auth` cannot be rolled back.
            if !write.budget().spend_unbounded() {
                return Err(storage::Error::OverBudget.into());
            }
            feature_level::set(write, request.level)?;
            if request.level >= feature_level::USER_REVISION_LEVEL {
                Arc::make_mut(auth).start_user_revisions(write);
            }
            Ok(Response::Done(Done {}))
        }
        None => Err(unknown(position)),
    }
}

/// Returns a command's effect on the tokens in memory. It depends only on the command and its response, so it is the
/// same on every member.
pub(super) fn token_change(op: Option<&Op>, response: &Result<Response, Error>) -> Option<TokenChange> {
    if let (Some(Op::Authenticate(login)), Ok(Response::Authenticated(granted))) = (op, response)
        && login.token_hash.is_empty()
    {
        return Some(TokenChange::Granted(granted.clone()));
    }
    let Some(Op::Auth(AuthChange { change })) = op.filter(|_| response.is_ok()) else {
        return None;
    };
    match change.as_ref()? {
        Change::UserDelete(request) => Some(TokenChange::Revoked(request.name.clone())),
        Change::UserChangePassword(request) => Some(TokenChange::Revoked(request.name.clone())),
        Change::UserRevokeKey(request) => Some(TokenChange::Revoked(request.user.clone())),
        Change::Disable(_) => Some(TokenChange::AllRevoked),
        _ => None,
    }
}

fn compact(
    write: &mut Write<'_>,
    request: &CompactionRequest,
    counts: &mut OpCounts,
) -> Result<CompactionResponse, ApplyError> {
    if request.revision <= write.compacted() {
        return Err(Error::Compacted.into());
    }
    if request.revision > write.revision() {
        return Err(Error::FutureRevision.into());
    }
    write.compact(request.revision);
    if request.physical {
        write.require_gc();
    }
    counts.range();
    Ok(CompactionResponse {
        header: header(write.revision()),
    })
}
