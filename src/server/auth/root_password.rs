//! `--root-password-file` and `--require-auth`: enable authentication before a member serves its first client.

use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::{AuthEnableRequest, AuthUserAddRequest, AuthUserGrantRoleRequest};
use pontoon_proto::pb::pontoon::command::AuthChange;
use pontoon_proto::pb::pontoon::command::auth_change::Change;
use pontoon_proto::pb::pontoon::command::command::Op;
use pontoon_store::state::auth::ROOT;

use crate::admission::Account;
use crate::config::read_password;
use crate::server::Server;

const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The password for the user `root`. It does not implement `Debug`, so that it cannot be logged.
pub struct RootPassword(Option<String>);

impl RootPassword {
    /// The user authenticates with a certificate, until it is given a password.
    pub const NONE: RootPassword = RootPassword(None);

    pub fn read(file: &Path) -> anyhow::Result<RootPassword> {
        let password = read_password(file).map(Some).map(RootPassword);
        password.with_context(|| format!("--root-password-file {}", file.display()))
    }

    /// Returns once authentication is enabled. An existing root user keeps its password.
    pub async fn enable_authentication(&self, server: &Server) {
        while !server.reader().auth().enabled() {
            // Several members may do this at once, so a step can fail because it is already done.
            if let Err(error) = self.take_next_step(server).await {
                tracing::debug!(%error, "cannot enable authentication yet");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }

    async fn take_next_step(&self, server: &Server) -> Result<(), Error> {
        server.barrier().wait_linearizable().await?;
        let auth = server.reader().auth();
        let change = match auth.user(ROOT) {
            _ if auth.enabled() => return Ok(()),
            Err(_) => Change::UserAdd(AuthUserAddRequest {
                name: ROOT.to_string(),
                hashed_password: self.hash(server).await?,
                ..Default::default()
            }),
            Ok(roles) if !roles.iter().any(|role| role == ROOT) => {
                Change::UserGrantRole(AuthUserGrantRoleRequest {
                    user: ROOT.to_string(),
                    role: ROOT.to_string(),
                })
            }
            Ok(_) => Change::Enable(AuthEnableRequest {}),
        };
        let is_last = matches!(change, Change::Enable(_));
        server
            .propose(Op::Auth(AuthChange { change: Some(change) }))
            .await?;
        if is_last {
            tracing::info!("enabled authentication, because --root-password-file or --require-auth is set");
        }
        Ok(())
    }

    /// No password matches an empty hash.
    async fn hash(&self, server: &Server) -> Result<String, Error> {
        let Some(password) = self.0.clone() else {
            return Ok(String::new());
        };
        server
            .authenticator()
            .hash_password(&Account::unlimited(), password)
            .await
    }
}
