//! The key types of the index.
//!
//! The index holds every key and is searched on every read and write. Short keys are stored inline in its
//! nodes, so they need no allocation and a comparison follows no pointer.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;
use std::ops::Deref;

use bytes::Bytes;

/// A key in three words.
pub type Key = SmallKey<22>;
/// The lower bound of a leaf. It has no prefix removed, and a search compares dozens of them.
pub type LeafBound = SmallKey<54>;

/// A key, ordered by its bytes. Up to `N` bytes are stored inline.
#[derive(Clone)]
pub struct SmallKey<const N: usize>(Repr<N>);

#[derive(Clone)]
enum Repr<const N: usize> {
    Inline(u8, [u8; N]),
    Boxed(Box<[u8]>),
}

impl<const N: usize> SmallKey<N> {
    pub fn to_bytes(&self) -> Bytes {
        Bytes::copy_from_slice(self)
    }

    /// The heap memory of the key. The allocator rounds sizes up by about an eighth.
    pub fn footprint(&self) -> usize {
        match &self.0 {
            Repr::Inline(..) => 0,
            Repr::Boxed(bytes) => (bytes.len() + bytes.len() / 8).next_multiple_of(16),
        }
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
        self.to_vec().into()
    }

    pub fn to_vec(self) -> Vec<u8> {
        [self.prefix, self.rest].concat()
    }

    pub fn suffix(self) -> Key {
        Key::from(self.rest)
    }

    pub fn to_key(self) -> Key {
        Key::from(&[self.prefix, self.rest].concat()[..])
    }

    pub(crate) fn len(self) -> usize {
        self.prefix.len() + self.rest.len()
    }

    pub fn equals(self, key: &[u8]) -> bool {
        key.strip_prefix(self.prefix) == Some(self.rest)
    }
}

impl<const N: usize> Default for SmallKey<N> {
    fn default() -> Self {
        Self::from(&[][..])
    }
}

impl<const N: usize> From<&[u8]> for SmallKey<N> {
    fn from(bytes: &[u8]) -> Self {
        const {
            assert!(
                N <= u8::MAX as usize,
                "the length of an inline key must fit in a byte"
            )
        };
        let mut short = [0; N];
        match short.get_mut(..bytes.len()) {
            Some(buffer) => {
                buffer.copy_from_slice(bytes);
                SmallKey(Repr::Inline(bytes.len() as u8, short))
            }
            None => SmallKey(Repr::Boxed(bytes.into())),
        }
    }
}

impl<const N: usize> Deref for SmallKey<N> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match &self.0 {
            Repr::Inline(length, bytes) => &bytes[..usize::from(*length)],
            Repr::Boxed(bytes) => bytes,
        }
    }
}

impl<const N: usize> Borrow<[u8]> for SmallKey<N> {
    fn borrow(&self) -> &[u8] {
        self
    }
}

impl<const N: usize> fmt::Debug for SmallKey<N> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.to_bytes())
    }
}

impl<const N: usize> PartialEq for SmallKey<N> {
    fn eq(&self, other: &Self) -> bool {
        self[..] == other[..]
    }
}

impl<const N: usize> Eq for SmallKey<N> {}

impl<const N: usize> PartialOrd for SmallKey<N> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<const N: usize> Ord for SmallKey<N> {
    fn cmp(&self, other: &Self) -> Ordering {
        self[..].cmp(&other[..])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_sort_in_byte_order() {
        let long = [7; 3 * 22];
        let texts: Vec<&[u8]> = vec![
            b"",
            b"\0",
            b"a",
            b"a\0",
            b"ab",
            &long[..22],
            &long[..22 + 1],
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
