//! Role-based access control (RBAC): users, their roles, and the key ranges that roles grant access to.
//!
//! [`Auth`] holds this state in decoded form. Only commands change it; passwords are hashed and tokens are
//! generated before a command is proposed. Each change increments the auth revision. A command carries its
//! user's name and the auth revision at which the user was authenticated. By the time the command is applied,
//! the user may have new credentials, or have been deleted or replaced by another user of the same name. The
//! command is then rejected ([`validity`]), and the proposer authenticates the user again.
//!
//! Users and roles are stored in etcd's format (`authpb`), so backups can contain them unchanged.
//!
//! [`permit`] authorizes commands, [`grants`] combines the key ranges of several roles, [`login`] manages
//! credentials, [`tokens`] stores their tokens, and [`footprint`] estimates the memory.

mod footprint;
mod grants;
mod login;
mod permit;
#[cfg(test)]
mod tests;
pub(super) mod tokens;
mod validity;

use std::fmt;

use bytes::Bytes;
pub use login::LoginCredentials;
pub(super) use login::accept_key_login;
pub use permit::{Access, Principal};
use pontoon_proto::error::Error;
use pontoon_proto::pb::authpb::permission::Type;
use pontoon_proto::pb::authpb::{Permission, Role, User};
use pontoon_proto::pb::etcdserverpb::{
    AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthUserAddRequest,
    AuthUserChangePasswordRequest,
};
use pontoon_proto::pb::pontoon::client::AuthState;
use pontoon_proto::pb::pontoon::command::auth_change::Change;
use pontoon_proto::pb::pontoon::command::{AuthChange, AuthStatus};
use prost::Message;

use self::grants::MergedRole;
use super::feature_level::{self, RECOVERY_LEVEL};
use super::outcome::ApplyError;
use crate::mvcc::{Store, Versions, Write};
pub use crate::storage::keys::MAX_NAME_BYTES;
use crate::storage::{self, keys};

/// The name of the superuser, and of the role that has all permissions.
pub const ROOT: &str = "root";
/// The auth revision of a new cluster, as in etcd.
const INITIAL_REVISION: u64 = 1;

/// A persistent map whose clones share unchanged nodes. Each change clones [`Auth`], because readers still
/// hold the previous version.
type ByName<T> = rpds::RedBlackTreeMapSync<String, T>;

/// Users, roles, and whether authentication is enabled. Immutable once shared.
#[derive(Clone)]
pub struct Auth {
    enabled: bool,
    revision: u64,
    /// The key revision and the time of the last change, or 0 if they were not recorded.
    changed_revision: i64,
    changed_ms: i64,
    users: ByName<User>,
    roles: ByName<MergedRole>,
    /// The first auth revision at which each user had the current credentials; see [`validity`].
    valid_from: ByName<u64>,
    /// The running total of [`Auth::footprint`].
    footprint: usize,
}

/// Prints the same output for the same contents. The maps' own `Debug` output includes their tree shape,
/// which depends on the order of changes.
impl fmt::Debug for Auth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Auth")
            .field("enabled", &self.enabled)
            .field("revision", &self.revision)
            .field("changed", &(self.changed_revision, self.changed_ms))
            .field("users", &Vec::from_iter(&self.users))
            .field("roles", &Vec::from_iter(&self.roles))
            .field("valid_from", &Vec::from_iter(&self.valid_from))
            .field("footprint", &self.footprint)
            .finish()
    }
}

impl Default for Auth {
    fn default() -> Self {
        Auth {
            enabled: false,
            revision: INITIAL_REVISION,
            changed_revision: 0,
            changed_ms: 0,
            users: ByName::default(),
            roles: ByName::default(),
            valid_from: ByName::default(),
            footprint: 0,
        }
    }
}

impl Auth {
    pub(super) fn load(store: &Store) -> storage::Result<Auth> {
        let mut auth = Auth::default();
        if let Some(status) = store.record(&keys::auth_status()) {
            // Ignoring a corrupt record would disable authentication.
            let status = AuthStatus::decode(status)
                .map_err(|error| storage::Error::Corrupt(format!("the auth status: {error}")))?;
            auth.enabled = status.enabled;
            auth.revision = status.revision;
            auth.changed_revision = status.changed_revision;
            auth.changed_ms = status.changed_ms;
        }
        decode_all(store.records(keys::users())).for_each(|user| auth.insert_user(user));
        decode_all(store.records(keys::roles())).for_each(|role| auth.insert_role(role));
        auth.load_valid_from(store)?;
        Ok(auth)
    }

