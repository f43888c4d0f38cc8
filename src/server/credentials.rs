//! The credentials of a request, and the user that [authentication](super::auth) resolves them to.

use pontoon_store::state::auth::{LoginCredentials, Principal};

use crate::admission::Ticket;

/// The credentials that a request carries.
#[derive(Debug, Clone, Default)]
pub struct Credentials {
    /// From the `authorization` header or the `token` field.
    pub token: Option<String>,
    /// The common name in the connection's client certificate. With `--client-cert-auth`, it is the user name
    /// if there is no token.
    pub common_name: Option<String>,
    /// The user, if the enclosing call has already authenticated. A blocking call, such as Lock, may outlive
    /// its token.
    pub verified_user: Option<VerifiedUser>,
    /// From the `pontoon-label` header, and not validated yet. It grants no permissions.
    pub label: Option<Box<str>>,
    /// The request's memory, and the account of its connection. It grants no permissions.
    pub ticket: Ticket,
}

/// An authenticated user and their credentials at that time. The name alone is not enough, as it may later be
/// reused for a different user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VerifiedUser {
    pub(super) name: String,
    pub(super) means: LoginCredentials,
}

/// An authenticated user, as of an auth revision. Empty while authentication is disabled, and for requests
/// without credentials.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Caller {
    pub(super) user: String,
    pub(super) revision: u64,
}

impl Caller {
    /// Returns the caller in the form that permission checks take.
    pub fn principal(&self) -> Principal<'_> {
        Principal {
            user: &self.user,
            revision: self.revision,
            system: false,
        }
    }
}
