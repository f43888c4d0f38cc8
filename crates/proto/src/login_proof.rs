//! A login proof, which a user with a public key sends in place of a password.
//!
//! It is a signature in OpenSSH's format over a [`statement`] that names the user, the cluster and the time.
//! Its text form is `pontoon-login:TIME:SIGNATURE`, so any etcd client can send it.
//! `docs/reference/login-proof.md` describes the protocol.

use std::fmt;

/// The signature namespace. It prevents a signature made for another purpose from being used as a login.
pub const NAMESPACE: &str = "pontoon-login";
const BEGIN: &str = "-----BEGIN SSH SIGNATURE-----";
const END: &str = "-----END SSH SIGNATURE-----";
/// The line length of an armored signature.
const LINE: usize = 70;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoginProof {
    /// Microseconds since the Unix epoch, by the signer's clock.
    pub signed_at: i64,
    /// In base64, without line breaks.
    signature: String,
}

/// Returns the text to sign.
pub fn statement(cluster_id: u64, user: &str, signed_at: i64) -> String {
    format!("pontoon login\ncluster {cluster_id:x}\nuser {user}\ntime {signed_at}\n")
}

impl LoginProof {
    /// Creates a proof from a signature as `ssh-keygen -Y sign` prints it.
    pub fn new(signed_at: i64, armored: &str) -> Option<Self> {
        let (_, rest) = armored.split_once(BEGIN)?;
        let (signature, _) = rest.split_once(END)?;
        Some(LoginProof {
            signed_at,
            signature: signature.split_whitespace().collect(),
        })
    }

    /// Parses a proof. Returns `None` if the text is an ordinary password.
    pub fn parse(text: &str) -> Option<Self> {
        let rest = text.strip_prefix(NAMESPACE)?.strip_prefix(':')?;
        let (signed_at, signature) = rest.split_once(':')?;
        let is_base64 = |c: char| c.is_ascii_alphanumeric() || "+/=".contains(c);
        Some(LoginProof {
            signed_at: signed_at.parse().ok()?,
            signature: signature.chars().all(is_base64).then(|| signature.to_string())?,
        })
    }

    /// The signature as `ssh-keygen -Y sign` printed it.
    pub fn armored(&self) -> String {
        let mut lines = vec![BEGIN];
        let mut rest = &self.signature[..];
        while !rest.is_empty() {
            let (line, more) = rest.split_at(rest.len().min(LINE));
            lines.push(line);
            rest = more;
        }
        lines.push(END);
        lines.join("\n") + "\n"
    }
}

impl fmt::Display for LoginProof {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{NAMESPACE}:{}:{}", self.signed_at, self.signature)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proof_round_trips_as_one_line() {
        let armored = format!("{BEGIN}\n{}\n{}\n{END}\n", "a".repeat(LINE), "b+/=");
        let proof = LoginProof::new(7, &armored).unwrap();
        let text = proof.to_string();
        assert!(text.starts_with("pontoon-login:7:aaa") && !text.contains('\n'));
        let parsed = LoginProof::parse(&text).unwrap();
        assert_eq!((&parsed, parsed.armored()), (&proof, armored));
    }

    #[test]
    fn passwords_do_not_parse_as_proofs() {
        for password in [
            "",
            "secret",
            "pontoon-login",
            "pontoon-login:x:abc",
            "pontoon-login:1:a b",
        ] {
            assert_eq!(LoginProof::parse(password), None, "{password}");
        }
        assert_eq!(LoginProof::new(1, "no signature"), None);
    }
}
