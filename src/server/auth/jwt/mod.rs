//! Signed tokens (`--auth-token jwt,…`): JSON Web Tokens that contain the user name.
//!
//! The member that issues a token signs it with the private key, and every member with the public key can
//! verify it. Members store nothing, so tokens survive restarts and can't be revoked individually. Instead,
//! each token carries the auth revision at which it was issued, and becomes invalid once users or roles
//! change.

mod signatures;

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, bail};
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation};
use pkcs8::der::Encode;
use pkcs8::der::asn1::OctetStringRef;
use pkcs8::{AlgorithmIdentifierRef, ObjectIdentifier, PrivateKeyInfoRef};
use pontoon_proto::error::Error;
use ring::rand::SystemRandom;
use ring::signature::{
    ECDSA_P256_SHA256_FIXED_SIGNING, ECDSA_P384_SHA384_FIXED_SIGNING, EcdsaKeyPair, Ed25519KeyPair, KeyPair,
    RsaKeyPair,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{PrivateKeyDer, PrivateSec1KeyDer};
use serde_json::{Map, Value, json};

pub use self::signatures::install_provider;

/// As in etcd.
const DEFAULT_TTL: Duration = Duration::from_secs(300);

/// The user and the auth revision in a valid token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Claims {
    /// The user name.
    pub username: String,
    /// The auth revision at which the token was issued.
    pub revision: u64,
}

/// Issues and verifies tokens.
pub struct Jwt {
    algorithm: Algorithm,
    sign: Option<EncodingKey>,
    verify: DecodingKey,
    ttl: Duration,
}

/// The options in `--auth-token jwt,sign-method=…,pub-key=…,priv-key=…,ttl=…`.
#[derive(Debug, Default)]
struct Options {
    method: String,
    public: PathBuf,
    private: PathBuf,
    ttl: Option<Duration>,
}

impl Jwt {
    /// Parses what follows `jwt,` in `--auth-token`, and reads the keys.
    pub fn new(options: &str) -> anyhow::Result<Self> {
        install_provider();
        let options = parse(options)?;
        let algorithm: Algorithm = options
            .method
            .parse()
            .ok()
            .with_context(|| format!("sign-method={:?} is not supported", options.method))?;
        let private = read_key(&options.private)?;
        let public = read_key(&options.public)?;
        let (sign, verify) = if is_symmetric(algorithm) {
            let secret = private.context("priv-key is required: it holds the shared secret")?;
            let sign = EncodingKey::from_secret(&secret).context("priv-key is empty")?;
            (Some(sign), DecodingKey::from_secret(&secret)?)
        } else {
            let sign = private
                .as_ref()
                .map(|pem| parse_signing_key(algorithm, pem))
                .transpose()?;
            let verify = match (public, private) {
                (Some(public), _) => parse_verifying_key(algorithm, &public)?,
                (None, Some(private)) => derive_public_key(algorithm, &private)?,
                (None, None) => bail!("pub-key or priv-key is required"),
            };
            (sign, verify)
        };
        let jwt = Jwt {
            algorithm,
            sign,
            verify,
            ttl: options.ttl.unwrap_or(DEFAULT_TTL),
        };
        jwt.check_key_pair()?;
        Ok(jwt)
    }

    /// Detects mismatched keys at startup, rather than when users authenticate.
    fn check_key_pair(&self) -> anyhow::Result<()> {
        let Some(sign) = &self.sign else { return Ok(()) };
        let claims = json!({"username": "", "revision": 0});
        let token = jsonwebtoken::encode(&Header::new(self.algorithm), &claims, sign);
        let token = token.with_context(|| format!("priv-key is not a valid {:?} key", self.algorithm))?;
        self.verify(&token)
            .map(drop)
            .context("priv-key and pub-key do not match")
    }

    /// Issues a token for a user at an auth revision. Fails if this member has only the public key.
    pub fn issue(&self, user: &str, revision: u64) -> Result<String, Error> {
        let exp = unix_time().saturating_add(self.ttl).as_secs();
        let claims = json!({"username": user, "revision": revision, "exp": exp});
        let sign = self.sign.as_ref().ok_or(Error::AuthFailed)?;
        jsonwebtoken::encode(&Header::new(self.algorithm), &claims, sign).map_err(|_| Error::AuthFailed)
    }

