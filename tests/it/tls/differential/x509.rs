//! Builds certificates field by field, including ones that no certificate library would issue. OpenSSL
//! generates the keys and signatures, so that they are independent of the code under test.

use std::path::{Path, PathBuf};
use std::process::Command;

use base64::prelude::{BASE64_STANDARD, Engine};

use crate::support::programs::require;

pub const UTF8: u8 = 0x0c;
pub const PRINTABLE: u8 = 0x13;
pub const TELETEX: u8 = 0x14;
pub const BMP: u8 = 0x1e;
pub const NULL: &[u8] = &[5, 0];
pub const TRUE: &[u8] = &[1, 1, 0xff];

pub fn der(tag: u8, content: &[u8]) -> Vec<u8> {
    let [high, low] = u16::try_from(content.len()).unwrap().to_be_bytes();
    let head = match content.len() {
        0..128 => vec![tag, low],
        128..256 => vec![tag, 0x81, low],
        _ => vec![tag, 0x82, high, low],
    };
    [&head, content].concat()
}

pub fn sequence(items: &[&[u8]]) -> Vec<u8> {
    der(0x30, &items.concat())
}

pub fn oid(dotted: &str) -> Vec<u8> {
    let parsed: x509_parser::asn1_rs::Oid<'_> = dotted.parse().unwrap();
    der(6, parsed.as_bytes())
}

pub fn common_name(string_type: u8, name: &[u8]) -> Vec<u8> {
    sequence(&[&oid("2.5.4.3"), &der(string_type, name)])
}

pub fn pem(label: &str, der: &[u8]) -> String {
    let text = BASE64_STANDARD.encode(der);
    let lines: Vec<_> = text.as_bytes().chunks(64).map(String::from_utf8_lossy).collect();
    format!(
        "-----BEGIN {label}-----\n{}\n-----END {label}-----\n",
        lines.join("\n")
    )
}

fn openssl(arguments: &str, key: &Path) -> Vec<u8> {
    let output = Command::new(require("openssl"))
        .args(arguments.split_whitespace())
        .arg(key)
        .output();
    let output = output.unwrap();
    assert!(output.status.success(), "openssl {arguments}: {output:?}");
    output.stdout
}

#[derive(Debug, Clone, Copy)]
pub enum KeyType {
    Ecdsa(&'static str),
    Rsa(u32),
    RsaPss,
    Ed25519,
}

#[derive(Clone)]
pub struct Key {
    kind: KeyType,
    pub file: PathBuf,
}

impl Key {
    /// Returns the key, and generates it on first use.
    pub fn get(dir: &Path, name: &str, kind: KeyType) -> Key {
        let algorithm = match kind {
            KeyType::Ecdsa(curve) => format!("EC -pkeyopt ec_paramgen_curve:{curve}"),
            KeyType::Rsa(bits) => format!("RSA -pkeyopt rsa_keygen_bits:{bits}"),
            KeyType::RsaPss => "RSA".to_string(),
            KeyType::Ed25519 => "ED25519".to_string(),
        };
        let file = dir.join(format!("{name}-{}.key", algorithm.replace([' ', ':'], "")));
        if !file.exists() {
            openssl(&format!("genpkey -algorithm {algorithm} -out"), &file);
            let public = openssl("pkey -pubout -outform DER -in", &file);
            std::fs::write(file.with_extension("pub"), public).unwrap();
        }
        Key { kind, file }
    }

    pub fn algorithm(&self, hash: &str) -> Vec<u8> {
        let at = ["sha1", "sha256", "sha384", "sha512"]
            .iter()
            .position(|known| *known == hash);
        let at = at.unwrap();
        match self.kind {
            KeyType::Ecdsa(_) => sequence(&[&oid(&format!(
                "1.2.840.10045.4.{}",
                ["1", "3.2", "3.3", "3.4"][at]
            ))]),
            KeyType::Rsa(_) => {
                sequence(&[&oid(&format!("1.2.840.113549.1.1.{}", [5, 11, 12, 13][at])), NULL])
            }
            KeyType::RsaPss => {
                let id = [
                    "1.3.14.3.2.26",
                    "2.16.840.1.101.3.4.2.1",
                    "2.16.840.1.101.3.4.2.2",
                    "2.16.840.1.101.3.4.2.3",
                ];
                let hash = sequence(&[&oid(id[at]), NULL]);
                let mask = sequence(&[&oid("1.2.840.113549.1.1.8"), &hash]);
                let salt = der(2, &[[20, 32, 48, 64][at]]);
                let parameters = sequence(&[&der(0xa0, &hash), &der(0xa1, &mask), &der(0xa2, &salt)]);
                sequence(&[&oid("1.2.840.113549.1.1.10"), &parameters])
            }
            KeyType::Ed25519 => sequence(&[&oid("1.3.101.112")]),
        }
    }

