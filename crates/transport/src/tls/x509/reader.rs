//! Reads DER elements, and fails unless every byte is consumed.
//!
//! The `der` crate decodes lengths, booleans and integers. Its own reader refuses tags that it has no type
//! for, which Go skips in lists of names, so tags are plain bytes here.

use der::asn1::IntRef;
use der::{Decode, Length, Reader as _, SliceReader};

pub const BOOLEAN: u8 = 0x01;
pub const INTEGER: u8 = 0x02;
pub const BIT_STRING: u8 = 0x03;
pub const OCTET_STRING: u8 = 0x04;
pub const OID: u8 = 0x06;
pub const SEQUENCE: u8 = 0x30;
pub const SET: u8 = 0x31;
/// These bits of a tag announce a tag of several bytes, which X.509 does not use.
const LONG_TAG: u8 = 0x1f;

/// The tag of the context-specific field `[number]`, if it contains a plain value.
pub const fn primitive(number: u8) -> u8 {
    0x80 | number
}

/// The tag of the context-specific field `[number]`, if it contains further elements.
pub const fn constructed(number: u8) -> u8 {
    0xa0 | number
}

pub struct Element<'a> {
    pub tag: u8,
    pub content: &'a [u8],
    /// The tag, the length and the content.
    pub encoded: &'a [u8],
}

/// The unread part of a series of elements. All methods return `None` for malformed input.
pub struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    /// Decodes `bytes` with `read`, which must consume all of them. There is no other way to get a reader.
    pub fn all<T>(bytes: &'a [u8], read: impl FnOnce(&mut Self) -> Option<T>) -> Option<T> {
        let mut reader = Reader(bytes);
        read(&mut reader).filter(|_| reader.is_empty())
    }

    /// Decodes the content of the one sequence in `bytes`.
    pub fn sequence_in<T>(bytes: &'a [u8], read: impl FnOnce(&mut Self) -> Option<T>) -> Option<T> {
        Reader::all(bytes, |reader| reader.nested(SEQUENCE, read))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn is_next(&self, tag: u8) -> bool {
        self.0.first() == Some(&tag)
    }

    /// Consumes the remaining bytes without checking them.
    pub fn skip_rest(&mut self) -> &'a [u8] {
        std::mem::take(&mut self.0)
    }

    /// Reads an element with any tag.
    pub fn element(&mut self) -> Option<Element<'a>> {
        let mut input = SliceReader::new(self.0).ok()?;
        let tag = input.read_byte().ok().filter(|tag| tag & LONG_TAG != LONG_TAG)?;
        let length = Length::decode(&mut input).ok()?;
        let content = input.read_slice(length).ok()?;
        let encoded = self.0.split_off(..usize::try_from(input.position()).ok()?)?;
        Some(Element {
            tag,
            content,
            encoded,
        })
    }

    /// Reads an element that must have this tag.
    pub fn content(&mut self, tag: u8) -> Option<&'a [u8]> {
        let element = self.element()?;
        (element.tag == tag).then_some(element.content)
    }

    /// Decodes the content of an element that must have this tag.
    pub fn nested<T>(&mut self, tag: u8, read: impl FnOnce(&mut Self) -> Option<T>) -> Option<T> {
        Reader::all(self.content(tag)?, read)
    }

    /// Like [`nested`](Self::nested), but returns `Some(None)` unless the next element has this tag.
    pub fn optional<T>(&mut self, tag: u8, read: impl FnOnce(&mut Self) -> Option<T>) -> Option<Option<T>> {
        if !self.is_next(tag) {
            return Some(None);
        }
        self.nested(tag, read).map(Some)
    }

    /// Calls `read` until no bytes remain. One malformed item fails the whole list.
    pub fn list<T>(&mut self, mut read: impl FnMut(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        std::iter::from_fn(|| (!self.is_empty()).then(|| read(self))).collect()
    }

    /// Decodes the content of each remaining element, all of which must be sequences.
    pub fn sequences<T>(&mut self, mut read: impl FnMut(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        self.list(|items| items.nested(SEQUENCE, &mut read))
    }

    /// Reads a `BOOLEAN DEFAULT FALSE`.
    pub fn flag(&mut self) -> Option<bool> {
        if !self.is_next(BOOLEAN) {
            return Some(false);
        }
        bool::from_der(self.element()?.encoded).ok()
    }

    /// Reads an integer of any size, in big-endian two's complement.
    pub fn integer(&mut self) -> Option<&'a [u8]> {
        let integer = IntRef::from_der(self.element()?.encoded).ok()?;
        Some(integer.as_bytes())
    }

    /// Reads a non-negative integer that fits Go's `int`. An implicit tag may replace [`INTEGER`].
    pub fn count(&mut self, tag: u8) -> Option<u64> {
        let element = self.element().filter(|element| element.tag == tag)?;
        let count = u64::from_der(&[&[INTEGER], &element.encoded[1..]].concat()).ok()?;
        i64::try_from(count).is_ok().then_some(count)
    }

    /// Like [`count`](Self::count), but returns `Some(None)` unless the next element has this tag.
    pub fn optional_count(&mut self, tag: u8) -> Option<Option<u64>> {
        if !self.is_next(tag) {
            return Some(None);
        }
        self.count(tag).map(Some)
    }

    /// Reads a bit string. Returns its bytes, and the number of padding bits, which are zero.
    pub fn bits(&mut self) -> Option<(&'a [u8], u8)> {
        let (&padding, bytes) = self.content(BIT_STRING)?.split_first()?;
        let zeros = bytes.last().map_or(0, |last| last.trailing_zeros().min(7));
        (u32::from(padding) <= zeros).then_some((bytes, padding))
    }

    /// Reads a bit string that consists of whole bytes.
    pub fn bytes(&mut self) -> Option<&'a [u8]> {
        self.bits()
            .and_then(|(bytes, padding)| (padding == 0).then_some(bytes))
    }

    /// Reads an object identifier whose components fit in 31 bits, as Go requires except for policies.
    pub fn oid(&mut self) -> Option<&'a [u8]> {
        let fits = |component: &[u8]| matches!((component.len(), component[0]), (..=4, _) | (5, ..=0x87));
        self.long_oid().filter(|oid| components(oid).all(fits))
    }

    /// Reads an object identifier. Padding is refused, so equal identifiers have equal bytes.
    pub fn long_oid(&mut self) -> Option<&'a [u8]> {
        let oid = self.content(OID)?;
        (*oid.last()? < 0x80 && components(oid).all(|component| component[0] != 0x80)).then_some(oid)
    }
}

