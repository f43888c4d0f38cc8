//! Strict decoders for the parts of certificates and revocation lists (RFC 5280).
//!
//! If two parsers read the same bytes differently, a CA may sign one name while we see another. So every
//! decoder here uses [`Reader`], which fails on an element that it does not expect, and on bytes that are
//! left over. A decoder that ignores data must say so, with [`Reader::skip_rest`].
//!
//! The decoders accept what Go's `crypto/x509` accepts, even where DER or the RFC forbids it, such as an
//! empty part in a subject or an explicit default value. The exception is junk at the end of a structure: Go
//! often ignores it, along with any constraint that follows, and we refuse it.
//!
//! `x509-parser` is not used for decoding, because it ends a list at the first element that it cannot parse.

mod extensions;
mod general_name;
mod key;
mod name;
mod reader;
pub mod time;
pub mod uri;

pub use self::extensions::{Extension, Extensions};
pub use self::general_name::{GeneralName, NameConstraints, is_domain, is_mailbox};
pub use self::key::KeySupport;
pub use self::name::Name;
pub use self::reader::{INTEGER, Reader, SEQUENCE, constructed, primitive};

/// A certificate split into its fields, none of which has been decoded. That is enough to look up a CA, or to
/// present a certificate of our own.
pub struct Fields<'a> {
    /// The signed part, with its header.
    pub signed: &'a [u8],
    pub version: Option<&'a [u8]>,
    pub serial: &'a [u8],
    /// The content of the signature's `AlgorithmIdentifier` in the signed part.
    pub algorithm: &'a [u8],
    pub issuer: &'a [u8],
    pub validity: &'a [u8],
    pub subject: &'a [u8],
    /// The `SubjectPublicKeyInfo`.
    pub public_key: &'a [u8],
    /// The rest of the signed part: unique identifiers and extensions.
    pub optional: &'a [u8],
    /// Everything after the signed part: the algorithm again, and the signature.
    pub signature: &'a [u8],
}

impl<'a> Fields<'a> {
    pub fn split(der: &'a [u8]) -> Option<Self> {
        let (signed, signature) =
            Reader::sequence_in(der, |outer| Some((outer.element()?.encoded, outer.skip_rest())))?;
        Reader::sequence_in(signed, |fields| {
            Some(Fields {
                signed,
                version: fields.optional(constructed(0), |version| Some(version.skip_rest()))?,
                serial: fields.element()?.encoded,
                algorithm: fields.content(SEQUENCE)?,
                issuer: fields.element()?.encoded,
                validity: fields.element()?.encoded,
                subject: fields.element()?.encoded,
                public_key: fields.element()?.encoded,
                optional: fields.skip_rest(),
                signature,
            })
        })
    }

    /// The first and the last second of the validity period, since the Unix epoch.
    pub fn decode_validity(&self) -> Option<(i64, i64)> {
        Reader::sequence_in(self.validity, |times| {
            Some((time::read(times)?, time::read(times)?))
        })
    }
}

/// Reads the content of an `AlgorithmIdentifier`. Returns the object identifier, and the encoded parameters,
/// which may be empty.
pub fn read_algorithm<'a>(reader: &mut Reader<'a>) -> Option<(&'a [u8], &'a [u8])> {
    let id = reader.oid()?;
    if reader.is_empty() {
        return Some((id, &[]));
    }
    Some((id, reader.element()?.encoded))
}
