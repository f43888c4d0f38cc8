//! Public key authentication: verifies a [`LoginProof`].

use bytes::Bytes;
use pontoon_proto::error::Error;
use pontoon_proto::login_proof::{LoginProof, NAMESPACE, statement};
use pontoon_proto::pb::authpb::PublicKey;
use pontoon_proto::pb::pontoon::command::KeyLogin;
use pontoon_store::state::auth::Auth;
use ring::signature::{ECDSA_P256_SHA256_FIXED, ED25519, UnparsedPublicKey};
use ssh_key::public::{EcdsaPublicKey, KeyData};
use ssh_key::{Algorithm, EcdsaCurve, SshSig};

/// How long a proof is valid, in microseconds.
const MAX_AGE: i64 = 60_000_000;
/// How far ahead the signer's clock may be. Other logins with the same key are rejected until the signed time
/// has passed.
const MAX_AHEAD: i64 = 10_000_000;
/// The maximum length of a key's comment, in characters. Longer comments are truncated.
const MAX_COMMENT: usize = 256;
/// The size of each of the two integers in a P-256 signature, in bytes.
const P256_BYTES: usize = 32;

/// Returns the key that signed a proof, if it belongs to the user. `now` is in microseconds since the Unix
/// epoch.
pub fn verify(
    auth: &Auth,
    cluster_id: u64,
    user: &str,
    proof: &LoginProof,
    now: i64,
) -> Result<KeyLogin, Error> {
    let keys = auth.public_keys(user).map_err(|_| Error::AuthFailed)?;
    let statement = statement(cluster_id, user, proof.signed_at);
    let blob = signer(keys, &statement, proof).ok_or(Error::AuthFailed)?;
    // Check the age after the signature, so that only a holder of the key sees this error.
    let age = now.saturating_sub(proof.signed_at);
    if (-MAX_AHEAD..=MAX_AGE).contains(&age) {
        Ok(KeyLogin {
            blob,
            signed_at: proof.signed_at,
        })
    } else {
        Err(Error::LoginProofExpired)
    }
}

fn signer(keys: &[PublicKey], statement: &str, proof: &LoginProof) -> Option<Bytes> {
    let signature = SshSig::from_pem(proof.armored()).ok()?;
    let signer = ssh_key::PublicKey::from(signature.public_key().clone());
    let blob = signer.to_bytes().ok()?;
    let known = keys.iter().find(|key| key.blob == blob)?;
    let signed = SshSig::signed_data(NAMESPACE, signature.hash_alg(), statement.as_bytes()).ok()?;
    is_signed_by(signer.key_data(), &signed, signature.signature_bytes()).then(|| known.blob.clone())
}

fn is_signed_by(key: &KeyData, signed: &[u8], signature: &[u8]) -> bool {
    match key {
        KeyData::Ed25519(key) => UnparsedPublicKey::new(&ED25519, key.as_ref())
            .verify(signed, signature)
            .is_ok(),
        KeyData::Ecdsa(key @ EcdsaPublicKey::NistP256(_)) => {
            let key = UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, key.as_sec1_bytes());
            fixed_size(signature).is_some_and(|signature| key.verify(signed, &signature).is_ok())
        }
        _ => false,
    }
}

/// Converts an SSH signature to the fixed-size form. SSH encodes the two integers with length prefixes and
/// without leading zeros.
fn fixed_size(signature: &[u8]) -> Option<Vec<u8>> {
    let (first, rest) = number(signature)?;
    let (second, _) = number(rest)?;
    Some([first, second].concat())
}

fn number(bytes: &[u8]) -> Option<([u8; P256_BYTES], &[u8])> {
    let (length, rest) = bytes.split_first_chunk()?;
    let (digits, rest) = rest.split_at_checked(u32::from_be_bytes(*length) as usize)?;
    let zeros = digits.iter().take_while(|digit| **digit == 0).count();
    let digits = &digits[zeros..];
    let mut number = [0; P256_BYTES];
    number[P256_BYTES.checked_sub(digits.len())?..].copy_from_slice(digits);
    Some((number, rest))
}

/// Normalizes a key for storage. Rejects key types whose signatures cannot be verified.
pub fn check_key(key: PublicKey) -> Result<PublicKey, Error> {
    let parsed = ssh_key::PublicKey::from_bytes(&key.blob).map_err(|_| Error::BadPublicKey)?;
    let p256 = EcdsaCurve::NistP256;
    if ![Algorithm::Ed25519, Algorithm::Ecdsa { curve: p256 }].contains(&parsed.algorithm()) {
        return Err(Error::BadPublicKey);
    }
    let comment = key.comment.chars().filter(|c| !c.is_control());
    Ok(PublicKey {
        blob: parsed.to_bytes().map_err(|_| Error::BadPublicKey)?.into(),
        comment: comment.take(MAX_COMMENT).collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: &str = include_str!("../../../docs/reference/login-proof.md");
    const CLUSTER: u64 = 0xcdf8_1819_4e3a_8c32;
    const TIME: i64 = 1_767_225_600_000_000;

    /// Parses the key and the proof in each row of the reference page's test vectors.
    fn vectors() -> Vec<(PublicKey, LoginProof)> {
        let rows = PAGE.lines().filter(|line| line.contains("| `pontoon-login:"));
        let vector = |row: &str| {
            let cells: Vec<&str> = row.split('`').collect();
            let key = ssh_key::PublicKey::from_openssh(cells[1]).unwrap();
            let key = PublicKey {
                blob: key.to_bytes().unwrap().into(),
                comment: String::new(),
            };
            (key, LoginProof::parse(cells[3]).unwrap())
        };
        rows.map(vector).collect()
    }

    #[test]
    fn documented_test_vectors_verify() {
        let vectors = vectors();
        assert_eq!(vectors.len(), 2);
        let keys: Vec<PublicKey> = vectors.iter().map(|(key, _)| key.clone()).collect();
        let statement = statement(CLUSTER, "alice", TIME);
        assert!(PAGE.contains(&statement));
        for (key, proof) in &vectors {
            assert_eq!(signer(&keys, &statement, proof), Some(key.blob.clone()));
            assert_eq!(check_key(key.clone()), Ok(key.clone()));
            let others: Vec<PublicKey> = keys.iter().filter(|other| *other != key).cloned().collect();
            assert_eq!(signer(&others, &statement, proof), None);
        }
    }

    #[test]
    fn proof_is_bound_to_user_cluster_and_time() {
        for (key, proof) in vectors() {
            for other in [
                statement(CLUSTER + 1, "alice", TIME),
                statement(CLUSTER, "root", TIME),
                statement(CLUSTER, "alice", TIME + 1),
            ] {
                assert_eq!(
                    signer(std::slice::from_ref(&key), &other, &proof),
                    None,
                    "{other}"
                );
            }
        }
    }

    #[test]
    fn signature_integers_are_padded() {
        let bytes = [&[0, 0, 0, 2, 0, 200][..], &[0, 0, 0, 1, 7], b"rest"].concat();
        let fixed = fixed_size(&bytes).unwrap();
        assert_eq!((fixed.len(), fixed[31], fixed[63]), (64, 200, 7));
        assert_eq!(fixed_size(&[0, 0, 0, 9, 1]), None);
        assert_eq!(
            fixed_size(&[&[0, 0, 0, 33][..], &[1; 33], &[0, 0, 0, 0]].concat()),
            None
        );
    }
}
