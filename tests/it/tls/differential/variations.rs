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
/// A form of name that X.509 does not define.
const UNKNOWN_FORM: u8 = 0x89;
const FALSE: &[u8] = &[1, 1, 0];
/// `::ffff:127.0.0.1`.
const MAPPED_ADDRESS: &[u8] = &[0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff, 127, 0, 0, 1];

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
        subject_suffix: Vec::new(),
        years: (2020, 2200),
        not_before: None,
        key: Ecdsa("P-256"),
        hash: "sha256",
        extensions: vec![(ALTERNATIVE_NAMES, false, der(0x30, &names.concat()))],
        critical_flags: [&[], TRUE],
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

/// Adds every other extension that Go parses.
pub fn with_all_extensions(mut fields: Fields) -> Fields {
    let url = der(URI, b"http://localhost/ca");
    let policy = oid("1.2.3.4");
    let permitted = [
        subtree(DNS, b"localhost"),
        subtree(IP, &[127, 0, 0, 0, 255, 0, 0, 0]),
    ];
    let excluded = [
        subtree(DNS, b"a.localhost"),
        subtree(IP, &[127, 0, 0, 2, 255, 255, 255, 255]),
    ];
    let constraints = [
        der(PERMITTED, &permitted.concat()),
        der(EXCLUDED, &excluded.concat()),
    ];
    for (id, value) in [
        (SUBJECT_KEY_ID, der(4, b"id")),
        ("2.5.29.35", sequence(&[&der(0x80, b"id")])),
        (
            "2.5.29.31",
            sequence(&[&sequence(&[&der(0xa0, &der(0xa0, &url))])]),
        ),
        (
            "1.3.6.1.5.5.7.1.1",
            sequence(&[&sequence(&[&oid("1.3.6.1.5.5.7.48.2"), &url])]),
        ),
        (
            EXTENDED_KEY_USAGE,
            sequence(&[&oid(SERVER_AUTH), &oid(CLIENT_AUTH)]),
        ),
        (NAME_CONSTRAINTS, der(0x30, &constraints.concat())),
        (POLICIES, sequence(&[&sequence(&[&policy])])),
        ("2.5.29.33", sequence(&[&sequence(&[&policy, &oid("1.2.3.5")])])),
        (POLICY_CONSTRAINTS, sequence(&[&der(0x81, &[5])])),
        (INHIBIT_ANY_POLICY, der(2, &[5])),
    ] {
        fields.set(id, value);
    }
    fields
}

