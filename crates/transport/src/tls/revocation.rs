//! Certificate revocation lists (CRLs), version 1 or 2.
//!
//! As in etcd, the file is trusted without checking signatures or dates. etcd reads only the first list, and
//! rejects every certificate with a listed serial number, regardless of its issuer. Further lists apply only
//! to their own CA.

use std::collections::HashSet;
use std::path::Path;

use anyhow::{Context, ensure};
use rustls::pki_types::CertificateRevocationListDer;
use rustls::pki_types::pem::PemObject;
use x509_parser::num_bigint::BigUint;

use super::certificate::Certificate;
use super::refusal::{Refusal, refuse};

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
        let serial = &certificate.x509.serial;
        let is_revoked = self.0.iter().enumerate().any(|(index, list)| {
            (index == 0 || list.issuer == certificate.x509.issuer().as_raw()) && list.serials.contains(serial)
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
        let (rest, list) = x509_parser::parse_x509_crl(der)?;
        ensure!(
            rest.is_empty(),
            "data follows the list; use PEM for several lists"
        );
        let serials = list
            .iter_revoked_certificates()
            .map(|entry| entry.serial().clone());
        Ok(List {
            issuer: list.issuer().as_raw().to_vec(),
            serials: serials.collect(),
        })
    }
}
