//! Signs and verifies tokens with `ring`, which TLS also uses.
//!
//! The providers that come with `jsonwebtoken` need either AWS-LC or the `rsa` crate, whose signing does not
//! run in constant time (RUSTSEC-2023-0071).

use jsonwebtoken::crypto::{CryptoProvider, JwtSigner, JwtVerifier, KeyUtils};
use jsonwebtoken::signature::{Error, Signer, Verifier};
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey};
use ring::rand::SystemRandom;
use ring::signature::{self as sig, EcdsaKeyPair, Ed25519KeyPair, RsaKeyPair, UnparsedPublicKey};
use ring::{error::Unspecified, hmac};

/// Makes `jsonwebtoken` use `ring`, unless the process has already chosen a provider.
pub fn install_provider() {
    static PROVIDER: CryptoProvider = CryptoProvider {
        signer_factory: |algorithm, key| Ok(Box::new(Key(*algorithm, key.clone()))),
        verifier_factory: |algorithm, key| Ok(Box::new(Key(*algorithm, key.clone()))),
        // Only JSON Web Keys need these, and members read PEM files.
        key_utils: KeyUtils::new_unimplemented(),
    };
    let _ = PROVIDER.install_default();
}

enum Scheme {
    Hmac(hmac::Algorithm),
    Rsa(&'static dyn sig::RsaEncoding, &'static sig::RsaParameters),
    Ecdsa(
        &'static sig::EcdsaSigningAlgorithm,
        &'static sig::EcdsaVerificationAlgorithm,
    ),
    Ed25519,
}

struct Key<K>(Algorithm, K);

impl<K> Key<K> {
    fn scheme(&self) -> Result<Scheme, Unspecified> {
        use Scheme::*;
        Ok(match self.0 {
            Algorithm::HS256 => Hmac(hmac::HMAC_SHA256),
            Algorithm::HS384 => Hmac(hmac::HMAC_SHA384),
            Algorithm::HS512 => Hmac(hmac::HMAC_SHA512),
            Algorithm::RS256 => Rsa(&sig::RSA_PKCS1_SHA256, &sig::RSA_PKCS1_2048_8192_SHA256),
            Algorithm::RS384 => Rsa(&sig::RSA_PKCS1_SHA384, &sig::RSA_PKCS1_2048_8192_SHA384),
            Algorithm::RS512 => Rsa(&sig::RSA_PKCS1_SHA512, &sig::RSA_PKCS1_2048_8192_SHA512),
            Algorithm::PS256 => Rsa(&sig::RSA_PSS_SHA256, &sig::RSA_PSS_2048_8192_SHA256),
            Algorithm::PS384 => Rsa(&sig::RSA_PSS_SHA384, &sig::RSA_PSS_2048_8192_SHA384),
            Algorithm::PS512 => Rsa(&sig::RSA_PSS_SHA512, &sig::RSA_PSS_2048_8192_SHA512),
            Algorithm::ES256 => Ecdsa(
                &sig::ECDSA_P256_SHA256_FIXED_SIGNING,
                &sig::ECDSA_P256_SHA256_FIXED,
            ),
            Algorithm::ES384 => Ecdsa(
                &sig::ECDSA_P384_SHA384_FIXED_SIGNING,
                &sig::ECDSA_P384_SHA384_FIXED,
            ),
            Algorithm::EdDSA => Ed25519,
            _ => return Err(Unspecified),
        })
    }
}

impl Key<EncodingKey> {
    fn signature(&self, message: &[u8]) -> Result<Vec<u8>, Unspecified> {
        let (key, random) = (self.1.as_bytes(), SystemRandom::new());
        Ok(match self.scheme()? {
            Scheme::Hmac(hash) => hmac::sign(&hmac::Key::new(hash, key), message).as_ref().to_vec(),
            Scheme::Rsa(padding, _) => {
                let pair = RsaKeyPair::from_der(key)?;
                let mut signature = vec![0; pair.public().modulus_len()];
                pair.sign(padding, &random, message, &mut signature)?;
                signature
            }
            Scheme::Ecdsa(curve, _) => {
                let pair = EcdsaKeyPair::from_pkcs8(curve, key, &random)?;
                pair.sign(&random, message)?.as_ref().to_vec()
            }
            Scheme::Ed25519 => {
                let pair = Ed25519KeyPair::from_pkcs8_maybe_unchecked(key)?;
                pair.sign(message).as_ref().to_vec()
            }
        })
    }
}

impl Signer<Vec<u8>> for Key<EncodingKey> {
    fn try_sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        self.signature(message).map_err(|_| Error::new())
    }
}

impl JwtSigner for Key<EncodingKey> {
    fn algorithm(&self) -> Algorithm {
        self.0
    }
}

impl Verifier<Vec<u8>> for Key<DecodingKey> {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> Result<(), Error> {
        let key = self.1.try_get_as_bytes().map_err(|_| Error::new())?;
        let verified = self.scheme().and_then(|scheme| match scheme {
            Scheme::Hmac(hash) => hmac::verify(&hmac::Key::new(hash, key), message, signature),
            Scheme::Rsa(_, padding) => UnparsedPublicKey::new(padding, key).verify(message, signature),
            Scheme::Ecdsa(_, curve) => UnparsedPublicKey::new(curve, key).verify(message, signature),
            Scheme::Ed25519 => UnparsedPublicKey::new(&sig::ED25519, key).verify(message, signature),
        });
        verified.map_err(|_| Error::new())
    }
}

impl JwtVerifier for Key<DecodingKey> {
    fn algorithm(&self) -> Algorithm {
        self.0
    }
}