    /// Returns the claims of a token, if its signature is valid and it is within its validity period.
    pub fn verify(&self, token: &str) -> Result<Claims, Error> {
        let mut validation = Validation::new(self.algorithm);
        // The library ignores a time that it cannot parse, so `valid_claims` checks the times.
        validation.validate_exp = false;
        validation.validate_aud = false;
        validation.required_spec_claims.clear();
        let token = jsonwebtoken::decode(token, &self.verify, &validation).ok();
        let claims = token.and_then(|token| valid_claims(&token.claims, unix_time()));
        claims.ok_or(Error::InvalidAuthToken)
    }
}

/// Applies etcd's rules: each time claim is optional, must be a number if present, and is rounded down to
/// whole seconds.
fn valid_claims(claims: &Map<String, Value>, now: Duration) -> Option<Claims> {
    let now = now.as_secs() as f64;
    let holds = |name, check: fn(&f64, &f64) -> bool| {
        let is_valid = |time: &Value| time.as_f64().is_some_and(|time| check(&now, &time.floor()));
        claims.get(name).is_none_or(is_valid)
    };
    if !(holds("exp", f64::lt) && holds("nbf", f64::ge) && holds("iat", f64::ge)) {
        return None;
    }
    Some(Claims {
        username: claims.get("username")?.as_str()?.to_string(),
        revision: claims
            .get("revision")?
            .as_f64()
            .filter(|revision| *revision >= 0.0)? as u64,
    })
}

fn unix_time() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

fn parse(text: &str) -> anyhow::Result<Options> {
    let mut options = Options::default();
    for option in text.split(',').filter(|option| !option.is_empty()) {
        match option.split_once('=') {
            Some(("sign-method", method)) => options.method = method.to_string(),
            Some(("pub-key", path)) => options.public = PathBuf::from(path),
            Some(("priv-key", path)) => options.private = PathBuf::from(path),
            Some(("ttl", ttl)) => {
                let ttl = pontoon_proto::duration::parse(ttl).with_context(|| format!("ttl={ttl:?}"))?;
                options.ttl = Some(ttl);
            }
            _ => bail!("unknown option {option:?}: expected sign-method=, pub-key=, priv-key= or ttl="),
        }
    }
    if options.method.is_empty() {
        bail!("sign-method= is required");
    }
    Ok(options)
}

/// Returns `None` if the option is not set.
fn read_key(path: &Path) -> anyhow::Result<Option<Vec<u8>>> {
    let key = (!path.as_os_str().is_empty()).then(|| std::fs::read(path));
    key.transpose()
        .with_context(|| format!("cannot read the key in {}", path.display()))
}

fn is_symmetric(algorithm: Algorithm) -> bool {
    matches!(algorithm, Algorithm::HS256 | Algorithm::HS384 | Algorithm::HS512)
}

fn parse_signing_key(algorithm: Algorithm, pem: &[u8]) -> anyhow::Result<EncodingKey> {
    let key = match algorithm {
        Algorithm::ES256 => parse_ec_signing_key(P256, pem),
        Algorithm::ES384 => parse_ec_signing_key(P384, pem),
        Algorithm::EdDSA => EncodingKey::from_ed_pem(pem),
        _ => EncodingKey::from_rsa_pem(pem),
    };
    key.with_context(|| format!("priv-key is not a valid {algorithm:?} key"))
}

/// Object identifiers of an elliptic-curve public key and of the curves (RFC 5480).
const EC_PUBLIC_KEY: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.10045.2.1");
const P256: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.10045.3.1.7");
const P384: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.132.0.34");

/// `openssl ecparam -genkey` writes the older SEC 1 form, which the library does not read.
fn parse_ec_signing_key(
    curve: ObjectIdentifier,
    pem: &[u8],
) -> Result<EncodingKey, jsonwebtoken::errors::Error> {
    match PrivateSec1KeyDer::from_pem_slice(pem) {
        Ok(old) => Ok(EncodingKey::from_ec_der(&sec1_to_pkcs8(
            curve,
            old.secret_sec1_der(),
        ))),
        Err(_) => EncodingKey::from_ec_pem(pem),
    }
}

/// Wraps a SEC 1 key in PKCS #8 (RFC 5958).
fn sec1_to_pkcs8(curve: ObjectIdentifier, sec1: &[u8]) -> Vec<u8> {
    let algorithm = AlgorithmIdentifierRef {
        oid: EC_PUBLIC_KEY,
        parameters: Some((&curve).into()),
    };
    // Only an oversized key fails to encode. The empty result is then rejected as an invalid key.
    let encoded = OctetStringRef::new(sec1).and_then(|key| PrivateKeyInfoRef::new(algorithm, key).to_der());
    encoded.unwrap_or_default()
}

