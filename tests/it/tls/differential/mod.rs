//! Presents several hundred certificate chains to Pontoon and to each installed etcd. Both must admit the
//! same clients, as the same users.
//!
//! Each variation is tried alone in each position, where its expected outcome is also checked, and then
//! in random combinations. [`mutants`] covers the encoding errors that the variations don't list.

mod mutants;
mod mutation;
mod variations;
mod x509;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use pontoon::client::{Client, Options};
use pontoon::pb::authpb::UserAddOptions;
use pontoon::pb::etcdserverpb::*;
use pontoon::tls::{ClientTls, Files};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tonic::Code;

use self::variations::{PAIRS, REVOKED_SERIAL, VARIATIONS, Variation};
use self::x509::{Fields, Key, crl, pem};
use crate::support::cluster::{PATIENCE, machine};
use crate::support::etcd::Etcd;
use crate::support::memory::memory_dir;
use crate::support::process::wait_for;
use crate::support::tls::{Addresses, Authority, flags_of};
use crate::support::{from_env, stressed};

const RANDOM_CHAINS: u64 = 200;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Outcome {
    Refused,
    Admitted(Option<&'static str>),
}

/// A chain, from the leaf to a self-signed certificate.
#[derive(Clone)]
struct Case {
    /// The variations of each certificate.
    chain: Vec<Vec<&'static Variation>>,
    /// The position of the certificate that is in the CA file.
    trusted: Option<usize>,
    /// The positions of the certificates that the client sends after the leaf.
    sent: Vec<usize>,
    /// `None` if the case has no fixed outcome and is only compared with etcd.
    expected: Option<Outcome>,
}

impl Case {
    fn ordinary(length: usize) -> Case {
        Case {
            chain: vec![Vec::new(); length],
            trusted: Some(length - 1),
            sent: (1..length - 1).collect(),
            expected: Some(Outcome::Admitted(Some("alice"))),
        }
    }

    /// The outcome of a variation at a position: see [`Variation`].
    fn marks(&self, variation: &Variation, at: usize) -> impl Iterator<Item = u8> + use<> {
        let is_trusted = self.trusted == Some(at);
        let roles = [
            at == 0,
            at > 0 && (!is_trusted || self.sent.contains(&at)),
            is_trusted,
        ];
        let marks = variation.1.bytes().zip(roles);
        marks.filter_map(|(mark, has_role)| has_role.then_some(mark))
    }

    fn has_mark(&self, mark: u8) -> bool {
        let mut chain = self.chain.iter().enumerate();
        chain.any(|(at, all)| {
            all.iter()
                .any(|one| self.marks(one, at).any(|other| other == mark))
        })
    }

    fn describe(&self) -> String {
        let names = |all: &Vec<&Variation>| all.iter().map(|one| one.0).collect::<Vec<_>>();
        let chain: Vec<_> = self.chain.iter().map(names).collect();
        format!("{chain:?}, trusted {:?}, sent {:?}", self.trusted, self.sent)
    }

    /// Returns the certificates, and the key of the leaf.
    fn issue(&self, dir: &Path, number: usize) -> (Vec<String>, Key) {
        let fields = |(at, variations): (usize, &Vec<&Variation>)| {
            let mut fields = if at == 0 {
                variations::leaf()
            } else {
                variations::ca()
            };
            variations.iter().for_each(|variation| variation.2(&mut fields));
            fields
        };
        let chain: Vec<Fields> = self.chain.iter().enumerate().map(fields).collect();
        let key = |at: usize| Key::get(dir, &at.to_string(), chain[at].key);
        let unit = |at: usize| format!("case {number}.{at}");
        let certificates = chain.iter().enumerate().map(|(at, fields)| {
            let above = (at + 1).min(chain.len() - 1);
            let signer = if fields.is_forged {
                Key::get(dir, "forger", chain[above].key)
            } else {
                key(above)
            };
            let issuer = if fields.capitalizes_issuer {
                unit(above).to_uppercase()
            } else {
                unit(above)
            };
            let der = fields.issue(
                &fields.name(&unit(at)),
                &key(at),
                &chain[above].name(&issuer),
                &signer,
            );
            pem("CERTIFICATE", &der)
        });
        (certificates.collect(), key(0))
    }
}

fn fixed_cases() -> Vec<Case> {
    let mut cases: Vec<Case> = (1..=4).map(Case::ordinary).collect();
    for (trusted, sent, is_admitted) in [
        (None, vec![1, 2, 3], false),
        (Some(3), vec![1], false),
        (Some(3), vec![3, 2, 1, 1], true),
        (Some(1), vec![], true),
        (Some(0), vec![], true),
    ] {
        let mut case = Case {
            trusted,
            sent,
            ..Case::ordinary(4)
        };
        if !is_admitted {
            case.expected = Some(Outcome::Refused);
        }
        cases.push(case);
    }
    for variation in VARIATIONS {
        for (at, mark) in variation.1.bytes().enumerate() {
            let mut case = Case::ordinary(3);
            case.chain[at].push(variation);
            match mark {
                b'.' => continue,
                b'x' | b's' => case.expected = Some(Outcome::Refused),
                _ if at == 0 => case.expected = Some(Outcome::Admitted(variations::user(variation.0))),
                _ => {}
            }
            cases.push(case);
        }
    }
    for [leaf, ca] in PAIRS {
        let mut case = Case::ordinary(3);
        case.chain[0].push(leaf);
        case.chain[1].push(ca);
        if !ca.1.contains('+') {
            case.expected = Some(Outcome::Refused);
        }
        cases.push(case);
    }
    cases
}

fn random_case(rng: &mut StdRng) -> Case {
    let length = rng.random_range(1..=4);
    let mut case = Case {
        expected: None,
        ..Case::ordinary(length)
    };
    if rng.random_bool(0.2) {
        case.trusted = Some(rng.random_range(0..length));
    }
    if length > 1 && rng.random_bool(0.3) {
        case.sent.push(length - 1);
    }
    for at in 0..length {
        let count = rng.random_range(0..=3);
        while case.chain[at].len() < count {
            let variation = VARIATIONS.choose(rng).unwrap();
            // One fatal variation hides all the others, so keep them rare.
            let is_kept = case.marks(variation, at).all(|mark| match mark {
                b'.' => false,
                b'x' | b's' => rng.random_bool(0.2),
                _ => true,
            });
            if is_kept {
                case.chain[at].push(variation);
            }
        }
    }
    case
}

fn client(url: &str, files: &Files) -> Client {
    let options = Options {
        tls: Some(Arc::new(ClientTls::new(files.clone()).unwrap())),
        dial_timeout: PATIENCE,
        timeout: PATIENCE,
        ..Options::default()
    };
    Client::with(&[url.to_string()], options).unwrap()
}

async fn enable_auth(root: &Client) {
    wait_for(PATIENCE, "the server to start", || async {
        root.member_list().await.ok()
    })
    .await;
    for name in ["root", "alice"] {
        let user = AuthUserAddRequest {
            name: name.to_string(),
            options: Some(UserAddOptions { no_password: true }),
            ..Default::default()
        };
        root.user_add(user).await.unwrap();
    }
    let grant = AuthUserGrantRoleRequest {
        user: "root".to_string(),
        role: "root".to_string(),
    };
    root.user_grant_role(grant).await.unwrap();
    root.auth_enable(AuthEnableRequest {}).await.unwrap();
}

/// Only root may read root's record, and only root and alice may read alice's.
async fn outcome(client: &Client) -> Outcome {
    for name in ["root", "alice"] {
        let request = AuthUserGetRequest {
            name: name.to_string(),
        };
        match client.user_get(request).await.map_err(|error| error.code()) {
            Ok(_) => return Outcome::Admitted(Some(name)),
            Err(Some(Code::PermissionDenied | Code::InvalidArgument | Code::FailedPrecondition)) => {}
            Err(_) => return Outcome::Refused,
        }
    }
    Outcome::Admitted(None)
}

async fn outcomes(url: &str, root: &Files, clients: &[Files]) -> Vec<Outcome> {
    enable_auth(&client(url, root)).await;
    let mut outcomes = Vec::new();
    for files in clients {
        outcomes.push(outcome(&client(url, files)).await);
    }
    outcomes
}

fn etcd_binaries() -> BTreeSet<PathBuf> {
    Etcd::find_all().iter().flat_map(std::fs::canonicalize).collect()
}

/// Returns the minor version of Go that an etcd binary was built with.
fn go_version(etcd: &Path) -> u32 {
    let output = Command::new(etcd).arg("--version").output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    let version = text.split_once("go1.").unwrap().1;
    let minor = version.split(|c: char| !c.is_ascii_digit()).next();
    minor.and_then(|minor| minor.parse().ok()).unwrap()
}

/// Writes the files of all cases. Returns the server's flags, and the files of each client.
fn write_files(dir: &Path, cases: &[Case], server: &Files) -> (Vec<String>, Vec<Files>) {
    let mut trusted = std::fs::read_to_string(&server.ca).unwrap();
    let mut clients = Vec::new();
    for (number, case) in cases.iter().enumerate() {
        let (certificates, key) = case.issue(dir, number);
        trusted.extend(case.trusted.map(|at| &certificates[at][..]));
        let sent = [0].iter().chain(&case.sent).map(|at| &certificates[*at][..]);
        let cert = dir.join(format!("{number}.pem"));
        std::fs::write(&cert, sent.collect::<String>()).unwrap();
        clients.push(Files {
            cert,
            key: key.file,
            ..server.clone()
        });
    }
    let ca = dir.join("trusted.pem");
    let list = dir.join("revoked.crl");
    std::fs::write(&ca, trusted).unwrap();
    // The CRL is from an unrelated CA, because etcd compares only serial numbers.
    let issuer = variations::ca();
    let revoked = crl(
        &issuer.name("other"),
        &Key::get(dir, "other", issuer.key),
        REVOKED_SERIAL,
    );
    std::fs::write(&list, revoked).unwrap();
    let mut flags = flags_of("", &Files { ca, ..server.clone() });
    flags.extend([
        "--client-cert-auth".to_string(),
        format!("--client-crl-file={}", list.display()),
    ]);
    (flags, clients)
}

#[test(multi_thread)]
#[ignore = "needs etcd and openssl"]
async fn admission_and_user_match_etcd() {
    let binaries = etcd_binaries();
    let _machine = machine().await;
    let seed = from_env("PONTOON_SEED", 1);
    println!("seed {seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let mut cases = fixed_cases();
    cases.extend((0..stressed(RANDOM_CHAINS)).map(|_| random_case(&mut rng)));
    let dir = memory_dir();
    let root = Authority::new(dir.path(), "ca").sign("root");
    let (flags, clients) = write_files(dir.path(), &cases, &root);

    let addresses = Addresses::with_plain_peers();
    let _member = addresses.start(0, dir.path(), &flags);
    let ours = outcomes(&addresses.clients[0], &root, &clients).await;
    let admitted = ours
        .iter()
        .filter(|outcome| **outcome != Outcome::Refused)
        .count();
    println!("Pontoon admitted {admitted} of {} chains", cases.len());
    let mut wrong = Vec::new();
    for (case, ours) in cases.iter().zip(&ours) {
        if let Some(expected) = case.expected.filter(|expected| expected != ours) {
            wrong.push(format!("{}: {ours:?}, expected {expected:?}", case.describe()));
        }
    }

    for binary in binaries {
        let addresses = Addresses::with_plain_peers();
        let data = memory_dir();
        let _etcd = addresses.start_etcd(&binary, data.path(), &flags);
        let theirs = outcomes(&addresses.clients[0], &root, &clients).await;
        let is_old = go_version(&binary) < 26;
        let mut tolerated = 0;
        for ((case, ours), theirs) in cases.iter().zip(&ours).zip(theirs) {
            if *ours == theirs {
                continue;
            }
            if *ours == Outcome::Refused && case.has_mark(b's') || is_old && case.has_mark(b'n') {
                tolerated += 1;
            } else {
                wrong.push(format!(
                    "{}: {ours:?}, but {theirs:?} in {}",
                    case.describe(),
                    binary.display()
                ));
            }
        }
        println!("{}: {tolerated} documented differences", binary.display());
    }
    assert!(wrong.is_empty(), "seed {seed}:\n{}", wrong.join("\n"));
}