fn components(oid: &[u8]) -> impl Iterator<Item = &[u8]> {
    oid.split_inclusive(|byte| *byte < 0x80)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_fails_instead_of_ending_early() {
        let integers = |bytes| Reader::sequence_in(bytes, |list| list.list(|item| item.count(INTEGER)));
        assert_eq!(integers(&[0x30, 6, 2, 1, 7, 2, 1, 8]), Some(vec![7, 8]));
        for malformed in [
            &[0x30, 5, 2, 1, 7, 5, 0][..],
            &[0x30, 4, 2, 1, 7, 2],
            &[0x30, 3, 2, 1, 7, 0],
            &[0x30, 4, 2, 2, 0, 7],
            &[0x30, 3, 2, 1, 0x80],
            &[0x30, 2, 2, 0],
            &[0x30, 0x81, 3, 2, 1, 7],
            &[0x30, 0x80, 2, 1, 7, 0, 0],
        ] {
            assert_eq!(integers(malformed), None, "{malformed:x?}");
        }
    }

    #[test]
    fn only_policies_may_have_large_components() {
        for (content, is_short, is_long) in [
            (&[42, 0x87, 0xff, 0xff, 0xff, 0x7f][..], true, true),
            (&[42, 0x88, 0x80, 0x80, 0x80, 0], false, true),
            (&[42, 0x80, 1], false, false),
            (&[42, 0x81], false, false),
            (&[], false, false),
        ] {
            let encoded = [&[OID, content.len() as u8], content].concat();
            assert_eq!(
                Reader::all(&encoded, Reader::oid).is_some(),
                is_short,
                "{content:x?}"
            );
            assert_eq!(
                Reader::all(&encoded, Reader::long_oid).is_some(),
                is_long,
                "{content:x?}"
            );
        }
    }
}
