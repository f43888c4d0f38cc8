//! The key spaces of the engine's tree, which together define the on-disk layout of the applied state.
//!
//! | prefix | key | value | example key |
//! |---|---|---|---|
//! | `a` | kind u8, member id, big-endian | `etcdserverpb.AlarmMember` | `a 01 00000000000000a7` |
//! | `b` | first revision: main u64, sub u32 | a block of versions | `b 0000000000000002 00000000` |
//! | `A` | empty | `pontoon.command.AuthStatus` | `A` |
//! | `K` | user name, zero byte, public key | signing time of the key's last login, i64 | `K alice 00 …` |
//! | `R` | role name | `authpb.Role` | `R admin` |
//! | `T` | empty | the memory of all tokens, u64, big-endian | `T` |
//! | `T` | the hash of a token | `pontoon.command.TokenRecord` | `T 9f86d081…` |
//! | `U` | user name | `authpb.User` | `U alice` |
//! | `V` | user name, or empty for all | the first valid auth revision, u64, big-endian | `V alice` |
//! | `c` | empty | where the clock went backwards (`state/clock.rs`) | `c` |
//! | `f` | empty | the feature level, u32, big-endian | `f` |
//! | `l` | lease id, big-endian | `pontoon.command.LeaseRecord` | `l 000000000000002a` |
//! | `m` | member id, big-endian | `pontoon.command.MemberRecord` | `m 00000000000000a7` |
//! | `p` | empty | the parent of a restored cluster, `pontoon.client.Parent` | `p` |
//! | `r` | id of a removed member, big-endian | empty | `r 00000000000000a7` |
//! | `s` | empty | the store's metadata: revision, compacted revision | `s` |
//! | `z` | empty | Raft's metadata: applied log id and membership | `z` |
//!
//! Numbers are big-endian so that byte order matches numeric order.
//! `mvcc/versions/block.rs` describes the format of a block.

use std::ops::Range;

use bytes::{BufMut, Bytes, BytesMut};

/// Maximum length of a user or role name. Names are keys in a backup, and this is bbolt's limit on key size.
pub const MAX_NAME_BYTES: usize = 32_768;

const ALARM: u8 = b'a';
const BLOCK: u8 = b'b';
const CLOCK: u8 = b'c';
const FEATURE_LEVEL: u8 = b'f';
const LEASE: u8 = b'l';
const MEMBER: u8 = b'm';
const PARENT: u8 = b'p';
const AUTH_STATUS: u8 = b'A';
const KEY_LOGIN: u8 = b'K';
const ROLE: u8 = b'R';
const TOKEN: u8 = b'T';
const USER: u8 = b'U';
const VALID_FROM: u8 = b'V';
const REMOVED: u8 = b'r';

/// The store's metadata.
pub const STORE_META: &[u8] = b"s";
/// Raft's metadata for the last persisted state.
pub const RAFT_META: &[u8] = b"z";

/// A key that sorts after all other keys.
pub const END: Bytes = Bytes::from_static(b"\xff");

/// The key of the block whose first version is at `main`, `sub`.
pub fn block(main: i64, sub: u32) -> Bytes {
    let mut key = BytesMut::with_capacity(13);
    key.put_u8(BLOCK);
    key.put_i64(main);
    key.put_u32(sub);
    key.freeze()
}

pub fn parse_block(key: &[u8]) -> Option<(i64, u32)> {
    let (main, sub) = key.strip_prefix(&[BLOCK])?.split_at_checked(8)?;
    Some((
        i64::from_be_bytes(main.try_into().ok()?),
        u32::from_be_bytes(sub.try_into().ok()?),
    ))
}

pub fn blocks() -> Range<Bytes> {
    prefix_range(BLOCK)
}

/// The key range of the blocks whose first version is at or before `main`, `sub`.
pub fn blocks_until(main: i64, sub: u32) -> Range<Bytes> {
    blocks().start..after(&block(main, sub))
}

pub fn member(id: u64) -> Bytes {
    id_key(MEMBER, id)
}

pub fn members() -> Range<Bytes> {
    prefix_range(MEMBER)
}

pub fn auth_status() -> Bytes {
    Bytes::from_static(&[AUTH_STATUS])
}

pub fn clock_set_backs() -> Bytes {
    Bytes::from_static(&[CLOCK])
}

pub fn parent() -> Bytes {
    Bytes::from_static(&[PARENT])
}

pub fn feature_level() -> Bytes {
    Bytes::from_static(&[FEATURE_LEVEL])
}

pub fn role(name: &str) -> Bytes {
    name_key(ROLE, name)
}

pub fn roles() -> Range<Bytes> {
    prefix_range(ROLE)
}

pub fn user(name: &str) -> Bytes {
    name_key(USER, name)
}

pub fn users() -> Range<Bytes> {
    prefix_range(USER)
}

/// The key of the auth revision from which a user's authentications are valid.
pub fn valid_from(name: &str) -> Bytes {
    name_key(VALID_FROM, name)
}

pub fn parse_valid_from(key: &[u8]) -> Option<&str> {
    std::str::from_utf8(key.strip_prefix(&[VALID_FROM])?).ok()
}

pub fn valid_from_records() -> Range<Bytes> {
    prefix_range(VALID_FROM)
}

