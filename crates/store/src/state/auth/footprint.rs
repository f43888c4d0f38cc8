//! The memory of decoded users and roles. The store counts their records, whose bytes they share.

use pontoon_proto::pb::authpb::{Permission, PublicKey, Role, User};
use pontoon_proto::pb::pontoon::command::auth_change::Change;

use super::Auth;
use crate::mvcc::{RECORD_BYTES, record_footprint};

/// A user's nodes in the maps, and a password that is set later, which must not be refused.
const USER_BYTES: usize = 512;
/// The name of one of a user's roles, in a list that doubles as it grows.
const GRANTED_ROLE_BYTES: usize = 64;
/// A role's node in the map, and the first node of each of its two key sets.
const ROLE_BYTES: usize = 1792;
/// A permission in a list that doubles as it grows, and its interval in a half-full node of each key set.
const PERMISSION_BYTES: usize = 448;
/// A public key in a list that doubles as it grows.
const PUBLIC_KEY_BYTES: usize = 128;

pub(super) fn of_user(user: &User) -> usize {
    let roles = user.roles.iter().map(|role| GRANTED_ROLE_BYTES + role.len());
    let keys = user.public_keys.iter();
    let keys = keys.map(|key| of_public_key(user.name.len(), key));
    USER_BYTES + roles.chain(keys).sum::<usize>()
}

/// Includes the record of the key's last login. Logins must succeed on a full member, so they are paid in advance.
fn of_public_key(name_len: usize, key: &PublicKey) -> usize {
    PUBLIC_KEY_BYTES + record_footprint(name_len + key.blob.len(), size_of::<i64>())
}

pub(super) fn of_role(role: &Role) -> usize {
    ROLE_BYTES + role.key_permission.iter().map(of_permission).sum::<usize>()
}

/// The interval of a single key ends at a copy of that key, in each key set.
fn of_permission(permission: &Permission) -> usize {
    let copies = if permission.range_end.is_empty() { 2 } else { 0 };
    PERMISSION_BYTES + copies * permission.key.len()
}

impl Auth {
    /// An estimate of the memory of all users and roles, apart from their records.
    pub fn footprint(&self) -> u64 {
        self.footprint as u64
    }

    /// The memory that a change adds besides the record that it writes, or `None` if it adds none. Readers still
    /// hold the previous version of the user or role, so the new one counts in full.
    pub(in crate::state) fn growth(&self, change: &Change) -> Option<usize> {
        let user = |name: &str| self.users.get(name).map_or(0, of_user);
        let role = |name: &str| self.roles.get(name).map_or(0, |role| of_role(&role.record));
        match change {
            // A second record has the user's auth revision.
            Change::UserAdd(add) => Some(USER_BYTES + RECORD_BYTES + 3 * add.name.len()),
            Change::RoleAdd(_) => Some(ROLE_BYTES),
            Change::UserGrantRole(grant) => Some(user(&grant.user) + GRANTED_ROLE_BYTES),
            Change::UserAddKey(add) => {
                let key = add.key.as_ref().map(|key| of_public_key(add.user.len(), key));
                Some(user(&add.user) + key.unwrap_or(0))
            }
            Change::RoleGrantPermission(grant) => {
                Some(role(&grant.name) + grant.perm.as_ref().map_or(0, of_permission))
            }
            Change::Enable(_)
            | Change::Disable(_)
            | Change::UserDelete(_)
            | Change::UserChangePassword(_)
            | Change::UserRevokeRole(_)
            | Change::UserRevokeKey(_)
            | Change::RoleDelete(_)
            | Change::RoleRevokePermission(_) => None,
        }
    }
}