    /// Whether authentication is enabled.
    pub fn enabled(&self) -> bool {
        self.enabled
    }

    /// The auth revision, which every change increments.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns all users and roles, including the password hashes.
    pub(super) fn export(&self) -> AuthState {
        AuthState {
            users: self.users.values().cloned().collect(),
            roles: self.roles.values().map(|role| role.record.clone()).collect(),
            ..self.summary()
        }
    }

    /// Like [`export`](Self::export), without the users and roles.
    pub(super) fn summary(&self) -> AuthState {
        AuthState {
            enabled: self.enabled,
            revision: self.revision,
            changed_revision: self.changed_revision,
            changed_ms: self.changed_ms,
            ..AuthState::default()
        }
    }

    pub fn users(&self) -> impl Iterator<Item = &String> {
        self.users.keys()
    }

    pub fn roles(&self) -> impl Iterator<Item = &String> {
        self.roles.keys()
    }

    pub fn user(&self, name: &str) -> Result<&[String], Error> {
        self.users
            .get(name)
            .map(|user| &user.roles[..])
            .ok_or(Error::UserNotFound)
    }

    /// Returns the permissions of a role. The root role's permissions are implicit, and are reported only if
    /// the role was created, as in etcd.
    pub fn role(&self, name: &str) -> Result<Vec<Permission>, Error> {
        let everything = || Permission {
            perm_type: Type::Readwrite as i32,
            key: Bytes::new(),
            range_end: Bytes::from_static(b"\0"),
        };
        match self.roles.get(name) {
            Some(_) if name == ROOT => Ok(vec![everything()]),
            Some(role) => Ok(role.record.key_permission.clone()),
            None => Err(Error::RoleNotFound),
        }
    }

    fn is_root(&self, name: &str) -> bool {
        self.user(name)
            .is_ok_and(|roles| roles.iter().any(|role| role == ROOT))
    }

    /// Changes users or roles, or enables or disables authentication. A rejected change has no effect.
    pub(super) fn change(
        &mut self,
        write: &mut Write<'_>,
        change: &AuthChange,
        time_ms: i64,
    ) -> Result<(), ApplyError> {
        let before = (self.revision, self.enabled);
        match change.change.as_ref() {
            Some(Change::Enable(_)) => self.enable(write)?,
            Some(Change::Disable(_)) => self.disable(write),
            Some(Change::UserAdd(request)) => self.user_add(write, request)?,
            Some(Change::UserDelete(request)) => self.user_delete(write, &request.name)?,
            Some(Change::UserChangePassword(request)) => self.change_password(write, request)?,
            Some(Change::UserGrantRole(request)) => self.grant_role(write, &request.user, &request.role)?,
            Some(Change::UserRevokeRole(request)) => self.revoke_role(write, &request.name, &request.role)?,
            Some(Change::RoleAdd(request)) => self.role_add(write, &request.name)?,
            Some(Change::RoleDelete(request)) => self.role_delete(write, &request.role)?,
            Some(Change::RoleGrantPermission(request)) => self.grant_permission(write, request)?,
            Some(Change::RoleRevokePermission(request)) => self.revoke_permission(write, request)?,
            Some(Change::UserAddKey(request)) => self.add_key(write, request)?,
            Some(Change::UserRevokeKey(request)) => self.revoke_key(write, request)?,
            // A change from a newer version. Apply stops the member before reaching this point.
            None => {}
        }
        if (self.revision, self.enabled) != before && feature_level::of_write(write) >= RECOVERY_LEVEL {
            self.changed_revision = write.revision();
            self.changed_ms = time_ms;
            self.put_status(write);
        }
        Ok(())
    }

    fn enable(&mut self, write: &mut Write<'_>) -> Result<(), Error> {
        if self.enabled {
            return Ok(());
        }
        let root = self.users.get(ROOT).ok_or(Error::RootUserNotExist)?;
        if !root.roles.iter().any(|role| role == ROOT) {
            return Err(Error::RootRoleNotExist);
        }
        self.enabled = true;
        self.put_status(write);
        Ok(())
    }

