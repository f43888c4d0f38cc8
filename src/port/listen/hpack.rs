//! Removes invalid authorities from compressed header blocks (HPACK, RFC 7541). This module has no I/O.
//!
//! Both ends of a connection keep a table of recent fields, and later blocks refer to an entry by its
//! distance from the newest. A removed field is in the client's table but not in the server's, so
//! [`AuthorityFilter`] renumbers the references that reach past it:
//!
//! ```text
//! client's table    62 te    63 :authority (removed)    64 :path
//! server's table    62 te                               63 :path
//! ```
//!
//! The filter does not track the sizes of entries. The server's table receives fewer of them, so it never
//! evicts one that the client still has.

use http::uri::Authority;

/// The index of `:authority` in the static table. Its value there is empty.
const AUTHORITY: usize = 1;
/// The index of the newest entry in the dynamic table.
const NEWEST: usize = 62;
/// No host name is this long, in any encoding. Longer strings are not decoded.
const MAX_AUTHORITY_LEN: usize = 1 << 10;
/// The symbols of HPACK's Huffman code (RFC 7541, Appendix B), by the length of their codes, from one bit on.
/// The code is canonical, so this order determines it. The symbols with longer codes cannot occur in an
/// authority.
const HUFFMAN_SYMBOLS: [&[u8]; 13] = [
    b"",
    b"",
    b"",
    b"",
    b"012aceiost",
    b" %-./3456789=A_bdfghlmnpru",
    b":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz",
    b"&*,;XZ",
    b"",
    b"!\"()?",
    b"'+|",
    b"#>",
    b"\0$@[]~",
];

/// Follows the client's dynamic table, with one bit for each entry. The lowest bit is the newest entry. The
/// table has at most 4 KiB, and an entry takes at least 32 bytes, so 128 bits are enough.
#[derive(Default, Clone, Copy)]
pub(super) struct AuthorityFilter {
    /// The entries whose name is `:authority`.
    authorities: u128,
    /// Those of them that the server has not received.
    removed: u128,
}

/// A reference to the client's table.
struct Entry {
    server_index: usize,
    is_authority: bool,
    is_removed: bool,
}

/// What the server receives in place of a field.
enum Edit<'a> {
    Keep,
    Remove,
    /// The field with another index, which has a prefix of `bits` bits.
    Renumber {
        bits: u32,
        index: usize,
        strings: &'a [u8],
    },
}

impl AuthorityFilter {
    /// Whether the two tables differ.
    pub fn has_removed_entries(&self) -> bool {
        self.removed != 0
    }

    /// Follows a complete header block, if it needs no change.
    #[inline]
    pub fn try_pass(&mut self, mut block: &[u8]) -> bool {
        let mut after = *self;
        while let Some((&first, rest)) = block.split_first() {
            // Most fields are short references.
            if (0x82..0xff).contains(&first) && !after.has_removed_entries() {
                block = rest;
            } else if !matches!(after.field(first, &mut block), Some(Edit::Keep)) {
                return false;
            }
        }
        *self = after;
        true
    }

    /// Follows a complete header block, and returns it without its invalid authorities. Returns `None` if it
    /// is malformed.
    pub fn filter(&mut self, mut block: &[u8]) -> Option<Vec<u8>> {
        let mut output = Vec::with_capacity(block.len());
        while let Some(&first) = block.first() {
            let start = block;
            match self.field(first, &mut block)? {
                Edit::Keep => output.extend_from_slice(&start[..start.len() - block.len()]),
                Edit::Remove => {}
                Edit::Renumber { bits, index, strings } => {
                    put_integer(&mut output, first, bits, index);
                    output.extend_from_slice(strings);
                }
            }
        }
        Some(output)
    }

