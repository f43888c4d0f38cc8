//! User credentials: a password, public keys, or both.

use bytes::Bytes;
use pontoon_proto::error::Error;
use pontoon_proto::pb::authpb::{PublicKey, User};
use pontoon_proto::pb::pontoon::command::{Authenticate, Authenticated, KeyLogin, UserKey};

use super::{Auth, has_no_password};
use crate::mvcc::Write;
use crate::storage::keys;

/// Maximum number of public keys per user.
const MAX_KEYS: usize = 64;

/// A user's credentials at one point in time. A login stays valid until one of them is changed or revoked.
#[derive(Clone, PartialEq, Eq)]
pub struct LoginCredentials {
    password_hash: Bytes,
    keys: Vec<Bytes>,
}

impl std::fmt::Debug for LoginCredentials {
    /// Omits the fields, to keep password hashes out of logs.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LoginCredentials").finish_non_exhaustive()
    }
}

impl LoginCredentials {
    fn of(user: &User) -> Self {
        LoginCredentials {
            password_hash: user.password.clone(),
            keys: user.public_keys.iter().map(|key| key.blob.clone()).collect(),
        }
    }

    /// Whether all credentials in `earlier` are still valid.
    pub fn include(&self, earlier: &LoginCredentials) -> bool {
        self.password_hash == earlier.password_hash && earlier.keys.iter().all(|key| self.keys.contains(key))
    }
}

impl Auth {
    /// Returns a user's password hash, or `None` if the user does not exist or has no password.
    pub fn password_hash(&self, name: &str) -> Option<&[u8]> {
        let user = self.users.get(name)?;
        (!has_no_password(user)).then_some(&user.password[..])
    }

    pub fn public_keys(&self, name: &str) -> Result<&[PublicKey], Error> {
        let user = self.users.get(name).ok_or(Error::UserNotFound)?;
        Ok(&user.public_keys)
    }

    /// Returns a user's current credentials, or `None` if the user does not exist.
    pub fn login_credentials(&self, name: &str) -> Option<LoginCredentials> {
        self.users.get(name).map(LoginCredentials::of)
    }

    /// Issues a token for a user whose password or signature was verified at the command's auth revision.
    pub(in crate::state) fn authenticate(
        &self,
        index: u64,
        request: &Authenticate,
        revision: u64,
    ) -> Result<Authenticated, Error> {
        if !self.enabled {
            return Err(Error::AuthNotEnabled);
        }
        if !self.is_still_authenticated(&request.name, revision) {
            return Err(Error::AuthOldRevision);
        }
        if !self.users.contains_key(&request.name) {
            return Err(Error::AuthFailed);
        }
        // etcd's token format: the suffix is the log index that a member must have applied to recognize the
        // token.
        Ok(Authenticated {
            user: request.name.clone(),
            token: format!("{}.{index}", request.secret),
        })
    }

    /// Adds a public key to a user, or replaces its comment if the user already has the key.
    pub(super) fn add_key(&mut self, write: &mut Write<'_>, request: &UserKey) -> Result<(), Error> {
        let (mut user, key) = self.user_and_key(request)?;
        match user.public_keys.iter().position(|own| own.blob == key.blob) {
            Some(at) => user.public_keys[at] = key,
            None if user.public_keys.len() == MAX_KEYS => return Err(Error::TooManyPublicKeys),
            None => user.public_keys.push(key),
        }
        self.put_user(write, user);
        self.increment_revision(write);
        Ok(())
    }

    pub(super) fn revoke_key(&mut self, write: &mut Write<'_>, request: &UserKey) -> Result<(), Error> {
        let (mut user, key) = self.user_and_key(request)?;
        let at = user.public_keys.iter().position(|own| own.blob == key.blob);
        user.public_keys.remove(at.ok_or(Error::PublicKeyNotFound)?);
        forget_key_login(write, &request.user, &key);
        self.put_user(write, user);
        self.increment_revision_of(write, &request.user);
        Ok(())
    }

    fn user_and_key(&self, request: &UserKey) -> Result<(User, PublicKey), Error> {
        let user = self.copy_of_user(&request.user)?;
        Ok((user, request.key.clone().unwrap_or_default()))
    }
}

/// Deletes the record of a public key's last login.
pub(super) fn forget_key_login(write: &mut Write<'_>, user: &str, key: &PublicKey) {
    write.set_record(keys::key_login(user, &key.blob), None);
}

/// Rejects a replayed public-key login. The signed timestamp must be later than that of the key's previous
/// login, so members need no synchronized clocks for this check.
pub(in crate::state) fn accept_key_login(
    write: &mut Write<'_>,
    user: &str,
    login: &KeyLogin,
) -> Result<(), Error> {
    let record = keys::key_login(user, &login.blob);
    let last = write.record(&record).and_then(|last| last.first_chunk().copied());
    if last.is_some_and(|last| login.signed_at <= i64::from_be_bytes(last)) {
        return Err(Error::LoginProofUsed);
    }
    write.set_record(
        record,
        Some(Bytes::copy_from_slice(&login.signed_at.to_be_bytes())),
    );
    Ok(())
}
