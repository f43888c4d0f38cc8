//! JWT authentication: any member with the public key accepts a token until it expires or the auth store
//! changes.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use pontoon::pb::etcdserverpb::auth_client::AuthClient;
use pontoon::pb::etcdserverpb::kv_client::KvClient;
use pontoon::pb::etcdserverpb::*;
use rcgen::KeyPair;
use serde_json::json;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::etcd::Etcd;
use crate::support::process::wait_for;
use crate::support::programs::require;
use crate::support::rpc::{channel, enable_auth_with};
use crate::support::tls::Addresses;

const BAD: (Code, &str) = (Code::Unauthenticated, "etcdserver: invalid auth token");
const OLD: (Code, &str) = (Code::InvalidArgument, "etcdserver: revision of auth store is old");

/// A directory of key pairs, each in `NAME.pem` and `NAME.pub`, and an HMAC secret in `secret.pem`.
struct Keys(PathBuf);

impl Keys {
    fn generate(dir: &Path) -> Keys {
        let generate = |algorithm| KeyPair::generate_for(algorithm).unwrap();
        // ring cannot generate RSA keys, so this one is a fixture.
        let rsa = include_str!("../../fixtures/certificates/version-1.key");
        for (name, key) in [
            ("rsa", KeyPair::from_pem(rsa).unwrap()),
            ("ec", generate(&rcgen::PKCS_ECDSA_P256_SHA256)),
            ("ec-other", generate(&rcgen::PKCS_ECDSA_P256_SHA256)),
            ("ec384", generate(&rcgen::PKCS_ECDSA_P384_SHA384)),
            ("ed", generate(&rcgen::PKCS_ED25519)),
        ] {
            std::fs::write(dir.join(format!("{name}.pem")), key.serialize_pem()).unwrap();
            std::fs::write(dir.join(format!("{name}.pub")), key.public_key_pem()).unwrap();
        }
        std::fs::write(dir.join("secret.pem"), "a secret").unwrap();
        Keys(dir.to_path_buf())
    }

    /// Generates the keys with openssl, as etcd's documentation describes.
    fn generate_with_openssl(dir: &Path) -> Keys {
        for command in [
            "genrsa -out rsa.pem 2048",
            "genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out ec.pem",
            "genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-384 -out ec384.pem",
            // The older format, with and without the curve parameters before the key.
            "ecparam -genkey -name prime256v1 -out ec-old.pem",
            "ecparam -genkey -noout -name secp384r1 -out ec384-old.pem",
            "genpkey -algorithm ED25519 -out ed.pem",
        ] {
            openssl(dir, command);
        }
        for key in ["rsa", "ec", "ec384", "ec-old", "ec384-old", "ed"] {
            openssl(dir, &format!("pkey -in {key}.pem -pubout -out {key}.pub"));
        }
        std::fs::write(dir.join("secret.pem"), "a secret").unwrap();
        Keys(dir.to_path_buf())
    }

    fn read(&self, name: &str) -> Vec<u8> {
        std::fs::read(self.0.join(name)).unwrap()
    }

    /// Returns the `--auth-token` value for a signing method and key.
    fn flag(&self, method: &str, key: &str) -> String {
        let dir = self.0.display();
        if method.starts_with("HS") {
            format!("jwt,sign-method={method},priv-key={dir}/{key}.pem,ttl=1h")
        } else {
            format!("jwt,pub-key={dir}/{key}.pub,priv-key={dir}/{key}.pem,sign-method={method},ttl=1h")
        }
    }
}

fn openssl(dir: &Path, args: &str) -> Vec<u8> {
    let mut command = Command::new(require("openssl"));
    let output = command.args(args.split(' ')).current_dir(dir).output().unwrap();
    assert!(output.status.success(), "openssl {args}: {output:?}");
    output.stdout
}

/// The auth revision after [`enable_auth`]: it starts at 1, and each of the three changes adds one.
const REVISION: u64 = 4;

async fn enable_auth(cluster: &Cluster) {
    enable_auth_at(auth(cluster, 0)).await;
}