/// A name, the outcomes, and the change.
///
/// The outcomes are those of a chain of three with this change to the leaf, the intermediate CA or the
/// root CA:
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
    ("valid since year 1", "+++", |c| c.not_before = Some(der(0x18, b"00010101000000Z"))),
    ("time without seconds", "+++", |c| c.not_before = Some(der(0x17, b"2001010000Z"))),
    ("time with an offset", "+++", |c| c.not_before = Some(der(0x17, b"200101000000-0130"))),
    ("time with a zero offset", "xx.", |c| c.not_before = Some(der(0x17, b"200101000000+0000"))),
    ("time with a fraction", "xx.", |c| c.not_before = Some(der(0x18, b"20200101000000.5Z"))),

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
    ("explicit CA:FALSE", "+xx", |c| c.set(BASIC_CONSTRAINTS, sequence(&[FALSE]))),
    ("CA flag 01", "xx.", |c| c.set(BASIC_CONSTRAINTS, sequence(&[&der(1, &[1])]))),
    ("junk before pathlen", "ss.", |c| c.set(BASIC_CONSTRAINTS, sequence(&[TRUE, NULL, &der(2, &[0])]))),
    ("no basic constraints", ".xx", |c| c.remove(BASIC_CONSTRAINTS)),
    ("pathlen 0", "++x", |c| c.set(BASIC_CONSTRAINTS, sequence(&[TRUE, &der(2, &[0])]))),
    ("pathlen 1", "+++", |c| c.set(BASIC_CONSTRAINTS, sequence(&[TRUE, &der(2, &[1])]))),
    ("no key usage", ".++", |c| c.remove(KEY_USAGE)),
    ("digitalSignature only", "+xx", |c| c.set(KEY_USAGE, der(3, &[7, 0x80]))),
    ("keyCertSign only", "+++", |c| c.set(KEY_USAGE, der(3, &[2, 0x04]))),
    ("key usage with set padding", "xx.", |c| c.set(KEY_USAGE, der(3, &[2, 0x05]))),
    ("key usage with zero bytes", "+++", |c| c.set(KEY_USAGE, der(3, &[0, 0x06, 0]))),
    ("empty usages", "+++", |c| c.set(EXTENDED_KEY_USAGE, sequence(&[]))),
    ("clientAuth, then junk", "xx.", |c| c.set(EXTENDED_KEY_USAGE, sequence(&[&oid(CLIENT_AUTH), NULL]))),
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
    ("explicitly not critical", "+++", |c| c.critical_flags[0] = FALSE),
    ("malformed Netscape type", "+++", |c| c.set("2.16.840.1.113730.1.1", NULL.to_vec())),
    ("repeated extension", "ss.", |c| c.extensions.extend(vec![("1.2.3.5", false, NULL.to_vec()); 2])),
    ("critical key identifier", "ss.", |c| c.set_critical(SUBJECT_KEY_ID, der(4, b"id"))),

    ("no alternative names", "+..", |c| c.remove(ALTERNATIVE_NAMES)),
    ("critical alternative names", "+++", |c| {
        c.set_critical(ALTERNATIVE_NAMES, sequence(&[&der(DNS, b"localhost")]));
    }),
    ("critical registered ID", "xxx", |c| {
        c.set_critical(ALTERNATIVE_NAMES, sequence(&[&der(0x88, &[42, 3])]));
    }),
    ("email address", "+..", |c| c.set(ALTERNATIVE_NAMES, sequence(&[&der(EMAIL, b"alice@localhost")]))),
    ("URN", "n..", |c| c.set(ALTERNATIVE_NAMES, sequence(&[&der(URI, b"urn:example:alice")]))),
    ("short IP address", "xx.", |c| c.set(ALTERNATIVE_NAMES, sequence(&[&der(IP, &[127, 0, 1])]))),
    ("name of an unknown form", "+++", |c| c.set(ALTERNATIVE_NAMES, sequence(&[&der(UNKNOWN_FORM, b"x")]))),
    ("critical constructed name", "xxx", |c| {
        c.set_critical(ALTERNATIVE_NAMES, sequence(&[&der(0xa2, b"localhost")]));
    }),
    ("URI with a bad escape", "xx.", |c| {
        c.set(ALTERNATIVE_NAMES, sequence(&[&der(URI, b"spiffe://localhost/%zz")]));
    }),
    ("URI with a bad port", "xx.", |c| {
        c.set(ALTERNATIVE_NAMES, sequence(&[&der(URI, b"spiffe://localhost:x/")]));
    }),
    ("URI without a scheme", "xx.", |c| c.set(ALTERNATIVE_NAMES, sequence(&[&der(URI, b":alice")]))),
    ("permitted domain", "+++", |c| constrain(c, PERMITTED, DNS, b"localhost")),
    ("permitted subdomains", "+xx", |c| constrain(c, PERMITTED, DNS, b".localhost")),
    ("excluded domain", "+xx", |c| constrain(c, EXCLUDED, DNS, b"LOCALHOST")),
    ("permitted range", "+++", |c| constrain(c, PERMITTED, IP, &[127, 0, 0, 0, 255, 0, 0, 0])),
    ("other permitted range", "+xx", |c| constrain(c, PERMITTED, IP, &[127, 1, 0, 0, 255, 255, 0, 0])),
    ("excluded range", "+xx", |c| constrain(c, EXCLUDED, IP, &[127, 0, 0, 0, 255, 255, 255, 0])),
    ("invalid mask", "xx.", |c| constrain(c, PERMITTED, IP, &[127, 0, 0, 0, 255, 0, 255, 0])),
    ("permitted URI", "+ss", |c| constrain(c, PERMITTED, URI, b"localhost")),
    ("permitted directory name", "xxx", |c| constrain(c, PERMITTED, 0xa4, &sequence(&[]))),
    ("URI constraint with an address", "xx.", |c| constrain(c, EXCLUDED, URI, b"127.0.0.2")),
    ("invalid email constraint", "xx.", |c| constrain(c, EXCLUDED, EMAIL, b"@localhost")),
    ("unknown form, then excluded", "+xx", |c| c.set(NAME_CONSTRAINTS, unknown_then_excluded(b"localhost"))),
    ("unknown form, then other excluded", "+++", |c| {
        c.set(NAME_CONSTRAINTS, unknown_then_excluded(b"a.localhost"));
    }),
    ("critical unknown form", "xxx", |c| {
        c.set_critical(NAME_CONSTRAINTS, unknown_then_excluded(b"a.localhost"));
    }),
    ("subtrees in the wrong order", "xx.", |c| {
        let [permitted, excluded] = [(PERMITTED, b"b.localhost"), (EXCLUDED, b"a.localhost")]
            .map(|(list, domain)| der(list, &subtree(DNS, domain)));
        c.set(NAME_CONSTRAINTS, sequence(&[&excluded, &permitted]));
    }),
    ("subtree with a minimum", "+++", |c| {
        let subtree = sequence(&[&der(DNS, b"localhost"), &der(0x80, &[0])]);
        c.set(NAME_CONSTRAINTS, sequence(&[&der(PERMITTED, &subtree)]));
    }),

    ("root", "+++", |c| c.subject = vec![common_name(UTF8, b"root")]),
    ("no common name", "+++", |c| c.subject.clear()),
    ("root, then alice", "+..", |c| c.subject.insert(0, common_name(UTF8, b"root"))),
    ("alice, then root", "+..", |c| c.subject.push(common_name(UTF8, b"root"))),
    ("root and alice in one part", "+..", |c| {
        c.subject = vec![[common_name(UTF8, b"root"), common_name(UTF8, b"alice")].concat()];
    }),
    ("root, then an empty name", "+..", |c| {
        c.subject = vec![common_name(UTF8, b"root"), common_name(UTF8, b"")];
    }),
    ("root and a NUL", "+..", |c| c.subject = vec![common_name(UTF8, b"root\0")]),
    ("PrintableString", "+++", |c| c.subject = vec![common_name(PRINTABLE, b"alice")]),
    ("TeletexString", "+++", |c| c.subject = vec![common_name(TELETEX, b"alice")]),
    ("BMPString", "+++", |c| c.subject = vec![common_name(BMP, b"\0a\0l\0i\0c\0e")]),
    ("invalid PrintableString", "xx.", |c| c.subject.push(common_name(PRINTABLE, b"a_b"))),
    ("invalid UTF-8", "xx.", |c| c.subject.push(common_name(UTF8, b"\xff"))),
    ("root, an empty part, alice", "+++", |c| {
        c.subject = vec![common_name(UTF8, b"root"), vec![], common_name(UTF8, b"alice")];
    }),
    ("junk after a part", "xx.", |c| c.subject_suffix = NULL.to_vec()),
    ("junk in a part", "xx.", |c| c.subject.push([&common_name(UTF8, b"root"), NULL].concat())),
    ("junk in an attribute", "ss.", |c| {
        c.subject.push(sequence(&[&oid("2.5.4.3"), &der(UTF8, b"root"), NULL]));
    }),
    ("padded attribute type", "ss.", |c| {
        c.subject.push(sequence(&[&der(6, &[0x55, 4, 0x80, 3]), &der(UTF8, b"root")]));
    }),
    ("name with a context tag", "xx.", |c| c.subject.push(common_name(0x80 | UTF8, b"root"))),
    ("BMP noncharacter", "ss.", |c| c.subject.push(common_name(BMP, b"\xff\xfe"))),
];

