//! A profile: one TOML file with a cluster's endpoints and a user's credentials.

use std::path::Path;

use pontoon_proto::input::decode_text;
use serde::{Deserialize, Serialize};

use super::error::CommandError;

/// The options that say where to connect, and as whom. A profile replaces their variables all together, so that
/// the credentials for one cluster are never sent to another.
pub(super) const REPLACED_OPTIONS: [&str; 13] = [
    "endpoints",
    "user",
    "password",
    "identity",
    "auth-jwt-token",
    "cacert",
    "cert",
    "key",
    "insecure-skip-tls-verify",
    "insecure-transport",
    "discovery-srv",
    "discovery-srv-name",
    "insecure-discovery",
];

/// It does not implement `Debug`, so that it cannot be logged.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Profile {
    pub endpoints: Vec<String>,
    pub user: Option<String>,
    pub password: Option<String>,
    /// The contents of the PEM files for `--cert`, `--key` and `--cacert`.
    pub cert: Option<String>,
    pub key: Option<String>,
    pub cacert: Option<String>,
}

impl Profile {
    pub fn read(path: &Path) -> Result<Profile, CommandError> {
        let text = std::fs::read(path).and_then(|bytes| decode_text(&bytes));
        let profile = text
            .map_err(|error| error.to_string())
            .and_then(|text| Profile::parse(&text));
        profile.map_err(|problem| {
            CommandError::bad_arguments(format!("--profile {}: {problem}", path.display()))
        })
    }

    /// The parser's errors are not shown, because they can quote a secret.
    fn parse(text: &str) -> Result<Profile, String> {
        let profile: Profile = toml::from_str(text).map_err(|error| {
            let before = error.span().and_then(|span| text.get(..span.start));
            let line = before.unwrap_or_default().matches('\n').count() + 1;
            format!(
                "line {line} is invalid: a profile is a TOML file with a list of endpoints, and optionally user, \
                 password, cert, key and cacert"
            )
        })?;
        if profile.endpoints.is_empty() {
            return Err("it has no endpoints".to_string());
        }
        if profile.password.is_some() && profile.user.is_none() {
            return Err("it has a password, but no user".to_string());
        }
        Ok(profile)
    }

    pub fn has_certificates(&self) -> bool {
        self.cert.is_some() || self.key.is_some() || self.cacert.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_names_the_line_but_no_secret() {
        for text in [
            "endpoints = [\"a\"]\npassword = hunter2",
            "endpoints = [\"a\"]\nhunter2 = \"x\"",
        ] {
            let error = Profile::parse(text).err().unwrap();
            assert!(
                error.starts_with("line 2 ") && !error.contains("hunter2"),
                "{error}"
            );
        }
    }
}
