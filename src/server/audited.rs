//! Describes changes and reads for the [audit log](crate::audit).

use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::TxnRequest;
use pontoon_proto::pb::etcdserverpb::request_op::Request;
use pontoon_proto::pb::pontoon::command::auth_change::Change;
use pontoon_proto::pb::pontoon::command::command::Op;
use pontoon_proto::pb::pontoon::command::{AuthChange, UserKey};

use super::Server;
use crate::admission::Ticket;
use crate::audit::{self, Event, Object, Outcome};

/// The method that corresponds to a command, and the command's object.
type Described = (&'static str, Object);

impl Server {
    /// Adds a range to a request's audit trail, if it overlaps `--audit-reads`.
    pub fn audit_read(&self, ticket: &Ticket, key: &[u8], range_end: &[u8]) {
        for prefix in self.audited_prefixes.overlapping(key, range_end) {
            ticket.audit().add_read(prefix, key, range_end);
        }
    }

    /// Adds every range that a transaction may read. A compare counts, because its result reveals a value.
    pub fn audit_reads_of(&self, ticket: &Ticket, txn: &TxnRequest) {
        if self.audited_prefixes.is_empty() {
            return;
        }
        for compare in &txn.compare {
            self.audit_read(ticket, &compare.key, &compare.range_end);
        }
        for op in txn.success.iter().chain(&txn.failure) {
            match &op.request {
                Some(Request::RequestRange(range)) => self.audit_read(ticket, &range.key, &range.range_end),
                Some(Request::RequestPut(put)) if put.prev_kv => self.audit_read(ticket, &put.key, &[]),
                Some(Request::RequestDeleteRange(delete)) if delete.prev_kv => {
                    self.audit_read(ticket, &delete.key, &delete.range_end);
                }
                Some(Request::RequestTxn(nested)) => self.audit_reads_of(ticket, nested),
                Some(Request::RequestPut(_) | Request::RequestDeleteRange(_)) | None => {}
            }
        }
    }
}

/// Returns `None` unless the command changes users, roles, authentication or alarms.
#[inline]
pub(super) fn describe(op: &Op) -> Option<Described> {
    match op {
        Op::Auth(AuthChange { change: Some(change) }) => Some(describe_auth(change)),
        Op::Alarm(request) => {
            let object = Object::of_member(request.member_id)
                .with("alarm", request.alarm().as_str_name())
                .with("change", request.action().as_str_name());
            Some(("Maintenance.Alarm", object))
        }
        _ => None,
    }
}

fn describe_auth(change: &Change) -> Described {
    let user = |name: &String| Object::of("user", name);
    let role = |name: &String| Object::of("role", name);
    match change {
        Change::Enable(_) => ("Auth.AuthEnable", Object::default()),
        Change::Disable(_) => ("Auth.AuthDisable", Object::default()),
        Change::UserAdd(add) => ("Auth.UserAdd", user(&add.name)),
        Change::UserDelete(delete) => ("Auth.UserDelete", user(&delete.name)),
        Change::UserChangePassword(change) => ("Auth.UserChangePassword", user(&change.name)),
        Change::UserGrantRole(grant) => ("Auth.UserGrantRole", user(&grant.user).with("role", &grant.role)),
        Change::UserRevokeRole(revoke) => (
            "Auth.UserRevokeRole",
            user(&revoke.name).with("role", &revoke.role),
        ),
        Change::UserAddKey(add) => ("UserKeys.Add", describe_key(add)),
        Change::UserRevokeKey(revoke) => ("UserKeys.Revoke", describe_key(revoke)),
        Change::RoleAdd(add) => ("Auth.RoleAdd", role(&add.name)),
        Change::RoleDelete(delete) => ("Auth.RoleDelete", role(&delete.role)),
        Change::RoleGrantPermission(grant) => {
            let permission = grant.perm.clone().unwrap_or_default();
            let object = role(&grant.name)
                .with("permission", permission.perm_type().as_str_name())
                .with_range(&permission.key, &permission.range_end);
            ("Auth.RoleGrantPermission", object)
        }
        Change::RoleRevokePermission(revoke) => {
            let object = role(&revoke.role).with_range(&revoke.key, &revoke.range_end);
            ("Auth.RoleRevokePermission", object)
        }
    }
}

fn describe_key(change: &UserKey) -> Object {
    let key = change.key.as_ref();
    let key = key.and_then(|key| ssh_key::PublicKey::from_bytes(&key.blob).ok());
    let fingerprint = key.map(|key| key.fingerprint(ssh_key::HashAlg::Sha256).to_string());
    Object::of("user", &change.user).with("fingerprint", fingerprint.unwrap_or_default())
}

/// Logs a change that the cluster has made by itself. An attempt without an effect is left out, as it is retried.
pub(super) fn record_own<T>(change: Option<Described>, result: &Result<T, Error>) {
    if let Some((action, object)) = change
        && let outcome @ (Outcome::Ok | Outcome::Unknown(_)) = Outcome::of(result)
    {
        audit::record(Event::of_cluster(action, object, outcome));
    }
}
