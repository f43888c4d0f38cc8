//! Simple tokens in the replicated state, from [`TOKEN_LEVEL`](crate::state::TOKEN_LEVEL) on.
//!
//! A record holds the hash of a token, so a reader of the log or the disk cannot use it. The state has no clock:
//! members report the tokens that are in use, and the leader removes the others by their log index
//! (`server/auth/token_lifetime.rs`). A changed password removes no record. Its tokens fail the
//! [validity](super::validity) check from then on, so they are not renewed, and expire.
//!
//! A login must succeed in a full cluster, so it is never refused for space. Instead, tokens have a fixed share of
//! the memory, and a login that exceeds it [evicts](evictions) others.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;
use pontoon_proto::pb::pontoon::command::{Authenticate, TokenRecord};
use prost::Message;

use crate::mvcc::{Write, record_footprint};
use crate::state::Reader;
use crate::storage::keys;

/// The most that the fields of a record take, besides the user's name.
const FIELD_BYTES: usize = 28;

/// A token's key, and its record.
type Token = (Bytes, TokenRecord);

impl Reader {
    /// The user of the token with this hash, if the token is valid.
    pub fn token_user(&self, hash: &[u8]) -> Option<String> {
        let record = decode(&self.current.load().record(&keys::token(hash))?);
        let auth = self.auth.load();
        auth.is_still_authenticated(&record.user, record.auth_revision)
            .then_some(record.user)
    }

    /// Whether any token was last granted or renewed at or before this log index.
    pub fn has_token_until(&self, index: u64) -> bool {
        let records = self.current.load().records(keys::tokens());
        records.iter().any(|(_, value)| decode(value).index <= index)
    }
}

/// Stores the token of a login that has succeeded.
pub(in crate::state) fn grant(write: &mut Write<'_>, index: u64, login: &Authenticate, auth_revision: u64) {
    let record = TokenRecord {
        user: login.name.clone(),
        auth_revision,
        index,
        is_renewed: false,
    };
    let token = (keys::token(&login.token_hash), record);
    if total(write) + bytes(&token) > login.max_token_bytes {
        // Freeing a quarter makes the scan rare.
        let evicted = evictions(all(write), login.max_token_bytes / 4 * 3);
        remove(write, evicted);
    }
    set_total(write, total(write) + bytes(&token));
    write.set_record(token.0, Some(token.1.encode_to_vec().into()));
}

/// Ignores the tokens that have been removed meanwhile.
pub(in crate::state) fn renew(write: &mut Write<'_>, index: u64, hashes: &[Bytes]) {
    for key in hashes.iter().map(|hash| keys::token(hash)) {
        if let Some(record) = write.record(&key).map(decode) {
            let renewed = TokenRecord {
                index,
                is_renewed: true,
                ..record
            };
            write.set_record(key, Some(renewed.encode_to_vec().into()));
        }
    }
}

pub(in crate::state) fn expire(write: &mut Write<'_>, until_index: u64) {
    let mut expired = all(write);
    expired.retain(|(_, record)| record.index <= until_index);
    remove(write, expired);
}

/// Selects the tokens to remove, so that the others take at most `max_bytes`.
///
/// The user with the most tokens loses them first, so that one client which logs in for each request does not
/// evict other users. Among one user's tokens, those that were never renewed go first, and then the oldest.
fn evictions(mut tokens: Vec<Token>, max_bytes: u64) -> Vec<Token> {
    tokens.sort_by_key(|(_, record)| Reverse((record.is_renewed, record.index)));
    let mut bytes_of_user = BTreeMap::<String, u64>::new();
    let mut ranked = Vec::from_iter(tokens.into_iter().map(|token| {
        let share = bytes_of_user.entry(token.1.user.clone()).or_default();
        *share += bytes(&token);
        (*share, token)
    }));
    ranked.sort_by_key(|(share, _)| *share);
    let mut kept_bytes = 0;
    let is_kept = |token: &Token| {
        kept_bytes += bytes(token);
        kept_bytes <= max_bytes
    };
    let ranked = ranked.into_iter().map(|(_, token)| token);
    ranked.skip_while(is_kept).collect()
}

fn all(write: &Write<'_>) -> Vec<Token> {
    let records = write.records(keys::tokens());
    records.map(|(key, value)| (key.clone(), decode(value))).collect()
}

fn remove(write: &mut Write<'_>, tokens: Vec<Token>) {
    set_total(write, total(write) - tokens.iter().map(bytes).sum::<u64>());
    for (key, _) in tokens {
        write.set_record(key, None);
    }
}

/// The memory of a token. It does not change with a renewal.
fn bytes((key, record): &Token) -> u64 {
    record_footprint(key.len(), FIELD_BYTES + record.user.len()) as u64
}

fn total(write: &Write<'_>) -> u64 {
    let stored = write.record(&keys::token_total());
    stored
        .and_then(|stored| stored.first_chunk())
        .map_or(0, |bytes| u64::from_be_bytes(*bytes))
}

fn set_total(write: &mut Write<'_>, total: u64) {
    let value = (total > 0).then(|| Bytes::copy_from_slice(&total.to_be_bytes()));
    write.set_record(keys::token_total(), value);
}

/// Only this module writes the records. One without a user would be invalid.
fn decode(value: &Bytes) -> TokenRecord {
    TokenRecord::decode(&value[..]).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_of_logins_evicts_only_its_own_unused_tokens() {
        let token = |user: &str, index, is_renewed| {
            let record = TokenRecord {
                user: user.to_string(),
                auth_revision: 1,
                index,
                is_renewed,
            };
            (keys::token(&index.to_be_bytes()), record)
        };
        let mut tokens = vec![token("quiet", 1, false), token("flood", 2, true)];
        tokens.extend((3..=10).map(|index| token("flood", index, false)));
        let room = 5 * bytes(&tokens[0]);
        let evicted = evictions(tokens, room)
            .into_iter()
            .map(|(_, record)| record.index);
        assert_eq!(Vec::from_iter(evicted), [7, 6, 5, 4, 3]);
    }
}
