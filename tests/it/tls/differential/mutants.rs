//! Presents correctly signed certificates with one structural [`mutation`](super::mutation) each. Pontoon may
//! refuse a mutant that etcd admits, as Go skips some malformed data. It must not admit any other, or derive
//! another user or host name.

use std::path::Path;

use pontoon::tls::{ClientTls, Files};
use rand::SeedableRng;
use rand::rngs::StdRng;
use rcgen::{KeyPair, SigningKey};

use super::mutation::mutate;
use super::variations::{ca, leaf, with_all_extensions};
use super::x509::{Fields, Key, UTF8, common_name, der, pem, sequence};
use super::{Outcome, etcd_binaries, outcomes};
use crate::support::cluster::machine;
use crate::support::memory::memory_dir;
use crate::support::tls::{Addresses, Authority, flags_of};
use crate::support::{from_env, stressed};

const MUTANTS: u64 = 600;

/// A certificate before it is signed.
struct Template {
    signed_part: Vec<u8>,
    algorithm: Vec<u8>,
    /// Signs in this process, as starting OpenSSL for each mutant would take most of the time.
    signer: KeyPair,
}

impl Template {
    fn new(
        dir: &Path,
        (name, fields): (&str, &Fields),
        (issuer, issuer_fields): (&str, &Fields),
    ) -> Template {
        let key = Key::get(dir, name, fields.key);
        let signer = Key::get(dir, issuer, issuer_fields.key);
        Template {
            signed_part: fields.signed_part(&fields.name(name), &key, &issuer_fields.name(issuer), &signer),
            algorithm: signer.algorithm(fields.hash),
            signer: KeyPair::from_pem(&std::fs::read_to_string(signer.file).unwrap()).unwrap(),
        }
    }

    fn sign(&self, signed_part: &[u8]) -> String {
        let signature = [vec![0], self.signer.sign(signed_part).unwrap()].concat();
        pem(
            "CERTIFICATE",
            &sequence(&[signed_part, &self.algorithm, &der(3, &signature)]),
        )
    }

    fn original(&self) -> String {
        self.sign(&self.signed_part)
    }
}

/// Returns the root CA, and each client's description and files. The first client has no mutation.
fn write_clients(dir: &Path, server: &Files, rng: &mut StdRng) -> (String, Vec<(String, Files)>) {
    let mut alice = with_all_extensions(leaf());
    // A parser that loses the last common name would take alice for root.
    alice.subject.insert(0, common_name(UTF8, b"root"));
    let root = ("root", &ca());
    let issuer = ("issuer", &with_all_extensions(ca()));
    let templates = [
        ("leaf", Template::new(dir, ("leaf", &alice), issuer)),
        ("issuer", Template::new(dir, issuer, root)),
        ("unused CA", Template::new(dir, ("unused", &ca()), root)),
    ];
    let originals = templates.each_ref().map(|(_, template)| template.original());
    let write = |name: &str, chain: &[String]| {
        let cert = dir.join(format!("{name}.pem"));
        std::fs::write(&cert, chain.concat()).unwrap();
        Files {
            cert,
            key: Key::get(dir, "leaf", alice.key).file,
            ..server.clone()
        }
    };
    let mut clients = vec![("original".to_string(), write("original", &originals))];
    for (number, at) in (0..stressed(MUTANTS)).zip([0, 1, 0, 1, 2].into_iter().cycle()) {
        let (role, template) = &templates[at];
        let (mutated, description) = mutate(&template.signed_part, rng);
        let mut chain = originals.clone();
        chain[at] = template.sign(&mutated);
        let files = write(&number.to_string(), &chain);
        // A client must find its public key in its leaf. The CAs cover the mutations that prevent that.
        if ClientTls::new(files.clone()).is_ok() {
            clients.push((format!("{role}: {description}"), files));
        }
    }
    (Template::new(dir, root, root).original(), clients)
}

#[test(multi_thread)]
#[ignore = "needs etcd and openssl"]
async fn mutated_certificates_gain_nothing_over_etcd() {
    let binaries = etcd_binaries();
    let _machine = machine().await;
    let seed = from_env("PONTOON_SEED", 1);
    println!("seed {seed}");
    let dir = memory_dir();
    let root = Authority::new(dir.path(), "ca").sign_for("root", &["127.0.0.1", "localhost"]);
    let (trusted, clients) = write_clients(dir.path(), &root, &mut StdRng::seed_from_u64(seed));
    let (descriptions, clients): (Vec<_>, Vec<_>) = clients.into_iter().unzip();
    let ca = dir.path().join("trusted.pem");
    std::fs::write(&ca, std::fs::read_to_string(&root.ca).unwrap() + &trusted).unwrap();
    let mut flags = flags_of("", &Files { ca, ..root.clone() });
    flags.extend(["--client-cert-auth", "--client-cert-allowed-hostname=localhost"].map(String::from));

    let addresses = Addresses::with_plain_peers();
    let _member = addresses.start(0, dir.path(), &flags);
    let ours = outcomes(&addresses.clients[0], &root, &clients).await;
    assert_eq!(ours[0], Outcome::Admitted(Some("alice")));
    let mut admitted: Vec<_> = (0..ours.len()).collect();
    admitted.retain(|at| ours[*at] != Outcome::Refused);
    println!("Pontoon admitted {} of {} mutants", admitted.len(), ours.len());
    assert!(
        admitted.len() > ours.len() / 20,
        "too few mutants are valid to compare"
    );

    let clients: Vec<_> = admitted.iter().map(|at| clients[*at].clone()).collect();
    let mut wrong = Vec::new();
    for binary in binaries {
        let addresses = Addresses::with_plain_peers();
        let data = memory_dir();
        let _etcd = addresses.start_etcd(&binary, data.path(), &flags);
        let theirs = outcomes(&addresses.clients[0], &root, &clients).await;
        for (&at, theirs) in admitted.iter().zip(theirs) {
            if ours[at] != theirs {
                let binary = binary.display();
                wrong.push(format!(
                    "{}: {:?}, but {theirs:?} in {binary}",
                    descriptions[at], ours[at]
                ));
            }
        }
    }
    assert!(wrong.is_empty(), "seed {seed}:\n{}", wrong.join("\n"));
}