    fn disable(&mut self, write: &mut Write<'_>) {
        if self.enabled {
            self.enabled = false;
            self.increment_revision_of(write, validity::EVERYONE);
        }
    }

    fn user_add(&mut self, write: &mut Write<'_>, request: &AuthUserAddRequest) -> Result<(), Error> {
        if request.name.is_empty() {
            return Err(Error::UserEmpty);
        }
        if self.users.contains_key(&request.name) {
            return Err(Error::UserAlreadyExists);
        }
        let user = User {
            name: Bytes::from(request.name.clone()),
            password: Bytes::from(request.hashed_password.clone()),
            options: request.options,
            ..User::default()
        };
        self.put_user(write, user);
        self.increment_revision_of(write, &request.name);
        Ok(())
    }

    fn user_delete(&mut self, write: &mut Write<'_>, name: &str) -> Result<(), Error> {
        if self.enabled && name == ROOT {
            return Err(Error::InvalidAuthManagement);
        }
        let user = self.copy_of_user(name)?;
        self.users.remove_mut(name);
        self.footprint -= footprint::of_user(&user);
        for key in &user.public_keys {
            login::forget_key_login(write, name, key);
        }
        write.set_record(keys::user(name), None);
        self.forget_revision_of(write, name);
        self.increment_revision(write);
        Ok(())
    }

    fn change_password(
        &mut self,
        write: &mut Write<'_>,
        request: &AuthUserChangePasswordRequest,
    ) -> Result<(), Error> {
        let mut user = self.copy_of_user(&request.name)?;
        if !has_no_password(&user) {
            user.password = Bytes::from(request.hashed_password.clone());
        }
        self.put_user(write, user);
        self.increment_revision_of(write, &request.name);
        Ok(())
    }

    fn grant_role(&mut self, write: &mut Write<'_>, name: &str, role: &str) -> Result<(), Error> {
        let mut user = self.copy_of_user(name)?;
        if role != ROOT && !self.roles.contains_key(role) {
            return Err(Error::RoleNotFound);
        }
        let Err(at) = user
            .roles
            .binary_search_by(|existing| existing.as_str().cmp(role))
        else {
            return Ok(());
        };
        user.roles.insert(at, role.to_string());
        self.put_user(write, user);
        self.increment_revision(write);
        Ok(())
    }

    fn revoke_role(&mut self, write: &mut Write<'_>, name: &str, role: &str) -> Result<(), Error> {
        if self.enabled && name == ROOT && role == ROOT {
            return Err(Error::InvalidAuthManagement);
        }
        let mut user = self.copy_of_user(name)?;
        let at = user
            .roles
            .iter()
            .position(|existing| existing == role)
            .ok_or(Error::RoleNotGranted)?;
        user.roles.remove(at);
        self.put_user(write, user);
        self.increment_revision(write);
        Ok(())
    }

    fn role_add(&mut self, write: &mut Write<'_>, name: &str) -> Result<(), Error> {
        if name.is_empty() {
            return Err(Error::RoleEmpty);
        }
        if self.roles.contains_key(name) {
            return Err(Error::RoleAlreadyExists);
        }
        let role = Role {
            name: Bytes::from(name.to_string()),
            key_permission: Vec::new(),
        };
        self.put_role(write, role);
        self.increment_revision(write);
        Ok(())
    }

    fn role_delete(&mut self, write: &mut Write<'_>, name: &str) -> Result<(), Error> {
        if self.enabled && name == ROOT {
            return Err(Error::InvalidAuthManagement);
        }
        self.footprint -= footprint::of_role(&self.roles.get(name).ok_or(Error::RoleNotFound)?.record);
        self.roles.remove_mut(name);
        write.set_record(keys::role(name), None);
        for mut user in self.users_of(name) {
            user.roles.retain(|role| role != name);
            self.put_user(write, user);
        }
        self.increment_revision(write);
        Ok(())
    }

