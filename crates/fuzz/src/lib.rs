//! The checks of the fuzz targets. `just fuzz-guided` runs them with libFuzzer, and `cargo test` on the
//! corpus.
//!
//! The parsers are private, so their source files are included here. That also keeps the rest of the server
//! out of the instrumented build.

// The unit tests of the included files run in their own crates.
#![cfg(not(test))]

#[allow(dead_code, unused_imports)] // The checks use only a part of each module.
#[path = "../../../src/port/listen"]
mod listen {
    mod authority;
    mod frames;
    mod hpack;
    mod scanner;

    #[path = "../../../crates/fuzz/src/http2.rs"]
    pub mod checks;
}

#[allow(dead_code, unused_imports)]
#[path = "../../transport/src/tls"]
mod tls {
    pub mod certificate;
    pub mod chain;
    mod ecdsa;
    pub mod name_constraints;
    mod refusal;
    mod x509;
}

#[allow(dead_code)]
#[path = "../../transport/src/dns/response.rs"]
mod dns;

use std::time::Duration;

use rustls::pki_types::{CertificateDer, ServerName, UnixTime};

use self::dns::{DnsAnswer, parse_response};
pub use self::listen::checks::{check_authority, check_scanner};
use self::tls::certificate::Certificate;
use self::tls::chain::{Roots, Usage};

/// A certificate is rejected, or can be described, matched and verified.
pub fn check_x509(input: &[u8]) {
    let der = CertificateDer::from(input);
    let Ok(certificate) = Certificate::parse(&der) else {
        return;
    };
    assert!(certificate.to_string().starts_with("certificate "));
    for address in certificate.addresses() {
        assert!(certificate.is_valid_for(&ServerName::from(address)));
    }
    certificate.is_valid_for(&ServerName::try_from("localhost").unwrap());
    if let Some(constraints) = &certificate.extensions.name_constraints {
        let _ = tls::name_constraints::check(&certificate, constraints, &certificate);
    }
    let now = UnixTime::since_unix_epoch(Duration::from_secs(certificate.not_before.max(0) as u64));
    let itself = std::slice::from_ref(&certificate);
    let mut roots = Roots::default();
    let untrusted = roots.verify(&certificate, itself, Usage::Client, now);
    assert!(untrusted.is_err(), "a certificate was accepted without a CA");
    roots.add(der.clone().into_owned()).unwrap();
    let _ = roots.verify(&certificate, &[], Usage::Server, now);
}

/// A response is rejected, or has usable records in order. It never matches another query.
pub fn check_dns(input: &[u8]) {
    let id = input.first_chunk().map_or(0, |id| u16::from_be_bytes(*id));
    if let Ok(Some(DnsAnswer::Records(records))) = parse_response(input, id) {
        assert!(records.iter().all(|record| !record.host.is_empty()));
        assert!(records.is_sorted_by_key(|record| record.priority));
    }
    assert!(!matches!(parse_response(input, !id), Ok(Some(_))));
}