async fn enable_auth_at(mut client: AuthClient<Channel>) {
    let alice = AuthUserAddRequest {
        name: "alice".to_string(),
        password: "p".to_string(),
        ..Default::default()
    };
    client.user_add(alice).await.unwrap();
    enable_auth_with(client, Some("p")).await;
}

fn auth(cluster: &Cluster, member: usize) -> AuthClient<Channel> {
    AuthClient::new(channel(&cluster.members[member].client_url))
}

fn with<T>(token: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    let metadata = request.metadata_mut();
    metadata.insert("token", token.parse().unwrap());
    request
}

async fn log_in(cluster: &Cluster, member: usize, name: &str) -> Result<String, Status> {
    let request = AuthenticateRequest {
        name: name.to_string(),
        password: "p".to_string(),
    };
    Ok(auth(cluster, member)
        .authenticate(request)
        .await?
        .into_inner()
        .token)
}

async fn put(cluster: &Cluster, member: usize, token: &str) -> Result<(), Status> {
    let request = PutRequest {
        key: "key".into(),
        ..PutRequest::default()
    };
    let mut client = KvClient::new(channel(&cluster.members[member].client_url));
    client.put(with(token, request)).await.map(drop)
}

#[track_caller]
fn assert_rejected(answer: Result<(), Status>, expected: (Code, &str)) {
    let status = answer.unwrap_err();
    assert_eq!((status.code(), status.message()), expected);
}

/// Returns a token in etcd's format that is signed with `key` and expires in `ttl` seconds.
fn forge(algorithm: Algorithm, key: &EncodingKey, revision: u64, ttl: i64) -> String {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let exp = now.as_secs() as i64 + ttl;
    let claims = json!({"username": "root", "revision": revision, "exp": exp});
    sign(algorithm, &claims, key)
}