    /// Reads the field at the start of `block`. `first` is its first byte.
    fn field<'a>(&mut self, first: u8, block: &mut &'a [u8]) -> Option<Edit<'a>> {
        match first {
            // A field from the table.
            0x80.. => {
                let index = integer(block, 7)?;
                let entry = self.entry(index)?;
                if entry.is_removed || index == AUTHORITY {
                    return Some(Edit::Remove);
                }
                Some(Edit::index(7, index, entry.server_index, &[]))
            }
            // A change of the table's size.
            0x20..0x40 => integer(block, 5).map(|_| Edit::Keep),
            _ => self.literal(first, block),
        }
    }

    fn literal<'a>(&mut self, first: u8, block: &mut &'a [u8]) -> Option<Edit<'a>> {
        let is_inserted = first & 0x40 != 0;
        let bits = if is_inserted { 6 } else { 4 };
        let index = integer(block, bits)?;
        let name = self.entry(index)?;
        let start = *block;
        // gRPC's C library spells out the name, although the static table has it.
        let is_authority = match index {
            0 => Text::read(block)?.is_authority_name(),
            _ => name.is_authority,
        };
        let value = Text::read(block)?;
        // h2 uses the same parser.
        let is_invalid = |text: Vec<u8>| Authority::try_from(text).is_err();
        let is_removed = is_authority && value.decode().is_none_or(is_invalid);
        if is_inserted {
            self.authorities = self.authorities << 1 | u128::from(is_authority);
            self.removed = self.removed << 1 | u128::from(is_removed);
        }
        if is_removed {
            return Some(Edit::Remove);
        }
        let server_index = if name.is_removed {
            AUTHORITY
        } else {
            name.server_index
        };
        let strings = &start[..start.len() - block.len()];
        Some(Edit::index(bits, index, server_index, strings))
    }

    fn entry(&self, index: usize) -> Option<Entry> {
        let Some(age) = index.checked_sub(NEWEST) else {
            return Some(Entry {
                server_index: index,
                is_authority: index == AUTHORITY,
                is_removed: false,
            });
        };
        let bit = 1u128.checked_shl(age.try_into().ok()?)?;
        Some(Entry {
            server_index: index - (self.removed & (bit - 1)).count_ones() as usize,
            is_authority: self.authorities & bit != 0,
            is_removed: self.removed & bit != 0,
        })
    }
}

impl<'a> Edit<'a> {
    fn index(bits: u32, client_index: usize, index: usize, strings: &'a [u8]) -> Self {
        if index == client_index {
            return Edit::Keep;
        }
        Edit::Renumber { bits, index, strings }
    }
}

/// A string literal (RFC 7541 §5.2).
struct Text<'a> {
    bytes: &'a [u8],
    is_huffman: bool,
}

impl<'a> Text<'a> {
    fn read(block: &mut &'a [u8]) -> Option<Self> {
        let is_huffman = *block.first()? & 0x80 != 0;
        let length = integer(block, 7)?;
        let bytes = block.split_off(..length)?;
        Some(Text { bytes, is_huffman })
    }

    fn is_authority_name(&self) -> bool {
        if self.is_huffman {
            self.bytes == b"\xb8\x3b\x53\x39\xec\x32\x7d\x7f"
        } else {
            self.bytes == b":authority"
        }
    }

    /// May return `None` for a string that cannot be an authority.
    fn decode(&self) -> Option<Vec<u8>> {
        if self.bytes.len() > MAX_AUTHORITY_LEN {
            return None;
        }
        if !self.is_huffman {
            return Some(self.bytes.to_vec());
        }
        let mut text = Vec::new();
        // The bits read since the last symbol, as an offset from the first code of that length.
        let mut offset = 0;
        let mut length = 0;
        for byte in self.bytes {
            for shift in (0..8).rev() {
                let symbols = HUFFMAN_SYMBOLS.get(length)?;
                offset = offset << 1 | usize::from(byte >> shift & 1);
                (offset, length) = match symbols.get(offset) {
                    Some(symbol) => {
                        text.push(*symbol);
                        (0, 0)
                    }
                    None => (offset - symbols.len(), length + 1),
                };
            }
        }
        // The remaining bits are padding, which h2 checks.
        Some(text)
    }
}

