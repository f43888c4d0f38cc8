//! The key types of the index.
//!
//! The index holds every key and is searched on every read and write. Short keys are stored inline in its
//! nodes, so they need no allocation and a comparison follows no pointer.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;
use std::ops::Deref;

use bytes::Bytes;

/// Keys up to this length are stored inline. This is the most that fits in three words.
const INLINE_LEN: usize = 22;

/// A key, ordered by its bytes.
#[derive(Clone)]
pub struct Key(Repr);

#[derive(Clone)]
enum Repr {
    Inline(u8, [u8; INLINE_LEN]),
    Boxed(Box<[u8]>),
}

impl Key {
    pub fn to_bytes(&self) -> Bytes {
        Bytes::copy_from_slice(self)
    }
}

/// A key as stored in a leaf: the leaf's common prefix and the key's suffix.
#[derive(Debug, Clone, Copy)]
pub struct SplitKey<'a> {
    prefix: &'a [u8],
    rest: &'a [u8],
}

impl<'a> SplitKey<'a> {
    pub fn new(prefix: &'a [u8], rest: &'a [u8]) -> SplitKey<'a> {
        SplitKey { prefix, rest }
    }

    pub fn whole(key: &'a [u8]) -> SplitKey<'a> {
        SplitKey::new(key, &[])
    }

    pub fn to_bytes(self) -> Bytes {
        [self.prefix, self.rest].concat().into()
    }

    pub fn to_key(self) -> Key {
        Key::from(&[self.prefix, self.rest].concat()[..])
    }

    pub fn equals(self, key: &[u8]) -> bool {
        key.strip_prefix(self.prefix) == Some(self.rest)
    }
}

impl Default for Key {
    fn default() -> Key {
        Key::from(&[][..])
    }
}

impl From<&[u8]> for Key {
    fn from(bytes: &[u8]) -> Key {
        let mut short = [0; INLINE_LEN];
        match short.get_mut(..bytes.len()) {
            Some(buffer) => {
                buffer.copy_from_slice(bytes);
                Key(Repr::Inline(bytes.len() as u8, short))
            }
            None => Key(Repr::Boxed(bytes.into())),
        }
    }
}

impl Deref for Key {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match &self.0 {
            Repr::Inline(length, bytes) => &bytes[..usize::from(*length)],
            Repr::Boxed(bytes) => bytes,
        }
    }
}

impl Borrow<[u8]> for Key {
    fn borrow(&self) -> &[u8] {
        self
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.to_bytes())
    }
}

impl PartialEq for Key {
    fn eq(&self, other: &Key) -> bool {
        self[..] == other[..]
    }
}

impl Eq for Key {}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Key) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Key {
    fn cmp(&self, other: &Key) -> Ordering {
        self[..].cmp(&other[..])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_sort_in_byte_order() {
        let long = [7; 3 * INLINE_LEN];
        let texts: Vec<&[u8]> = vec![
            b"",
            b"\0",
            b"a",
            b"a\0",
            b"ab",
            &long[..INLINE_LEN],
            &long[..INLINE_LEN + 1],
            &long,
            b"\xff",
        ];
        let mut sorted = texts.clone();
        sorted.sort_unstable();
        let mut keys: Vec<Key> = texts.into_iter().map(Key::from).collect();
        keys.sort_unstable();
        assert!(keys.iter().map(Deref::deref).eq(sorted));
        assert!(keys.iter().all(|key| key.clone() == *key));
    }

    #[test]
    fn key_takes_three_words() {
        assert_eq!(size_of::<Key>(), 3 * size_of::<usize>());
    }
}