    /// Appends the algorithm and the signature to the signed part of a certificate or CRL.
    fn sign(&self, hash: &str, message: &[u8]) -> Vec<u8> {
        let options = match self.kind {
            KeyType::Ed25519 => String::new(),
            KeyType::RsaPss => {
                format!("-digest {hash} -pkeyopt rsa_padding_mode:pss -pkeyopt rsa_pss_saltlen:digest")
            }
            _ => format!("-digest {hash}"),
        };
        let input = self.file.with_extension("in");
        std::fs::write(&input, message).unwrap();
        let arguments = format!("pkeyutl -sign -rawin {options} -in {} -inkey", input.display());
        let signature = [&[0][..], &openssl(&arguments, &self.file)].concat();
        sequence(&[message, &self.algorithm(hash), &der(3, &signature)])
    }
}

/// The fields of a certificate.
#[derive(Clone)]
pub struct Fields {
    pub version: u8,
    pub serial: Vec<u8>,
    /// Follows the attribute that makes the subject unique. Each entry is the content of one relative
    /// distinguished name.
    pub subject: Vec<Vec<u8>>,
    /// Follows the last relative distinguished name.
    pub subject_suffix: Vec<u8>,
    pub years: (u16, u16),
    /// Replaces the first of `years` with this encoded time.
    pub not_before: Option<Vec<u8>>,
    pub key: KeyType,
    /// The hash for this certificate's own signature.
    pub hash: &'static str,
    pub extensions: Vec<(&'static str, bool, Vec<u8>)>,
    /// The encoded flag of extensions that are not critical, and of those that are.
    pub critical_flags: [&'static [u8]; 2],
    /// Whether it is signed by a key other than its issuer's.
    pub is_forged: bool,
    /// Whether the name of its issuer is in upper case.
    pub capitalizes_issuer: bool,
}

impl Fields {
    pub fn remove(&mut self, id: &str) {
        self.extensions.retain(|(other, ..)| *other != id);
    }

    pub fn set(&mut self, id: &'static str, value: Vec<u8>) {
        self.remove(id);
        self.extensions.push((id, false, value));
    }

    pub fn set_critical(&mut self, id: &'static str, value: Vec<u8>) {
        self.remove(id);
        self.extensions.push((id, true, value));
    }

    pub fn name(&self, unit: &str) -> Vec<u8> {
        let unit = sequence(&[&oid("2.5.4.11"), &der(UTF8, unit.as_bytes())]);
        let parts = std::iter::once(&unit).chain(&self.subject);
        let parts: Vec<u8> = parts.flat_map(|part| der(0x31, part)).collect();
        sequence(&[&parts, &self.subject_suffix])
    }

    pub fn issue(&self, subject: &[u8], key: &Key, issuer: &[u8], signer: &Key) -> Vec<u8> {
        signer.sign(self.hash, &self.signed_part(subject, key, issuer, signer))
    }

    pub fn signed_part(&self, subject: &[u8], key: &Key, issuer: &[u8], signer: &Key) -> Vec<u8> {
        let extensions = self.extensions.iter().flat_map(|(id, is_critical, value)| {
            sequence(&[
                &oid(id),
                self.critical_flags[usize::from(*is_critical)],
                &der(4, value),
            ])
        });
        let extensions: Vec<u8> = extensions.collect();
        let has_extensions = self.version == 3 && !extensions.is_empty();
        let not_before = self.not_before.clone().unwrap_or_else(|| new_year(self.years.0));
        sequence(&[
            &if self.version == 1 {
                Vec::new()
            } else {
                der(0xa0, &der(2, &[self.version - 1]))
            },
            &der(2, &self.serial),
            &signer.algorithm(self.hash),
            issuer,
            &sequence(&[&not_before, &new_year(self.years.1)]),
            subject,
            &std::fs::read(key.file.with_extension("pub")).unwrap(),
            &if has_extensions {
                der(0xa3, &der(0x30, &extensions))
            } else {
                Vec::new()
            },
        ])
    }
}

/// A version 1 CRL that revokes one serial number.
pub fn crl(issuer: &[u8], signer: &Key, serial: &[u8]) -> Vec<u8> {
    let entry = sequence(&[&der(2, serial), &new_year(2020)]);
    let algorithm = signer.algorithm("sha256");
    let signed = sequence(&[
        &algorithm,
        issuer,
        &new_year(2020),
        &new_year(2200),
        &sequence(&[&entry]),
    ]);
    signer.sign("sha256", &signed)
}

fn new_year(year: u16) -> Vec<u8> {
    if year < 2050 {
        der(0x17, format!("{:02}0101000000Z", year % 100).as_bytes())
    } else {
        der(0x18, format!("{year}0101000000Z").as_bytes())
    }
}
