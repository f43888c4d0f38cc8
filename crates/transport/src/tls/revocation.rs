//! Certificate revocation lists (CRLs), version 1 or 2.
//!
//! As in etcd, the file is trusted without checking signatures or dates. etcd reads only the first list, and
//! rejects every certificate with a listed serial number, regardless of its issuer. Further lists apply only
//! to their own CA.

use std::collections::HashSet;
use std::path::Path;

use anyhow::Context;
use rustls::pki_types::CertificateRevocationListDer;
use rustls::pki_types::pem::PemObject;
use x509_parser::num_bigint::{BigInt, BigUint};

use super::certificate::Certificate;
use super::refusal::{Refusal, refuse};
use super::x509::{Extension, INTEGER, Name, Reader, SEQUENCE, constructed, read_algorithm, time};

/// The content of a CRL file.
#[derive(Debug)]
pub struct Revoked(Vec<List>);

#[derive(Debug)]
struct List {
    issuer: Vec<u8>,
    serials: HashSet<BigUint>,
}

impl Revoked {
    /// Reads one list in DER, or several in PEM. An empty file is an error, as the list may be in the middle
    /// of being replaced.
    pub fn read(path: &Path) -> anyhow::Result<Self> {
        let context = || format!("{}: no revocation list can be read from it", path.display());
        let bytes = std::fs::read(path).with_context(context)?;
        let lists: Result<Vec<_>, _> = CertificateRevocationListDer::pem_slice_iter(&bytes).collect();
        let mut lists = lists.with_context(context)?;
        if lists.is_empty() {
            lists.push(CertificateRevocationListDer::from(bytes));
        }
        let lists: anyhow::Result<_> = lists.iter().map(|der| List::parse(der)).collect();
        lists.map(Revoked).with_context(context)
    }

    pub fn check(&self, certificate: &Certificate<'_>) -> Result<(), Refusal> {
        let serial = &BigUint::from_bytes_be(certificate.serial);
        let is_revoked = self.0.iter().enumerate().any(|(index, list)| {
            (index == 0 || list.issuer == certificate.issuer.encoded) && list.serials.contains(serial)
        });
        if is_revoked {
            return refuse!(
                "{certificate} has the revoked serial number {serial:x}; issue a new certificate"
            );
        }
        Ok(())
    }
}

impl List {
    fn parse(der: &[u8]) -> anyhow::Result<List> {
        let list = Reader::sequence_in(der, |outer| {
            let list = outer.nested(SEQUENCE, List::read)?;
            outer.nested(SEQUENCE, read_algorithm)?;
            outer.bits()?;
            Some(list)
        });
        list.context("the list is malformed, or data follows it; use PEM for several lists")
    }

    /// Reads the content of the signed part.
    fn read(fields: &mut Reader<'_>) -> Option<List> {
        let _version = fields.optional_count(INTEGER)?;
        fields.nested(SEQUENCE, read_algorithm)?;
        let issuer = Name::decode(fields.element()?.encoded)?;
        // The dates of this update and of the next.
        time::skip_in_list(fields)?;
        if time::is_next(fields) {
            time::skip_in_list(fields)?;
        }
        let serials = fields.optional(SEQUENCE, |entries| entries.sequences(read_entry))?;
        fields.optional(constructed(0), Extension::read_list)?;
        Some(List {
            issuer: issuer.encoded.to_vec(),
            serials: serials.into_iter().flatten().collect(),
        })
    }
}

/// Returns the serial number without its sign, which etcd ignores.
fn read_entry(fields: &mut Reader<'_>) -> Option<BigUint> {
    let (_, serial) = BigInt::from_signed_bytes_be(fields.integer()?).into_parts();
    time::skip_in_list(fields)?;
    if !fields.is_empty() {
        Extension::read_list(fields)?;
    }
    Some(serial)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn der(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
        let content = parts.concat();
        [vec![tag, u8::try_from(content.len()).unwrap()], content].concat()
    }

    /// A version 1 list with one entry. `suffix` follows the entry's date.
    fn list(serial: &[u8], suffix: &[u8]) -> Vec<u8> {
        let algorithm = der(0x30, &[&der(6, &[&[0x2b, 0x65, 0x70]])]);
        let date = der(0x18, &[b"20200101000000.5Z"]);
        let entries = der(0x30, &[&der(0x30, &[&der(2, &[serial]), &date, suffix])]);
        let signed = der(0x30, &[&algorithm, &der(0x30, &[]), &date, &entries]);
        der(0x30, &[&signed, &algorithm, &der(3, &[&[0]])])
    }

    #[test]
    fn serial_numbers_are_compared_without_their_sign() {
        for serial in [5, -5] {
            let parsed = List::parse(&list(&i8::to_be_bytes(serial), &[])).unwrap();
            assert_eq!(parsed.serials, HashSet::from([BigUint::from(5u8)]));
        }
    }

    #[test]
    fn malformed_entry_invalidates_the_list() {
        assert!(List::parse(&list(&[0, 5], &[])).is_err());
        assert!(List::parse(&list(&[5], &[0x30, 2, 5, 0])).is_err());
    }
}
