//! `user add-key`, `user revoke-key`, `user list-keys`, `login-proof`: public key authentication.

use std::io::Read;

use base64::Engine;
use base64::prelude::BASE64_STANDARD_NO_PAD;
use pontoon_proto::pb::authpb::PublicKey;
use pontoon_proto::pb::pontoon::client::{
    AddKeyRequest, ListKeysRequest, ListKeysResponse, RevokeKeyRequest,
};
use sha2::{Digest, Sha256};
use ssh_key::PublicKey as SshKey;

use crate::terminal::context::{Context, Wait};
use crate::terminal::error::CommandError;
use crate::terminal::global_options::GlobalOptions;
use crate::terminal::output;
use crate::terminal::shown::shown;

const HELP_LOGIN_PROOF: &str = "\
Prints a signature that authenticates USER in place of a password. It can be used once, within one minute. \
This lets clients that only support passwords use public key authentication. The key is set by --identity, \
and defaults to ~/.ssh/id_ed25519 or ~/.ssh/id_ecdsa. ssh-keygen creates the signature, using ssh-agent if \
the agent holds the key.

Example:
  etcdctl --user alice --password \"$(pontoon login-proof alice)\" get app/ --prefix";

/// Print a one-time login signature to use in place of a password
#[derive(clap::Args)]
#[command(after_help = HELP_LOGIN_PROOF)]
pub struct LoginProofArgs {
    /// User to authenticate as
    #[arg(value_name = "USER")]
    username: String,
}

pub async fn login_proof(global: &GlobalOptions, args: LoginProofArgs) -> Result<(), CommandError> {
    let context = Context::with_key_user(global, Wait::UntilTimeout, Some(&args.username)).await?;
    output::line(context.client.login_proof().await?)
}

/// Reads the keys in a file, one per line, as in `id_ed25519.pub` and `authorized_keys`.
pub fn read_keys(path: &str) -> Result<Vec<PublicKey>, CommandError> {
    let invalid = |reason: String| CommandError::bad_arguments(format!("{path}: {reason}"));
    let bytes = match path {
        "-" => {
            let mut bytes = Vec::new();
            std::io::stdin().read_to_end(&mut bytes).map(|_| bytes)
        }
        _ => std::fs::read(path),
    };
    let bytes = bytes.map_err(|error| invalid(error.to_string()))?;
    let file = pontoon_proto::input::decode_text(&bytes).map_err(|error| invalid(error.to_string()))?;
    let lines = file.lines().map(str::trim);
    let keys: Result<Vec<_>, _> = lines
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        .map(parse_key)
        .collect();
    match keys {
        Ok(keys) if keys.is_empty() => Err(invalid("no public key found".to_string())),
        Ok(keys) => Ok(keys),
        Err(error) => Err(invalid(format!(
            "invalid public key; expected a file such as ~/.ssh/id_ed25519.pub ({error})"
        ))),
    }
}

fn parse_key(line: &str) -> Result<PublicKey, ssh_key::Error> {
    let key = SshKey::from_openssh(line)?;
    Ok(PublicKey {
        blob: key.to_bytes()?.into(),
        comment: key.comment().to_string(),
    })
}

pub async fn add(context: &Context, user: &str, keys: Vec<PublicKey>) -> Result<(), CommandError> {
    for key in keys {
        let message = format!("Key {} added to user {user}", fingerprint(&key));
        let request = AddKeyRequest {
            user: user.to_string(),
            key: Some(key),
        };
        context.client.user_add_key(request).await?;
        output::line(message)?;
    }
    Ok(())
}

/// Revokes a key, identified by its fingerprint or its file.
pub async fn revoke(context: &Context, user: &str, wanted: &str) -> Result<(), CommandError> {
    let keys = if wanted.starts_with("SHA256:") {
        let known = list_keys(context, user).await?.keys;
        let key = known.into_iter().find(|key| fingerprint(key) == wanted);
        vec![key.ok_or_else(|| CommandError::bad_arguments(format!("{user} has no key {wanted}")))?]
    } else {
        read_keys(wanted)?
    };
    for key in keys {
        let message = format!("Key {} revoked from user {user}", fingerprint(&key));
        let request = RevokeKeyRequest {
            user: user.to_string(),
            blob: key.blob,
        };
        context.client.user_revoke_key(request).await?;
        output::line(message)?;
    }
    Ok(())
}

/// Lists a user's keys in the format of `ssh-add -l`.
pub async fn list(context: &Context, user: &str) -> Result<(), CommandError> {
    for key in list_keys(context, user).await?.keys {
        let kind = SshKey::from_bytes(&key.blob).map(|key| key.algorithm().to_string());
        let kind = kind.unwrap_or_else(|_| "unknown".to_string());
        let line = format!("{} {} ({kind})", fingerprint(&key), key.comment);
        output::line(shown(&line.replace("  ", " ")))?;
    }
    Ok(())
}

async fn list_keys(context: &Context, user: &str) -> Result<ListKeysResponse, CommandError> {
    let request = ListKeysRequest {
        user: user.to_string(),
    };
    Ok(context.client.user_list_keys(request).await?)
}

/// The fingerprint as `ssh-keygen -l` prints it.
fn fingerprint(key: &PublicKey) -> String {
    let digest = Sha256::digest(&key.blob);
    format!("SHA256:{}", BASE64_STANDARD_NO_PAD.encode(digest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn openssh_public_keys_are_parsed() {
        let line =
            "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIGxWHjYVkwBv2yc5WdDE+SOImJKQN1aUj0LwIFt8GZSa alice@laptop";
        let key = parse_key(line).unwrap();
        assert_eq!((&key.comment[..], key.blob.len()), ("alice@laptop", 51));
        for bad in ["", "ssh-ed25519", "alice:secret", "ssh-ed25519 AAAA x"] {
            assert!(parse_key(bad).is_err(), "{bad}");
        }
    }
}