/// Derives the public key from a private key.
fn derive_public_key(algorithm: Algorithm, pem: &[u8]) -> anyhow::Result<DecodingKey> {
    let context = || format!("priv-key is not a valid {algorithm:?} key");
    let curve = match algorithm {
        Algorithm::ES384 => P384,
        _ => P256,
    };
    let der = match PrivateKeyDer::from_pem_slice(pem).ok().with_context(context)? {
        PrivateKeyDer::Sec1(key) => sec1_to_pkcs8(curve, key.secret_sec1_der()),
        key => key.secret_der().to_vec(),
    };
    let random = SystemRandom::new();
    let ecdsa =
        |kind| EcdsaKeyPair::from_pkcs8(kind, &der, &random).map(|pair| pair.public_key().as_ref().to_vec());
    let public = match algorithm {
        Algorithm::ES256 => {
            ecdsa(&ECDSA_P256_SHA256_FIXED_SIGNING).map(|point| DecodingKey::from_ec_der(&point))
        }
        Algorithm::ES384 => {
            ecdsa(&ECDSA_P384_SHA384_FIXED_SIGNING).map(|point| DecodingKey::from_ec_der(&point))
        }
        Algorithm::EdDSA => Ed25519KeyPair::from_pkcs8_maybe_unchecked(&der)
            .map(|pair| DecodingKey::from_ed_der(pair.public_key().as_ref())),
        _ => RsaKeyPair::from_pkcs8(&der)
            .or_else(|_| RsaKeyPair::from_der(&der))
            .map(|pair| DecodingKey::from_rsa_der(pair.public().as_ref())),
    };
    public.ok().with_context(context)
}

fn parse_verifying_key(algorithm: Algorithm, pem: &[u8]) -> anyhow::Result<DecodingKey> {
    let key = match algorithm {
        Algorithm::ES256 | Algorithm::ES384 => DecodingKey::from_ec_pem(pem),
        Algorithm::EdDSA => DecodingKey::from_ed_pem(pem),
        _ => DecodingKey::from_rsa_pem(pem),
    };
    key.with_context(|| format!("pub-key is not a valid {algorithm:?} key"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shared(secret: &str, more_options: &str) -> Jwt {
        let key = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(key.path(), secret).unwrap();
        let path = key.path().display();
        Jwt::new(&format!("sign-method=HS256,priv-key={path},{more_options}")).unwrap()
    }

    #[test]
    fn token_identifies_user_until_expiry() {
        let jwt = shared("a secret", "ttl=1h");
        let token = jwt.issue("alice", 7).unwrap();
        let claims = jwt.verify(&token).unwrap();
        assert_eq!((claims.username.as_str(), claims.revision), ("alice", 7));
        let expired = shared("a secret", "ttl=0s");
        let token = expired.issue("alice", 7).unwrap();
        assert_eq!(expired.verify(&token), Err(Error::InvalidAuthToken));
    }

    #[test]
    fn longest_ttl_does_not_overflow() {
        let jwt = shared("a secret", &format!("ttl={}s", u64::MAX));
        assert!(jwt.verify(&jwt.issue("alice", 7).unwrap()).is_ok());
    }

    #[test]
    fn token_with_wrong_signature_is_rejected() {
        let jwt = shared("a secret", "ttl=1h");
        let token = shared("another secret", "").issue("root", 7).unwrap();
        assert_eq!(jwt.verify(&token), Err(Error::InvalidAuthToken));
        let unsigned =
            "eyJhbGciOiJub25lIn0.eyJ1c2VybmFtZSI6InJvb3QiLCJyZXZpc2lvbiI6MSwiZXhwIjo5OTk5OTk5OTk5fQ.";
        assert_eq!(jwt.verify(unsigned), Err(Error::InvalidAuthToken));
        assert_eq!(jwt.verify("no token"), Err(Error::InvalidAuthToken));
    }

    #[test]
    fn invalid_jwt_options_are_rejected() {
        for wrong in [
            "",
            "sign-method=XX1",
            "sign-method=HS256",
            "sign-method=RS256,priv-key=/nowhere",
            "sign-method=HS256,priv-key=/dev/null",
            "what",
        ] {
            assert!(Jwt::new(wrong).is_err(), "{wrong}");
        }
    }
}
