//! The ECDSA variants that Go supports and `ring` lacks: the curve P-521, which etcd's `--auto-tls` uses, and
//! SHA-512 on any curve.

use std::sync::{Arc, LazyLock};

use p521::ecdsa::signature::hazmat::{PrehashSigner, PrehashVerifier};
use p521::ecdsa::{DerSignature, Signature, SigningKey, VerifyingKey};
use p521::elliptic_curve::pkcs8::DecodePrivateKey;
use rustls::crypto::{CryptoProvider, KeyProvider, WebPkiSupportedAlgorithms, ring};
use rustls::pki_types::{
    AlgorithmIdentifier, InvalidSignature, PrivateKeyDer, SignatureVerificationAlgorithm,
    SubjectPublicKeyInfoDer, alg_id,
};
use rustls::sign::{Signer, public_key_to_spki};
use rustls::{SignatureAlgorithm, SignatureScheme};
use sha2::{Digest, Sha256, Sha384, Sha512};

/// A provider with `ring`'s algorithms and the ones in this module.
pub fn provider() -> CryptoProvider {
    CryptoProvider {
        signature_verification_algorithms: *ALGORITHMS,
        key_provider: &Keys,
        ..ring_provider()
    }
}

#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, but the alternative needs AWS-LC"
)]
fn ring_provider() -> CryptoProvider {
    ring::default_provider()
}

/// All supported signature verification algorithms.
pub static ALGORITHMS: LazyLock<WebPkiSupportedAlgorithms> = LazyLock::new(|| {
    type Algorithms = &'static [&'static dyn SignatureVerificationAlgorithm];
    // TLS 1.3 uses only the first algorithm of a scheme. In TLS 1.2 a scheme selects the hash, and the key
    // selects the curve.
    static SHA256: Algorithms = &[&Verification(Curve::P521, Hash::Sha256)];
    static SHA384: Algorithms = &[&Verification(Curve::P521, Hash::Sha384)];
    static SHA512: Algorithms = &[
        &Verification(Curve::P521, Hash::Sha512),
        &Verification(Curve::P384, Hash::Sha512),
        &Verification(Curve::P256, Hash::Sha512),
    ];
    let ring = ring_provider().signature_verification_algorithms;
    let mut mapping = ring.mapping.to_vec();
    for (scheme, algorithms) in &mut mapping {
        let added = match scheme {
            SignatureScheme::ECDSA_NISTP256_SHA256 => SHA256,
            SignatureScheme::ECDSA_NISTP384_SHA384 => SHA384,
            _ => continue,
        };
        *algorithms = Vec::leak([*algorithms, added].concat());
    }
    mapping.push((SignatureScheme::ECDSA_NISTP521_SHA512, SHA512));
    WebPkiSupportedAlgorithms {
        all: Vec::leak([ring.all, SHA256, SHA384, SHA512].concat()),
        mapping: Vec::leak(mapping),
    }
});

#[derive(Debug)]
struct Verification(Curve, Hash);

#[derive(Debug)]
enum Curve {
    P256,
    P384,
    P521,
}

#[derive(Debug)]
enum Hash {
    Sha256,
    Sha384,
    Sha512,
}

impl Verification {
    fn verify(&self, key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), p521::ecdsa::Error> {
        let hash = match self.1 {
            Hash::Sha256 => Sha256::digest(message).to_vec(),
            Hash::Sha384 => Sha384::digest(message).to_vec(),
            Hash::Sha512 => Sha512::digest(message).to_vec(),
        };
        match self.0 {
            Curve::P256 => p256::ecdsa::VerifyingKey::from_sec1_bytes(key)?
                .verify_prehash(&hash, &p256::ecdsa::Signature::from_der(signature)?),
            Curve::P384 => p384::ecdsa::VerifyingKey::from_sec1_bytes(key)?
                .verify_prehash(&hash, &p384::ecdsa::Signature::from_der(signature)?),
            Curve::P521 => {
                VerifyingKey::from_sec1_bytes(key)?.verify_prehash(&hash, &Signature::from_der(signature)?)
            }
        }
    }
}

impl SignatureVerificationAlgorithm for Verification {
    fn verify_signature(&self, key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        self.verify(key, message, signature).map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        match self.0 {
            Curve::P256 => alg_id::ECDSA_P256,
            Curve::P384 => alg_id::ECDSA_P384,
            Curve::P521 => alg_id::ECDSA_P521,
        }
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        match self.1 {
            Hash::Sha256 => alg_id::ECDSA_SHA256,
            Hash::Sha384 => alg_id::ECDSA_SHA384,
            Hash::Sha512 => alg_id::ECDSA_SHA512,
        }
    }
}

/// Loads P-521 private keys, and delegates other key types to `ring`.
#[derive(Debug)]
struct Keys;

impl KeyProvider for Keys {
    fn load_private_key(
        &self,
        key: PrivateKeyDer<'static>,
    ) -> Result<Arc<dyn rustls::sign::SigningKey>, rustls::Error> {
        match P521Key::read(&key) {
            Some(key) => Ok(Arc::new(key)),
            None => ring_provider().key_provider.load_private_key(key),
        }
    }
}

/// A P-521 private key.
#[derive(Clone)]
struct P521Key(SigningKey);

impl std::fmt::Debug for P521Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("P521Key")
    }
}

impl P521Key {
    fn read(key: &PrivateKeyDer<'_>) -> Option<P521Key> {
        let secret = match key {
            PrivateKeyDer::Pkcs8(key) => p521::SecretKey::from_pkcs8_der(key.secret_pkcs8_der()).ok()?,
            PrivateKeyDer::Sec1(key) => p521::SecretKey::from_sec1_der(key.secret_sec1_der()).ok()?,
            _ => return None,
        };
        SigningKey::from_bytes(&secret.to_bytes()).ok().map(P521Key)
    }
}

impl rustls::sign::SigningKey for P521Key {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        let is_offered = offered.contains(&SignatureScheme::ECDSA_NISTP521_SHA512);
        is_offered.then(|| Box::new(self.clone()) as Box<dyn Signer>)
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        let point = VerifyingKey::from(&self.0).to_sec1_point(false);
        Some(public_key_to_spki(&alg_id::ECDSA_P521, point.as_bytes()))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::ECDSA
    }
}

impl Signer for P521Key {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rustls::Error> {
        let signed: Result<Signature, _> = self.0.sign_prehash(&Sha512::digest(message));
        let signature = signed.map_err(|_| rustls::Error::General("signing failed".to_string()))?;
        Ok(DerSignature::from(signature).as_bytes().to_vec())
    }

    fn scheme(&self) -> SignatureScheme {
        SignatureScheme::ECDSA_NISTP521_SHA512
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn p521_signatures_are_verified_with_every_hash() {
        let key = SigningKey::from_slice(&[1; 66]).unwrap();
        let point = VerifyingKey::from(&key).to_sec1_point(false);
        for (hash, digest) in [
            (Hash::Sha256, Sha256::digest("text").to_vec()),
            (Hash::Sha384, Sha384::digest("text").to_vec()),
            (Hash::Sha512, Sha512::digest("text").to_vec()),
        ] {
            let signature: DerSignature = key.sign_prehash(&digest).unwrap();
            let algorithm = Verification(Curve::P521, hash);
            let verify = |text| algorithm.verify(point.as_bytes(), text, signature.as_bytes());
            assert!(
                verify(b"text").is_ok() && verify(b"other").is_err(),
                "{algorithm:?}"
            );
        }
    }
}
