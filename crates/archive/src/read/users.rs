//! Finds the users and roles at a revision or a time.
//!
//! A segment has all users and roles whenever they have changed, with the date of that change. It is stored
//! at or after the revision of the change, and its name has their version. If they changed several times
//! between two such states, as during an outage of the archiver, the states in between are unknown.

use anyhow::Result;
use bytes::Bytes;
use pontoon_proto::pb::authpb::{Role, User};
use pontoon_proto::pb::pontoon::client::AuthState;
use pontoon_proto::pb::pontoon::command::AuthStatus;
use pontoon_store::storage::{Pair, keys};
use prost::Message;

use super::TimelineReader;
use crate::coverage::Span;
use crate::names::{SegmentName, auth_version};
use crate::segment::Batch;

/// How the users and roles of an extract relate to its target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Users {
    /// They are those of the target, and have not changed since.
    Newest,
    /// They are those of the target, but changed later.
    Outdated,
    /// They may be from before the target.
    PossiblyEarlier,
    /// They are from a base after the target.
    PossiblyLater,
}

/// A state of the users and roles, and the revision and time from which it held.
struct Dated {
    state: AuthState,
    revision: i64,
    time_ms: i64,
}

impl Dated {
    /// A change without a date happened no later than it was received.
    fn of(batch: Batch) -> Option<Dated> {
        let state = batch.response.auth?;
        let (revision, time_ms) = match state.changed_revision {
            _ if version(&state) == INITIAL_VERSION => (0, 0),
            0 => (batch.response.revision, batch.received_ms),
            revision => (revision, state.changed_ms),
        };
        Some(Dated {
            state,
            revision,
            time_ms,
        })
    }
}

/// The version of a cluster that has never had a user.
const INITIAL_VERSION: u64 = auth_version(1, false);

pub fn version(state: &AuthState) -> u64 {
    auth_version(state.revision, state.enabled)
}

/// Whether exactly one change leads from one state to the other. Enabling authentication keeps the revision.
fn is_next(earlier: &AuthState, later: &AuthState) -> bool {
    let enables = later.enabled && !earlier.enabled;
    later.revision == earlier.revision + u64::from(!enables)
}

impl TimelineReader<'_> {
    pub(super) fn users_at(
        &self,
        span: Span,
        in_base: AuthState,
        revision: i64,
        until_ms: i64,
    ) -> Result<(AuthState, Users)> {
        let coverage = &self.coverage;
        let mut chain: Vec<SegmentName> = span.end.iter().flat_map(|end| coverage.ancestry(*end)).collect();
        chain.retain(|it| {
            coverage.is_intact(*it) && coverage.previous(*it).is_none_or(|before| before.auth < it.auth)
        });
        chain.reverse();
        // Start with the last state that was stored before the revision.
        let start = chain
            .partition_point(|segment| segment.last < revision)
            .saturating_sub(1);
        let mut current: Option<AuthState> = None;
        let mut next: Option<Dated> = None;
        for name in &chain[start..] {
            for batch in self.segment("reading users and roles", *name)?.batches() {
                match Dated::of(batch?).filter(|_| next.is_none()) {
                    Some(dated) if dated.revision <= revision && dated.time_ms <= until_ms => {
                        current = Some(dated.state)
                    }
                    later => next = next.or(later),
                }
            }
            if next.is_some() {
                break;
            }
        }
        let is_base_later = span.base.revision > revision || span.base.time_ms > until_ms;
        let precedes_next = next
            .as_ref()
            .is_none_or(|next| version(&in_base) < version(&next.state));
        let is_base_current = !is_base_later && precedes_next;
        let state = match current {
            Some(current) if !is_base_current || version(&current) >= version(&in_base) => current,
            _ if is_base_current || version(&in_base) == INITIAL_VERSION => in_base,
            _ => return Ok((in_base, Users::PossiblyLater)),
        };
        let users = match next {
            Some(next) if next.state.changed_revision != 0 && is_next(&state, &next.state) => Users::Outdated,
            None if coverage.tip.is_none_or(|tip| tip.auth <= version(&state)) => Users::Newest,
            _ => Users::PossiblyEarlier,
        };
        Ok((state, users))
    }
}

/// Decodes the users and roles among the records of a backup.
pub fn from_records(records: &[Pair]) -> Result<AuthState> {
    let mut state = AuthState {
        revision: 1,
        ..AuthState::default()
    };
    for (key, value) in records {
        if *key == keys::auth_status() {
            let status = AuthStatus::decode(value.clone())?;
            state.enabled = status.enabled;
            state.revision = status.revision;
        } else if keys::users().contains(key) {
            state.users.push(User::decode(value.clone())?);
        } else if keys::roles().contains(key) {
            state.roles.push(Role::decode(value.clone())?);
        }
    }
    Ok(state)
}

/// Encodes users and roles as a backup's records.
pub fn to_records(auth: &AuthState) -> Vec<Pair> {
    let status = AuthStatus {
        enabled: auth.enabled,
        revision: auth.revision,
        ..AuthStatus::default()
    };
    let name = |name: &Bytes| String::from_utf8_lossy(name).into_owned();
    let users = auth
        .users
        .iter()
        .map(|user| (keys::user(&name(&user.name)), user.encode_to_vec()));
    let roles = auth
        .roles
        .iter()
        .map(|role| (keys::role(&name(&role.name)), role.encode_to_vec()));
    let status = (version(auth) != INITIAL_VERSION).then(|| (keys::auth_status(), status.encode_to_vec()));
    let records = users.chain(roles).chain(status);
    let mut records: Vec<Pair> = records.map(|(key, value)| (key, value.into())).collect();
    records.sort();
    records
}
