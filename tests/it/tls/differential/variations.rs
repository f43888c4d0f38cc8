//! The ways in which a certificate can differ from an ordinary one, and the expected outcome of each.

use super::x509::KeyType::{Ecdsa, Ed25519, Rsa, RsaPss};
use super::x509::{BMP, Fields, NULL, PRINTABLE, TELETEX, TRUE, UTF8, common_name, der, oid, sequence};

const SUBJECT_KEY_ID: &str = "2.5.29.14";
const KEY_USAGE: &str = "2.5.29.15";
const ALTERNATIVE_NAMES: &str = "2.5.29.17";
const BASIC_CONSTRAINTS: &str = "2.5.29.19";
const NAME_CONSTRAINTS: &str = "2.5.29.30";
const POLICIES: &str = "2.5.29.32";
const POLICY_CONSTRAINTS: &str = "2.5.29.36";
const EXTENDED_KEY_USAGE: &str = "2.5.29.37";
const INHIBIT_ANY_POLICY: &str = "2.5.29.54";
const SERVER_AUTH: &str = "1.3.6.1.5.5.7.3.1";
const CLIENT_AUTH: &str = "1.3.6.1.5.5.7.3.2";
const EMAIL: u8 = 0x81;
const DNS: u8 = 0x82;
const URI: u8 = 0x86;
const IP: u8 = 0x87;
const PERMITTED: u8 = 0xa0;
const EXCLUDED: u8 = 0xa1;

pub const REVOKED_SERIAL: &[u8] = &[0x66];

/// An ordinary client certificate for alice.
pub fn leaf() -> Fields {
    let names = [
        der(IP, &[127, 0, 0, 1]),
        der(DNS, b"localhost"),
        der(URI, b"spiffe://localhost/alice"),
    ];
    Fields {
        version: 3,
        serial: vec![1],
        subject: vec![common_name(UTF8, b"alice")],
        years: (2020, 2200),
        key: Ecdsa("P-256"),
        hash: "sha256",
        extensions: vec![(ALTERNATIVE_NAMES, false, der(0x30, &names.concat()))],
        is_forged: false,
        capitalizes_issuer: false,
    }
}

/// An ordinary CA.
pub fn ca() -> Fields {
    Fields {
        subject: vec![common_name(UTF8, b"ca")],
        extensions: vec![
            (BASIC_CONSTRAINTS, true, sequence(&[TRUE])),
            (KEY_USAGE, true, der(3, &[1, 0x06])),
        ],
        ..leaf()
    }
}

/// A name, the outcomes, and the change.
///
/// The outcomes are those of a chain of three with this change to the leaf, the intermediate CA or the root CA:
///
/// * `+`: admitted, as by etcd.
/// * `x`: refused, as by etcd.
/// * `n`: admitted, as by etcd. Builds with Go before 1.26 may differ, alone or in combinations.
/// * `s`: refused, although some or all builds of etcd admit it. The manual lists these.
/// * `.`: not generated, mostly because etcd would not start with it in the CA file.
pub type Variation = (&'static str, &'static str, fn(&mut Fields));

