//! The distinguished name of a subject or an issuer.

use std::fmt;

use x509_parser::asn1_rs::Oid;
use x509_parser::objects::{oid_registry, oid2abbrev};

use super::reader::{Element, Reader, SET};

/// The object identifier 2.5.4.3.
const COMMON_NAME: &[u8] = &[0x55, 4, 3];
const UTF8_STRING: u8 = 0x0c;
const NUMERIC_STRING: u8 = 0x12;
const PRINTABLE_STRING: u8 = 0x13;
const TELETEX_STRING: u8 = 0x14;
const IA5_STRING: u8 = 0x16;
const BMP_STRING: u8 = 0x1e;

pub struct Name<'a> {
    /// Names are compared by their encoding, as in Go.
    pub encoded: &'a [u8],
    /// The type and the text of each attribute, in order.
    attributes: Vec<(&'a [u8], String)>,
}

impl<'a> Name<'a> {
    pub fn decode(encoded: &'a [u8]) -> Option<Self> {
        let attribute = |fields: &mut Reader<'a>| Some((fields.oid()?, text(&fields.element()?)?));
        let parts = Reader::sequence_in(encoded, |parts| {
            parts.list(|part| part.nested(SET, |attributes| attributes.sequences(attribute)))
        })?;
        Some(Name {
            encoded,
            attributes: parts.into_iter().flatten().collect(),
        })
    }

    /// If there are several common names, Go uses the last, which is the most specific.
    pub fn common_name(&self) -> Option<&str> {
        let (_, name) = self.attributes.iter().rfind(|(kind, _)| *kind == COMMON_NAME)?;
        Some(name)
    }
}

impl fmt::Display for Name<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, (kind, text)) in self.attributes.iter().enumerate() {
            let separator = if at == 0 { "" } else { ", " };
            let kind = Oid::new((*kind).into());
            match oid2abbrev(&kind, oid_registry()) {
                Ok(abbreviation) => write!(f, "{separator}{abbreviation}={text}")?,
                Err(_) => write!(f, "{separator}{kind}={text}")?,
            }
        }
        Ok(())
    }
}

/// None unless the value is a string that is valid for its type.
fn text(value: &Element<'_>) -> Option<String> {
    let bytes = value.content;
    let latin1 = || bytes.iter().copied().map(char::from).collect();
    let is_printable = |byte: &u8| byte.is_ascii_alphanumeric() || b" '()+,-./:=?*&".contains(byte);
    let is_numeric = |byte: &u8| byte.is_ascii_digit() || *byte == b' ';
    match value.tag {
        UTF8_STRING => String::from_utf8(bytes.to_vec()).ok(),
        PRINTABLE_STRING => bytes.iter().all(is_printable).then(latin1),
        NUMERIC_STRING => bytes.iter().all(is_numeric).then(latin1),
        IA5_STRING => bytes.is_ascii().then(latin1),
        TELETEX_STRING => Some(latin1()),
        BMP_STRING => {
            let (units, []) = bytes.trim_suffix(&[0, 0]).as_chunks() else {
                return None;
            };
            let character = |unit: &[u8; 2]| match u16::from_be_bytes(*unit) {
                // Unicode's noncharacters.
                0xfdd0..=0xfdef | 0xfffe.. => None,
                unit => char::from_u32(unit.into()),
            };
            units.iter().map(character).collect()
        }
        _ => None,
    }
}