/// Reads an integer with a prefix of `bits` bits (RFC 7541 §5.1).
fn integer(block: &mut &[u8], bits: u32) -> Option<usize> {
    let most = (1 << bits) - 1;
    let mut value = usize::from(*block.split_off_first()?) & most;
    if value < most {
        return Some(value);
    }
    // h2 also accepts four continuation bytes.
    for shift in [0, 7, 14, 21] {
        let byte = *block.split_off_first()?;
        value += usize::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

/// Appends an integer with a prefix of `bits` bits. The bits before the prefix are those of `first`.
fn put_integer(output: &mut Vec<u8>, first: u8, bits: u32, value: usize) {
    let most = (1u8 << bits) - 1;
    output.push(first & !most | value.min(most.into()) as u8);
    if let Some(rest) = value.checked_sub(most.into()) {
        // The continuation bytes are a varint of Protocol Buffers.
        prost::encoding::encode_varint(rest as u64, output);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn huffman_code_of_every_authority_character_is_decoded() {
        // From the Python package `hpack`.
        let bytes =
            b"\x00\x44\xcb\x4d\xb8\xeb\xcf\x8e\x32\x48\x59\x66\x9c\xdd\x3a\xd1\x4d\x47\xaf\xb5\x88\x4d\xbd\
            \xfc\x79\xf5\xee\x1b\xb7\xaf\xe0\xc3\x8b\x1e\x4c\xb9\xb3\xe8\xd3\xab\x5e\xcd\xbb\xb7\xf0\xe3\
            \xcb\xf3\x9f\xef\xf1\xff\x95\x7e\x3f\xd7\xf5\xfd\xfc\xff\xbf\xa5\x97\xb9\xf7\x07\xfe\xbf\xf7\
            \xff\xc8\xbf\xfb";
        let text = Text {
            bytes,
            is_huffman: true,
        };
        let expected = b"0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ!$%&'()*+,-.:;=@[]_~";
        assert_eq!(text.decode().unwrap(), expected);
        for byte in (0..=u8::MAX).filter(|byte| !expected.contains(byte)) {
            assert!(Authority::try_from(&[b'a', byte, b'a'][..]).is_err(), "{byte}");
        }
    }

    #[test]
    fn invalid_authority_is_removed_in_every_representation() {
        for field in [
            &b"\x81"[..],
            b"\x41\x00",
            b"\x41\x80",
            b"\x41\x01/",
            b"\x01\x07a:1,b:2",
            b"\x11\x02\xff\xfe",
            b"\x40\x0a:authority\x05a%2Fb",
            // The name and `a:1,b:2` in Huffman code.
            b"\x00\x88\xb8\x3b\x53\x39\xec\x32\x7d\x7f\x86\x1d\xc0\xfd\x47\x70\x5f",
        ] {
            let block = [b"\x83", field, b"\x86"].concat();
            let output = AuthorityFilter::default().filter(&block);
            assert_eq!(output.unwrap(), b"\x83\x86", "{field:x?}");
        }
    }

    #[test]
    fn references_past_a_removed_entry_are_renumbered() {
        let mut filter = AuthorityFilter::default();
        let mut check = |block: &[u8], expected: &[u8]| {
            assert_eq!(filter.filter(block).unwrap(), expected, "{block:x?}");
        };
        check(b"\x44\x02/a\x41\x00\x40\x02te\x01t", b"\x44\x02/a\x40\x02te\x01t");
        check(b"\x3f\xe1\x1f\xc0\xbf\xbe", b"\x3f\xe1\x1f\xbf\xbe");
        // Literals that take their names from entries 64 and 63.
        check(b"\x0f\x31\x02/b\x0f\x30\x01/", b"\x0f\x30\x02/b");
        check(b"\x7f\x00\x01a", b"\x41\x01a");
        check(b"\xbe\xc0\x7e\x01/", b"\xbe");
        // The removed entries are now 62 and 65, and `:path` is 66.
        check(&b"\x44\x00".repeat(123), &b"\x44\x00".repeat(123));
        check(b"\xff\x3e\xff\x3d", b"\xff\x3c");
    }

    #[test]
    fn malformed_block_is_rejected() {
        for block in [&b"\x41\x20h"[..], b"\x41", b"\x00\x01a", b"\xff\x3f", &[0xff; 20]] {
            assert_eq!(AuthorityFilter::default().filter(block), None, "{block:x?}");
        }
    }
}
