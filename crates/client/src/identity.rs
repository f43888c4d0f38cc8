//! Public-key authentication.
//!
//! Signing is delegated to `ssh-keygen`, as in git. The key may therefore have a passphrase, or be held by
//! ssh-agent, and this process never reads it.

use std::path::PathBuf;
use std::process::Stdio;
use std::time::{SystemTime, UNIX_EPOCH};

use pontoon_proto::login_proof::{LoginProof, NAMESPACE, statement};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tonic::Status;

/// A user and the key that authenticates it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// The user's name.
    pub user: String,
    /// A private key, or the public key of a key held by ssh-agent, in OpenSSH format.
    pub key: PathBuf,
}

impl Identity {
    /// Signs a login for a cluster with the current time. The result replaces the password and is valid once,
    /// within a minute.
    pub async fn prove(&self, cluster_id: u64) -> Result<String, Status> {
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let signed_at = since_epoch.as_micros() as i64;
        let statement = statement(cluster_id, &self.user, signed_at);
        let signed = self.sign(statement.as_bytes()).await.and_then(|armored| {
            let proof = LoginProof::new(signed_at, &armored);
            proof.ok_or_else(|| "ssh-keygen produced no signature".to_string())
        });
        let failed =
            |reason| Status::unauthenticated(format!("cannot sign with {}: {reason}", self.key.display()));
        signed.map(|proof| proof.to_string()).map_err(failed)
    }

    async fn sign(&self, message: &[u8]) -> Result<String, String> {
        let mut command = Command::new("ssh-keygen");
        command.args(["-Y", "sign", "-n", NAMESPACE, "-f"]).arg(&self.key);
        // ssh-keygen prompts for a passphrase on the terminal, not through these pipes.
        let pipes = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut signer = pipes
            .kill_on_drop(true)
            .spawn()
            .map_err(|error| match error.kind() {
                std::io::ErrorKind::NotFound => {
                    "ssh-keygen not found: install the OpenSSH client".to_string()
                }
                _ => error.to_string(),
            })?;
        if let Some(mut input) = signer.stdin.take() {
            // Ignore a write error: if ssh-keygen has already failed, its own output gives the cause.
            let _ = input.write_all(message).await;
        }
        let output = signer
            .wait_with_output()
            .await
            .map_err(|error| error.to_string())?;
        if output.status.success() {
            Ok(String::from_utf8_lossy(&output.stdout).into_owned())
        } else {
            Err(String::from_utf8_lossy(&output.stderr).trim().to_string())
        }
    }
}