/// The key of the record of a public key's last login.
pub fn key_login(name: &str, blob: &[u8]) -> Bytes {
    [&name_key(KEY_LOGIN, name)[..], &[0], blob].concat().into()
}

pub fn token(hash: &[u8]) -> Bytes {
    [&[TOKEN], hash].concat().into()
}

/// The key of the memory that all tokens take.
pub fn token_total() -> Bytes {
    Bytes::from_static(&[TOKEN])
}

pub fn tokens() -> Range<Bytes> {
    after(&token_total())..prefix_range(TOKEN).end
}

fn name_key(prefix: u8, name: &str) -> Bytes {
    let mut key = BytesMut::with_capacity(1 + name.len());
    key.put_u8(prefix);
    key.put_slice(name.as_bytes());
    key.freeze()
}

pub fn lease(id: i64) -> Bytes {
    id_key(LEASE, id as u64)
}

pub fn parse_lease(key: &[u8]) -> Option<i64> {
    let id = key.strip_prefix(&[LEASE])?;
    Some(i64::from_be_bytes(id.try_into().ok()?))
}

pub fn leases() -> Range<Bytes> {
    prefix_range(LEASE)
}

/// The key that marks a member as removed. Its id is never reused.
pub fn removed(id: u64) -> Bytes {
    id_key(REMOVED, id)
}

pub fn removed_members() -> Range<Bytes> {
    prefix_range(REMOVED)
}

/// Whether a key is that of a member or of a removed member.
pub fn is_membership(key: &[u8]) -> bool {
    matches!(key.first(), Some(&(MEMBER | REMOVED)))
}

/// The key of a member's alarm. `kind` is etcd's number for the alarm type.
pub fn alarm(kind: u8, member: u64) -> Bytes {
    let mut key = BytesMut::with_capacity(10);
    key.put_u8(ALARM);
    key.put_u8(kind);
    key.put_u64(member);
    key.freeze()
}

/// The prefix of all alarms.
pub const ALARMS_PREFIX: &[u8] = &[ALARM];

pub fn alarms_prefix_of(kind: u8) -> [u8; 2] {
    [ALARM, kind]
}

pub fn alarms_of(kind: u8) -> Range<Bytes> {
    Bytes::from(vec![ALARM, kind])..Bytes::from(vec![ALARM, kind + 1])
}

pub fn alarms() -> Range<Bytes> {
    prefix_range(ALARM)
}

/// The key spaces of unversioned records, which are small and kept entirely in memory. A new key space must
/// be added here, or it is not loaded when the store is opened.
pub fn records() -> [Range<Bytes>; 13] {
    [
        alarms(),
        prefix_range(CLOCK),
        prefix_range(FEATURE_LEVEL),
        leases(),
        members(),
        prefix_range(PARENT),
        removed_members(),
        prefix_range(AUTH_STATUS),
        prefix_range(KEY_LOGIN),
        roles(),
        prefix_range(TOKEN),
        users(),
        valid_from_records(),
    ]
}

fn id_key(prefix: u8, number: u64) -> Bytes {
    let mut key = BytesMut::with_capacity(9);
    key.put_u8(prefix);
    key.put_u64(number);
    key.freeze()
}

/// Returns the next key in byte order, so that `key..after(key)` contains only `key`.
pub fn after(key: &Bytes) -> Bytes {
    let mut next = BytesMut::with_capacity(key.len() + 1);
    next.put_slice(key);
    next.put_u8(0);
    next.freeze()
}

fn prefix_range(prefix: u8) -> Range<Bytes> {
    Bytes::from(vec![prefix])..Bytes::from(vec![prefix + 1])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_round_trip_and_sort_numerically() {
        assert_eq!(parse_block(&block(2, 7)), Some((2, 7)));
        assert_eq!(parse_block(b"b123"), None);
        let ordered = [block(1, 9), block(2, 0), block(2, 1), block(256, 0)];
        assert!(ordered.is_sorted());
        assert!(
            ordered
                .iter()
                .all(|key| blocks().contains(key) && !members().contains(key))
        );
        let until = blocks_until(2, 0);
        let within = ordered.each_ref().map(|key| until.contains(key));
        assert_eq!(within, [true, true, false, false]);
        assert!(members().contains(&member(u64::MAX)));
        for id in [i64::MIN, -1, 1, i64::MAX] {
            assert_eq!(parse_lease(&lease(id)), Some(id));
            assert!(leases().contains(&lease(id)));
        }
        assert!(alarms_of(1).contains(&alarm(1, u64::MAX)) && alarms().contains(&alarm(2, 0)));
        assert!(!alarms_of(1).contains(&alarm(2, 0)));
    }

    #[test]
    fn keys_match_the_documented_examples() {
        assert_eq!(&block(2, 0)[..], b"b\0\0\0\0\0\0\0\x02\0\0\0\0");
        assert_eq!(&lease(0x2a)[..], b"l\0\0\0\0\0\0\0\x2a");
        assert_eq!(&member(0xa7)[..], b"m\0\0\0\0\0\0\0\xa7");
        assert_eq!(&role("admin")[..], b"Radmin");
        assert_eq!(&user("alice")[..], b"Ualice");
        assert_eq!(&valid_from("alice")[..], b"Valice");
        assert_eq!(&auth_status()[..], b"A");
        assert_eq!(&alarm(1, 0xa7)[..], b"a\x01\0\0\0\0\0\0\0\xa7");
    }
}