/// Variations of the leaf and of the intermediate CA that matter only together. The second has the outcome.
#[rustfmt::skip]
pub const PAIRS: &[[Variation; 2]] = &[
    [("plain leaf", "+..", |_| {}), ("critical flag 01", ".x.", |c| c.critical_flags[1] = &[1, 1, 1])],
    [MAPPED, ("unconstrained", ".+.", |_| {})],
    [MAPPED, ("all of IPv6 and another range", ".s.", |c| {
        let ranges = [subtree(IP, &[0; 32]), subtree(IP, &[127, 1, 0, 0, 255, 255, 0, 0])];
        c.set(NAME_CONSTRAINTS, sequence(&[&der(PERMITTED, &ranges.concat())]));
    })],
    [MAPPED, ("permitted mapped range", ".+.", |c| {
        constrain(c, PERMITTED, IP, &[MAPPED_ADDRESS, &[0xff; 16]].concat());
    })],
    [MAPPED, ("excluded IPv4 range", ".s.", |c| constrain(c, EXCLUDED, IP, &[127, 0, 0, 0, 255, 0, 0, 0]))],
    [
        ("partial wildcard", "+..", |c| c.set(ALTERNATIVE_NAMES, sequence(&[&der(DNS, b"*a.localhost")]))),
        ("excluded host", ".s.", |c| constrain(c, EXCLUDED, DNS, b"aa.localhost")),
    ],
    [
        ("name with an empty label", "+..", |c| {
            c.set(ALTERNATIVE_NAMES, sequence(&[&der(DNS, b"a..localhost")]));
        }),
        ("only an unknown form", ".x.", |c| {
            c.set(NAME_CONSTRAINTS, sequence(&[&der(EXCLUDED, &subtree(0x88, &[42]))]));
        }),
    ],
];

const MAPPED: Variation = ("IPv4-mapped address", "+..", |c| {
    c.set(ALTERNATIVE_NAMES, sequence(&[&der(IP, MAPPED_ADDRESS)]));
});

/// The user of an admitted leaf with this variation.
pub fn user(variation: &str) -> Option<&'static str> {
    match variation {
        "root" | "alice, then root" => Some("root"),
        "no common name" | "root, then an empty name" | "root and a NUL" => None,
        _ => Some("alice"),
    }
}

fn constrain(fields: &mut Fields, subtrees: u8, kind: u8, base: &[u8]) {
    fields.set_critical(
        NAME_CONSTRAINTS,
        sequence(&[&der(subtrees, &subtree(kind, base))]),
    );
}

fn subtree(kind: u8, base: &[u8]) -> Vec<u8> {
    sequence(&[&der(kind, base)])
}

fn unknown_then_excluded(domain: &[u8]) -> Vec<u8> {
    let excluded = [subtree(UNKNOWN_FORM, b"x"), subtree(DNS, domain)];
    let permitted = der(PERMITTED, &subtree(DNS, b"localhost"));
    sequence(&[&permitted, &der(EXCLUDED, &excluded.concat())])
}