#[rustfmt::skip]
pub const VARIATIONS: &[Variation] = &[
    ("version 1", "+x+", |c| c.version = 1),
    ("version 2", "+x+", |c| c.version = 2),
    ("no extensions", "+xx", |c| c.extensions.clear()),
    ("expired", "xxx", |c| c.years = (2020, 2021)),
    ("not yet valid", "xxx", |c| c.years = (2199, 2200)),
    ("forged", "xx+", |c| c.is_forged = true),
    ("issuer in upper case", "xx+", |c| c.capitalizes_issuer = true),
    ("revoked", "xx+", |c| c.serial = REVOKED_SERIAL.to_vec()),
    ("serial 0", "+++", |c| c.serial = vec![0]),
    ("long serial", "+++", |c| c.serial = vec![0x7f; 24]),
    ("negative serial", "ss.", |c| c.serial = vec![0x80, 1]),
    ("padded serial", "xx.", |c| c.serial = vec![0, 1]),

    ("P-384", "+++", |c| c.key = Ecdsa("P-384")),
    ("P-521", "+++", |c| c.key = Ecdsa("P-521")),
    ("P-224", ".ss", |c| c.key = Ecdsa("P-224")),
    ("Ed25519", "+++", |c| c.key = Ed25519),
    ("RSA", "+++", |c| c.key = Rsa(2048)),
    ("RSA-PSS", ".++", |c| c.key = RsaPss),
    ("RSA 1024", ".ss", |c| c.key = Rsa(1024)),
    ("SHA-1", "ss+", |c| c.hash = "sha1"),
    ("SHA-384", "+++", |c| c.hash = "sha384"),
    ("SHA-512", "+++", |c| c.hash = "sha512"),
    ("P-384 and SHA-512", "+++", |c| (c.key, c.hash) = (Ecdsa("P-384"), "sha512")),

    ("CA:TRUE", "+++", |c| c.set(BASIC_CONSTRAINTS, sequence(&[TRUE]))),
    ("CA:FALSE", "+xx", |c| c.set(BASIC_CONSTRAINTS, sequence(&[]))),
    ("no basic constraints", ".xx", |c| c.remove(BASIC_CONSTRAINTS)),
    ("pathlen 0", "++x", |c| c.set(BASIC_CONSTRAINTS, sequence(&[TRUE, &der(2, &[0])]))),
    ("pathlen 1", "+++", |c| c.set(BASIC_CONSTRAINTS, sequence(&[TRUE, &der(2, &[1])]))),
    ("no key usage", ".++", |c| c.remove(KEY_USAGE)),
    ("digitalSignature only", "+xx", |c| c.set(KEY_USAGE, der(3, &[7, 0x80]))),
    ("keyCertSign only", "+++", |c| c.set(KEY_USAGE, der(3, &[2, 0x04]))),
    ("clientAuth", "+++", |c| c.set_critical(EXTENDED_KEY_USAGE, sequence(&[&oid(CLIENT_AUTH)]))),
    ("serverAuth", "xxx", |c| c.set(EXTENDED_KEY_USAGE, sequence(&[&oid(SERVER_AUTH)]))),
    ("both usages", "+++", |c| c.set(EXTENDED_KEY_USAGE, sequence(&[&oid(SERVER_AUTH), &oid(CLIENT_AUTH)]))),
    ("anyExtendedKeyUsage", "+++", |c| c.set(EXTENDED_KEY_USAGE, sequence(&[&oid("2.5.29.37.0")]))),
    ("unknown usage", "xxx", |c| c.set(EXTENDED_KEY_USAGE, sequence(&[&oid("1.2.3.4")]))),
    ("malformed usage", "xx.", |c| c.set(EXTENDED_KEY_USAGE, NULL.to_vec())),

    ("critical policies", "+++", |c| c.set_critical(POLICIES, sequence(&[&sequence(&[&oid("1.2.3.4")])]))),
    ("critical inhibitAnyPolicy", "nnn", |c| c.set_critical(INHIBIT_ANY_POLICY, der(2, &[0]))),
    ("requireExplicitPolicy", "ss+", |c| c.set(POLICY_CONSTRAINTS, sequence(&[&der(0x80, &[0])]))),
    ("unknown extension", "+++", |c| c.set("1.2.3.4", NULL.to_vec())),
    ("unknown critical extension", "xxx", |c| c.set_critical("1.2.3.4", NULL.to_vec())),
    ("malformed Netscape type", "+++", |c| c.set("2.16.840.1.113730.1.1", NULL.to_vec())),
    ("repeated extension", "ss.", |c| c.extensions.extend(vec![("1.2.3.5", false, NULL.to_vec()); 2])),
    ("critical key identifier", "ss.", |c| c.set_critical(SUBJECT_KEY_ID, der(4, b"id"))),

    ("no alternative names", "+..", |c| c.remove(ALTERNATIVE_NAMES)),
    ("critical alternative names", "+++", |c| c.set_critical(ALTERNATIVE_NAMES, sequence(&[&der(DNS, b"localhost")]))),
    ("critical registered ID", "xxx", |c| c.set_critical(ALTERNATIVE_NAMES, sequence(&[&der(0x88, &[42, 3])]))),
    ("email address", "+..", |c| c.set(ALTERNATIVE_NAMES, sequence(&[&der(EMAIL, b"alice@localhost")]))),
    ("URN", "n..", |c| c.set(ALTERNATIVE_NAMES, sequence(&[&der(URI, b"urn:example:alice")]))),
    ("short IP address", "xx.", |c| c.set(ALTERNATIVE_NAMES, sequence(&[&der(IP, &[127, 0, 1])]))),
    ("permitted domain", "+++", |c| constrain(c, PERMITTED, DNS, b"localhost")),
    ("permitted subdomains", "+xx", |c| constrain(c, PERMITTED, DNS, b".localhost")),
    ("excluded domain", "+xx", |c| constrain(c, EXCLUDED, DNS, b"LOCALHOST")),
    ("permitted range", "+++", |c| constrain(c, PERMITTED, IP, &[127, 0, 0, 0, 255, 0, 0, 0])),
    ("other permitted range", "+xx", |c| constrain(c, PERMITTED, IP, &[127, 1, 0, 0, 255, 255, 0, 0])),
    ("excluded range", "+xx", |c| constrain(c, EXCLUDED, IP, &[127, 0, 0, 0, 255, 255, 255, 0])),
    ("invalid mask", "xx.", |c| constrain(c, PERMITTED, IP, &[127, 0, 0, 0, 255, 0, 255, 0])),
    ("permitted URI", "+ss", |c| constrain(c, PERMITTED, URI, b"localhost")),
    ("permitted directory name", "xxx", |c| constrain(c, PERMITTED, 0xa4, &sequence(&[]))),

    ("root", "+++", |c| c.subject = vec![common_name(UTF8, b"root")]),
    ("no common name", "+++", |c| c.subject.clear()),
    ("root, then alice", "+..", |c| c.subject.insert(0, common_name(UTF8, b"root"))),
    ("alice, then root", "+..", |c| c.subject.push(common_name(UTF8, b"root"))),
    ("root and alice in one part", "+..", |c| c.subject = vec![[common_name(UTF8, b"root"), common_name(UTF8, b"alice")].concat()]),
    ("root, then an empty name", "+..", |c| c.subject = vec![common_name(UTF8, b"root"), common_name(UTF8, b"")]),
    ("root and a NUL", "+..", |c| c.subject = vec![common_name(UTF8, b"root\0")]),
    ("PrintableString", "+++", |c| c.subject = vec![common_name(PRINTABLE, b"alice")]),
    ("TeletexString", "+++", |c| c.subject = vec![common_name(TELETEX, b"alice")]),
    ("BMPString", "+++", |c| c.subject = vec![common_name(BMP, b"\0a\0l\0i\0c\0e")]),
    ("invalid PrintableString", "xx.", |c| c.subject.push(common_name(PRINTABLE, b"a_b"))),
    ("invalid UTF-8", "xx.", |c| c.subject.push(common_name(UTF8, b"\xff"))),
];

/// The user of an admitted leaf with this variation.
pub fn user(variation: &str) -> Option<&'static str> {
    match variation {
        "root" | "alice, then root" => Some("root"),
        "no common name" | "root, then an empty name" | "root and a NUL" => None,
        _ => Some("alice"),
    }
}

fn constrain(fields: &mut Fields, subtrees: u8, kind: u8, base: &[u8]) {
    let subtree = sequence(&[&der(kind, base)]);
    fields.set_critical(NAME_CONSTRAINTS, sequence(&[&der(subtrees, &subtree)]));
}