    fn grant_permission(
        &mut self,
        write: &mut Write<'_>,
        request: &AuthRoleGrantPermissionRequest,
    ) -> Result<(), Error> {
        let granted = request.perm.as_ref().ok_or(Error::PermissionNotGiven)?;
        if !is_valid(granted) {
            return Err(Error::InvalidAuthManagement);
        }
        let mut role = self.copy_of_role(&request.name)?;
        let range = |permission: &Permission| (permission.key.clone(), permission.range_end.clone());
        let found = role
            .key_permission
            .iter_mut()
            .find(|existing| range(existing) == range(granted));
        match found {
            Some(existing) if existing.perm_type == granted.perm_type => return Ok(()),
            Some(existing) => existing.perm_type = granted.perm_type,
            None => {
                role.key_permission.push(granted.clone());
                role.key_permission.sort_by_key(range);
            }
        }
        self.put_role(write, role);
        self.increment_revision(write);
        Ok(())
    }

    fn revoke_permission(
        &mut self,
        write: &mut Write<'_>,
        request: &AuthRoleRevokePermissionRequest,
    ) -> Result<(), Error> {
        let mut role = self.copy_of_role(&request.role)?;
        let at = role
            .key_permission
            .iter()
            .position(|existing| existing.key == request.key && existing.range_end == request.range_end)
            .ok_or(Error::PermissionNotGranted)?;
        role.key_permission.remove(at);
        self.put_role(write, role);
        self.increment_revision(write);
        Ok(())
    }

    fn copy_of_user(&self, name: &str) -> Result<User, Error> {
        self.users.get(name).cloned().ok_or(Error::UserNotFound)
    }

    fn copy_of_role(&self, name: &str) -> Result<Role, Error> {
        let role = self.roles.get(name).ok_or(Error::RoleNotFound)?;
        Ok(role.record.clone())
    }

    fn users_of(&self, role: &str) -> Vec<User> {
        let has_role = |user: &&User| user.roles.iter().any(|existing| existing == role);
        self.users.values().filter(has_role).cloned().collect()
    }

    fn put_user(&mut self, write: &mut Write<'_>, user: User) {
        self.insert_user(store_record(write, keys::user(&text(&user.name)), &user));
    }

    fn insert_user(&mut self, user: User) {
        let name = text(&user.name);
        self.footprint += footprint::of_user(&user);
        self.footprint -= self.users.get(&name).map_or(0, footprint::of_user);
        self.users.insert_mut(name, user);
    }

    fn put_role(&mut self, write: &mut Write<'_>, role: Role) {
        self.insert_role(store_record(write, keys::role(&text(&role.name)), &role));
    }

    fn insert_role(&mut self, role: Role) {
        let name = text(&role.name);
        self.footprint += footprint::of_role(&role);
        self.footprint -= self
            .roles
            .get(&name)
            .map_or(0, |old| footprint::of_role(&old.record));
        self.roles.insert_mut(name, MergedRole::new(role));
    }

    fn increment_revision(&mut self, write: &mut Write<'_>) {
        self.revision += 1;
        self.put_status(write);
    }

    fn put_status(&self, write: &mut Write<'_>) {
        let status = AuthStatus {
            enabled: self.enabled,
            revision: self.revision,
            changed_revision: self.changed_revision,
            changed_ms: self.changed_ms,
        };
        write.set_record(keys::auth_status(), Some(status.encode_to_vec().into()));
    }
}

/// Stores a record, and returns a copy that shares the stored bytes. The original holds slices of a log
/// entry, and would keep that entry's whole buffer in memory.
fn store_record<T: Message + Default>(write: &mut Write<'_>, key: Bytes, record: &T) -> T {
    let encoded = Bytes::from(record.encode_to_vec());
    write.set_record(key, Some(encoded.clone()));
    T::decode(encoded).expect("an encoded record must decode")
}

fn decode_all<T: Message + Default>(records: Vec<(Bytes, Bytes)>) -> impl Iterator<Item = T> {
    records.into_iter().filter_map(|(_, value)| T::decode(value).ok())
}

/// Converts a name from bytes, as stored in records, to a string, as used in requests.
fn text(name: &Bytes) -> String {
    String::from_utf8_lossy(name).into_owned()
}

fn has_no_password(user: &User) -> bool {
    user.options.as_ref().is_some_and(|options| options.no_password)
}

/// A valid permission has a non-empty key, and its range end, if bounded, is greater than the key.
fn is_valid(permission: &Permission) -> bool {
    let end = &permission.range_end[..];
    !permission.key.is_empty() && (end.is_empty() || end == [0] || end > &permission.key[..])
}
