//! Decides whether a user who was authenticated at an earlier auth revision is still the same user, with the
//! same credentials.
//!
//! Below [`USER_REVISION_LEVEL`], any change of users or roles invalidates every command in flight, as in
//! etcd. A steady stream of unrelated changes then starves all writes. From that level on, the state records
//! the auth revision from which each user's authentications are valid:
//!
//! ```text
//!   auth revision   7 level raised   8 add alice   9 add a role   10 change alice's password
//!   valid from      everyone: 7      alice: 8                     alice: 10
//! ```
//!
//! Changes of roles and permissions invalidate nothing, because apply checks the current permissions.
//!
//! The record for everyone covers the changes that have no record of their own: those before the level was
//! raised, and disabling authentication. Backups omit all of these records, so a restored cluster starts like
//! an upgraded one.
//!
//! [`USER_REVISION_LEVEL`]: crate::state::USER_REVISION_LEVEL

use bytes::Bytes;

use super::Auth;
use crate::mvcc::{Store, Write};
use crate::storage::{self, keys};

/// The name in the record that applies to all users. No user has this name.
pub(super) const EVERYONE: &str = "";

impl Auth {
    pub(super) fn load_valid_from(&mut self, store: &Store) -> storage::Result<()> {
        for (key, value) in store.records(keys::valid_from_records()) {
            let corrupt = || storage::Error::Corrupt("the auth revision of a user".to_string());
            let name = keys::parse_valid_from(&key).ok_or_else(corrupt)?;
            let revision = value[..].try_into().map_err(|_| corrupt())?;
            self.valid_from
                .insert_mut(name.to_string(), u64::from_be_bytes(revision));
        }
        Ok(())
    }

    /// Whether an authentication of `user` at an auth revision still holds.
    pub fn is_still_authenticated(&self, user: &str, revision: u64) -> bool {
        if revision == self.revision {
            return true;
        }
        let Some(everyone) = self.valid_from.get(EVERYONE) else {
            return false;
        };
        let from = self
            .valid_from
            .get(user)
            .map_or(everyone, |own| own.max(everyone));
        self.users.contains_key(user) && (*from..self.revision).contains(&revision)
    }

    /// Whether a user's password was changed, a key was revoked, or the name was reused after an auth revision.
    pub fn has_revoked_credentials(&self, user: &str, revision: u64) -> bool {
        self.valid_from.get(user).is_some_and(|from| *from > revision)
    }

    /// Starts to record the revisions of users, unless that has already begun.
    pub(in crate::state) fn start_user_revisions(&mut self, write: &mut Write<'_>) {
        if !self.valid_from.contains_key(EVERYONE) {
            self.put_valid_from(write, EVERYONE);
        }
    }

    /// Increments the auth revision, and invalidates all earlier authentications of a user.
    pub(super) fn increment_revision_of(&mut self, write: &mut Write<'_>, user: &str) {
        self.increment_revision(write);
        if self.valid_from.contains_key(EVERYONE) {
            self.put_valid_from(write, user);
        }
    }

    /// Removes the record of a deleted user.
    pub(super) fn forget_revision_of(&mut self, write: &mut Write<'_>, user: &str) {
        if user != EVERYONE && self.valid_from.remove_mut(user) {
            write.set_record(keys::valid_from(user), None);
        }
    }

    fn put_valid_from(&mut self, write: &mut Write<'_>, user: &str) {
        self.valid_from.insert_mut(user.to_string(), self.revision);
        let value = Bytes::copy_from_slice(&self.revision.to_be_bytes());
        write.set_record(keys::valid_from(user), Some(value));
    }
}
