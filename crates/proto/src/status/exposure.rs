//! The client addresses on which a member is open to other machines.

use serde::{Deserialize, Serialize};

/// Both lists are empty for a member that only listens on loopback, or that is protected.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Exposure {
    /// The addresses that require neither a user nor a certificate.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub without_credentials: Vec<String>,
    /// The addresses that accept passwords and tokens without TLS.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub plaintext_passwords: Vec<String>,
}

/// One way in which a member is exposed.
#[derive(Debug, Clone, Copy)]
pub struct Risk {
    /// The problem, as a sentence.
    pub problem: &'static str,
    /// The fix, as an instruction.
    pub fix: &'static str,
    /// Selects the addresses with this problem.
    pub addresses: fn(&Exposure) -> &[String],
}

/// The texts that the log and `pontoon doctor` share.
pub const RISKS: [Risk; 2] = [
    Risk {
        problem: "other machines can read and change all keys without authentication",
        fix: "create a root user and run pontoon auth enable, require client certificates on an https:// URL, or \
              set --listen-client-urls to localhost",
        addresses: |exposure| &exposure.without_credentials,
    },
    Risk {
        problem: "other machines can send passwords and tokens in plaintext",
        fix: "use https:// in --listen-client-urls, with --cert-file and --key-file, and keep http:// only for \
              localhost",
        addresses: |exposure| &exposure.plaintext_passwords,
    },
];