fn sign(algorithm: Algorithm, claims: &serde_json::Value, key: &EncodingKey) -> String {
    pontoon::internals::install_jwt_provider();
    jsonwebtoken::encode(&Header::new(algorithm), claims, key).unwrap()
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn token_is_valid_on_every_member_until_expiry_or_auth_change() {
    let dir = tempfile::tempdir().unwrap();
    let keys = Keys::generate(dir.path());
    let flag = keys.flag("RS256", "rsa");
    let flags = ["--bcrypt-cost", "4", "--auth-token", flag.as_str()];
    let mut cluster = Cluster::start_with(3, &flags).await;
    enable_auth(&cluster).await;
    let token = log_in(&cluster, 0, "root").await.unwrap();
    for member in 0..3 {
        put(&cluster, member, &token).await.unwrap();
    }
    let ours = EncodingKey::from_rsa_pem(&keys.read("rsa.pem")).unwrap();
    let good = forge(Algorithm::RS256, &ours, REVISION, 60);
    put(&cluster, 1, &good).await.unwrap();
    let with_audience = json!({"username": "root", "revision": REVISION, "aud": "pontoon"});
    let with_audience = sign(Algorithm::RS256, &with_audience, &ours);
    put(&cluster, 1, &with_audience)
        .await
        .expect("a token with an audience and no expiry is valid");
    check_forged_tokens(&cluster, &keys, &token).await;
    assert_rejected(
        put(&cluster, 1, &forge(Algorithm::RS256, &ours, REVISION, -1)).await,
        BAD,
    );
    assert_rejected(
        put(&cluster, 1, &forge(Algorithm::RS256, &ours, REVISION - 1, 60)).await,
        OLD,
    );
    // Members store nothing about tokens, so tokens survive a restart.
    assert!(cluster.terminate(2).await.success());
    cluster.spawn(2);
    wait_for(PATIENCE, "the member to accept the token", || async {
        put(&cluster, 2, &token).await.ok()
    })
    .await;
    let alice = log_in(&cluster, 1, "alice").await.unwrap();
    assert_rejected(
        put(&cluster, 2, &alice).await,
        (Code::PermissionDenied, "etcdserver: permission denied"),
    );
    // Any change to users or roles invalidates all tokens.
    let role = AuthRoleAddRequest {
        name: "role".to_string(),
    };
    auth(&cluster, 1).role_add(with(&token, role)).await.unwrap();
    for member in 0..3 {
        // A linearizable read makes the member apply the change.
        let fresh = log_in(&cluster, 1, "root").await.unwrap();
        let mut client = KvClient::new(channel(&cluster.members[member].client_url));
        let range = RangeRequest {
            key: "k".into(),
            ..Default::default()
        };
        client.range(with(&fresh, range)).await.unwrap();
        assert_rejected(put(&cluster, member, &token).await, OLD);
    }
    let again = log_in(&cluster, 2, "root").await.unwrap();
    put(&cluster, 0, &again).await.unwrap();
    let change = AuthUserChangePasswordRequest {
        name: "root".to_string(),
        password: "changed".to_string(),
        ..Default::default()
    };
    auth(&cluster, 1)
        .user_change_password(with(&again, change))
        .await
        .unwrap();
    for member in 0..3 {
        // The user's own change is checked at the write's position in the log, even if this member is
        // lagging.
        assert_rejected(put(&cluster, member, &again).await, OLD);
    }
}

#[test(multi_thread)]
async fn time_claims_are_validated() {
    let dir = tempfile::tempdir().unwrap();
    let flags = hmac_flags(dir.path());
    let cluster = Cluster::start_with(1, &[&flags[0], &flags[1]]).await;
    check_time_claims(&cluster.members[0].client_url, false).await;
}

#[test(multi_thread)]
#[ignore = "needs etcd"]
async fn etcd_validates_time_claims_the_same_way() {
    let dir = tempfile::tempdir().unwrap();
    let mut addresses = Addresses::with_plain_peers();
    addresses.clients[0] = addresses.clients[0].replace("https", "http");
    let _etcd = addresses.start_etcd(&Etcd::binary(), dir.path(), &hmac_flags(dir.path()));
    check_time_claims(&addresses.clients[0], true).await;
}

fn hmac_flags(dir: &Path) -> [String; 2] {
    let token = Keys::generate(dir).flag("HS256", "secret");
    ["--bcrypt-cost=4".to_string(), format!("--auth-token={token}")]
}

async fn check_time_claims(url: &str, is_etcd: bool) {
    let client = AuthClient::new(channel(url));
    wait_for(PATIENCE, "the server to start", || async {
        client.clone().user_list(AuthUserListRequest {}).await.ok()
    })
    .await;
    enable_auth_at(client.clone()).await;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let past = now.as_secs() - 10;
    let future = now.as_secs() + 3600;
    for (name, value, is_valid) in [
        ("exp", json!(future), true),
        ("exp", json!(future as f64 + 0.5), true),
        ("exp", json!(past), false),
        ("exp", json!(past as f64 + 0.5), false),
        ("exp", json!(-1), false),
        ("nbf", json!(past), true),
        ("nbf", json!(future), false),
        ("iat", json!(past), true),
        ("iat", json!(future), false),
        ("revision", json!(REVISION as f64), true),
        ("exp", json!(future.to_string()), false),
        ("exp", json!(null), false),
        ("exp", json!([future]), false),
    ] {
        // Early 3.5 releases ignore a time that is not a number.
        if is_etcd && !value.is_number() {
            continue;
        }
        let mut claims = json!({"username": "root", "revision": REVISION});
        claims[name] = value;
        let key = EncodingKey::from_secret(b"a secret").unwrap();
        let token = sign(Algorithm::HS256, &claims, &key);
        let response = client
            .clone()
            .user_list(with(&token, AuthUserListRequest {}))
            .await;
        assert_eq!(response.is_ok(), is_valid, "{url}: {claims}: {response:?}");
    }
}

/// Tries tokens that are signed with another key, unsigned, signed with the public key as an HMAC secret, or
/// modified after signing.
async fn check_forged_tokens(cluster: &Cluster, keys: &Keys, token: &str) {
    let other = EncodingKey::from_ed_pem(&keys.read("ed.pem")).unwrap();
    let public = EncodingKey::from_secret(&keys.read("rsa.pub")).unwrap();
    let (head, rest) = token.split_once('.').unwrap();
    let (claims, signature) = rest.split_once('.').unwrap();
    let alice = log_in(cluster, 0, "alice").await.unwrap();
    let alices = alice.split('.').nth(1).unwrap();
    // {"alg":"none"}
    let unsigned = format!("eyJhbGciOiJub25lIn0.{claims}.");
    for forged in [
        forge(Algorithm::EdDSA, &other, REVISION, 60),
        forge(Algorithm::HS256, &public, REVISION, 60),
        format!("{head}.{alices}.{signature}"),
        format!("{head}.{claims}."),
        unsigned,
        "abcdefghijklmnop.1".to_string(),
        ".".to_string(),
    ] {
        assert_rejected(put(cluster, 1, &forged).await, BAD);
    }
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn every_signing_method_verifies_its_own_tokens() {
    let dir = tempfile::tempdir().unwrap();
    check_signing_methods(&Keys::generate(dir.path()), &[]).await;
}

#[test(multi_thread)]
#[ignore = "needs openssl"]
async fn every_signing_method_accepts_openssl_keys() {
    let dir = tempfile::tempdir().unwrap();
    let sec1 = [("ES256", "ec-old"), ("ES384", "ec384-old")];
    check_signing_methods(&Keys::generate_with_openssl(dir.path()), &sec1).await;
}

/// A member would accept its own tokens even with the wrong hash or padding.
#[test(multi_thread)]
#[ignore = "needs openssl"]
async fn tokens_signed_by_openssl_are_accepted() {
    let dir = tempfile::tempdir().unwrap();
    let keys = Keys::generate_with_openssl(dir.path());
    let mut cluster = Cluster::start_with(1, &["--bcrypt-cost", "4"]).await;
    enable_auth(&cluster).await;
    let encode = |part: serde_json::Value| BASE64_URL_SAFE_NO_PAD.encode(part.to_string());
    let claims = encode(json!({"username": "root", "revision": REVISION}));
    std::fs::write(dir.path().join("hmac.pem"), "secret").unwrap();
    let pss = "-sign rsa.pem -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:digest";
    for (family, key, options) in [
        ("HS", "hmac", "-hmac secret"),
        ("RS", "rsa", "-sign rsa.pem"),
        ("PS", "rsa", pss),
    ] {
        for bits in [256, 384, 512] {
            let method = format!("{family}{bits}");
            let message = format!("{}.{claims}", encode(json!({"alg": method})));
            std::fs::write(dir.path().join("message"), &message).unwrap();
            let signature = openssl(dir.path(), &format!("dgst -sha{bits} -binary {options} message"));
            let token = format!("{message}.{}", BASE64_URL_SAFE_NO_PAD.encode(signature));
            cluster.set_flags(&["--auth-token", &keys.flag(&method, key)]);
            cluster.kill(0);
            cluster.spawn(0);
            let what = format!("a put with a token of {method}");
            wait_for(PATIENCE, &what, || async { put(&cluster, 0, &token).await.ok() }).await;
        }
    }
}

/// Checks the `extra` pairs of signing method and key, and then the standard ones.
async fn check_signing_methods(keys: &Keys, extra: &[(&str, &str)]) {
    let mut cluster = Cluster::start_with(1, &["--bcrypt-cost", "4"]).await;
    enable_auth(&cluster).await;
    let mut earlier: Option<String> = None;
    let standard = [
        ("HS256", "secret"),
        ("HS512", "secret"),
        ("RS256", "rsa"),
        ("PS384", "rsa"),
        ("ES256", "ec"),
        ("ES384", "ec384"),
        ("EdDSA", "ed"),
    ];
    for (method, key) in extra.iter().chain(&standard) {
        assert!(cluster.terminate(0).await.success());
        // The public key is derived from the private key.
        let public = format!("pub-key={}/{key}.pub,", keys.0.display());
        cluster.set_flags(&["--auth-token", &keys.flag(method, key).replace(&public, "")]);
        cluster.spawn(0);
        let what = format!("a login with {method} and {key}");
        let token = wait_for(PATIENCE, &what, || async {
            log_in(&cluster, 0, "root").await.ok()
        })
        .await;
        put(&cluster, 0, &token)
            .await
            .unwrap_or_else(|status| panic!("{what}: {status}"));
        if let Some(earlier) = earlier.replace(token) {
            assert_rejected(put(&cluster, 0, &earlier).await, BAD);
        }
    }
    // With only the public key, a member verifies tokens but can't issue them.
    let token = earlier.unwrap();
    assert!(cluster.terminate(0).await.success());
    let public = format!("jwt,sign-method=EdDSA,pub-key={}/ed.pub", keys.0.display());
    cluster.set_flags(&["--auth-token", &public]);
    cluster.spawn(0);
    wait_for(PATIENCE, "a put", || async {
        put(&cluster, 0, &token).await.ok()
    })
    .await;
    assert!(log_in(&cluster, 0, "root").await.is_err());
    check_expiry(&mut cluster, keys).await;
}

/// Uses a token with a one-second TTL until it expires.
async fn check_expiry(cluster: &mut Cluster, keys: &Keys) {
    assert!(cluster.terminate(0).await.success());
    let flag = keys.flag("EdDSA", "ed").replace("ttl=1h", "ttl=1s");
    cluster.set_flags(&["--auth-token", &flag]);
    cluster.spawn(0);
    let cluster = &*cluster;
    let token = wait_for(PATIENCE, "a login", || async {
        log_in(cluster, 0, "root").await.ok()
    })
    .await;
    let status = wait_for(PATIENCE, "the token to expire", || async {
        put(cluster, 0, &token).await.err()
    })
    .await;
    assert_eq!((status.code(), status.message()), BAD);
}

#[test]
#[ignore = "gate"]
async fn invalid_keys_and_options_fail_startup() {
    use crate::support::cluster::BINARY;
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("noise.pem"), "no key").unwrap();
    let noise = dir.path().join("noise.pem").display().to_string();
    let keys = Keys::generate(dir.path());
    let mismatched = keys.flag("ES256", "ec").replace("ec.pub", "ec-other.pub");
    let cases = [
        (mismatched, "priv-key and pub-key do not match"),
        (keys.flag("ES256", "ec384"), "priv-key is not a valid ES256 key"),
        (keys.flag("RS256", "ed"), "priv-key is not a valid RS256 key"),
        (
            "jwt,sign-method=RS999,priv-key=k".to_string(),
            "sign-method=\"RS999\" is not supported",
        ),
        (
            "jwt,sign-method=RS256,pub-key=/nowhere".to_string(),
            "cannot read the key in /nowhere",
        ),
        (
            format!("jwt,sign-method=ES256,pub-key={noise}"),
            "pub-key is not a valid ES256 key",
        ),
        ("jwt,sign-method=HS256".to_string(), "priv-key is required"),
        ("jwt,what=x".to_string(), "unknown option \"what=x\""),
        ("jwt".to_string(), "--auth-token"),
        ("kerberos".to_string(), "--auth-token"),
    ];
    for (options, words) in cases {
        let output = Command::new(BINARY)
            .args(["serve", "--listen-client-urls", "http://127.0.0.1:0"])
            .args([
                "--listen-peer-urls",
                "http://127.0.0.1:0",
                "--auth-token",
                &options,
            ])
            .arg("--data-dir")
            .arg(dir.path().join("data"))
            .env_clear()
            .output()
            .unwrap();
        let text = String::from_utf8_lossy(&output.stderr);
        let text = format!("{text}{}", String::from_utf8_lossy(&output.stdout));
        assert!(!output.status.success(), "{options} was accepted: {text}");
        assert!(text.contains(words), "{options}: {words:?} is not in {text}");
    }
}
