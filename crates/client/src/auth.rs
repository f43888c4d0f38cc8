//! Authentication: exchanges a password or a signature for a token, which is sent with every request.
//!
//! A token expires when it is idle for too long, when the member that issued it restarts, or when the
//! password changes. The client then requests a new token, at most once per call. Errors are matched by their
//! text, because the lock service drops their codes and a cancelled watch carries only the text as its
//! reason.

use std::sync::Arc;
use std::time::{Duration, Instant};

use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::AuthenticateRequest;
use pontoon_proto::pb::etcdserverpb::auth_client::AuthClient;
use pontoon_proto::pb::pontoon::client::IdentifyRequest;
use pontoon_proto::pb::pontoon::client::discovery_client::DiscoveryClient;
use pontoon_transport::root_cause::root_cause;
use tonic::Status;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;

use super::failover::{Connection, Failure, Retry};
use super::{Client, ClientError, lock};

/// Errors that require a new token. The last one occurs if authentication was enabled after the first
/// request.
const TOKEN_ERRORS: [Error; 3] = [Error::InvalidAuthToken, Error::AuthOldRevision, Error::UserEmpty];
/// Delay before signing a login again, after a concurrent login with the same key was accepted first.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The client's authentication state.
#[derive(Debug, Clone, Default)]
pub(super) enum Login {
    /// The client has not authenticated yet.
    #[default]
    Unknown,
    /// Authentication is disabled.
    NotNeeded,
    Token(String),
    /// A token supplied by the caller, which cannot be renewed.
    Given(String),
}

impl Client {
    /// Sends this token with every request, instead of logging in.
    pub fn use_token(&self, token: String) {
        *lock(&self.login) = Login::Given(token);
    }

    /// Returns the token, for requests made outside this client. `None` without credentials.
    pub async fn token_to_lend(&self) -> Result<Option<String>, ClientError> {
        if !self.options().has_login() {
            return Ok(None);
        }
        self.token().await
    }

    /// Signs a login with the configured key. The result is a bearer credential that replaces the password.
    /// It is valid once, within a minute.
    pub async fn login_proof(&self) -> Result<String, ClientError> {
        let sign =
            |connection: Arc<Connection>| async move { self.name_and_password(&connection.channel).await };
        let (_, proof) = self
            .router
            .dispatch("IdentifyRequest", Retry::Idempotent, sign)
            .await?;
        Ok(proof)
    }

    /// Like [`Client::token`], as request metadata.
    pub(super) async fn token_header(&self) -> Result<Option<AsciiMetadataValue>, ClientError> {
        let token = self.token().await?.map(AsciiMetadataValue::try_from).transpose();
        Ok(token.map_err(|_| Status::internal("the server's token is not printable"))?)
    }

    /// Returns the current token, requesting one if necessary. `None` without credentials, or if the server
    /// requires none.
    pub(super) async fn token(&self) -> Result<Option<String>, ClientError> {
        let current = lock(&self.login).clone();
        match current {
            Login::Given(token) => return Ok(Some(token)),
            _ if !self.options().has_login() => return Ok(None),
            Login::Token(token) => return Ok(Some(token)),
            Login::NotNeeded => return Ok(None),
            Login::Unknown => {}
        }
        let log_in = |connection: Arc<Connection>| async move {
            self.authenticate(&connection.channel)
                .await
                .map_err(unavailable_if_temporary)
        };
        let login = match self
            .router
            .dispatch("AuthenticateRequest", Retry::Idempotent, log_in)
            .await
        {
            Ok(token) => Login::Token(token),
            Err(error) if error.api_error() == Some(Error::AuthNotEnabled) => Login::NotNeeded,
            Err(ClientError::Server(status)) if Failure::of(&status) == Failure::Final => {
                return Err(ClientError::Login(status));
            }
            // No endpoint could check the password.
            Err(error) => return Err(error),
        };
        *lock(&self.login) = login.clone();
        Ok(match login {
            Login::Token(token) => Some(token),
            Login::Unknown | Login::NotNeeded | Login::Given(_) => None,
        })
    }

    async fn authenticate(&self, channel: &Channel) -> Result<String, Status> {
        let deadline = Instant::now() + self.options().timeout;
        loop {
            let (name, password) = self.name_and_password(channel).await?;
            let mut request = tonic::Request::new(AuthenticateRequest { name, password });
            request.set_timeout(self.options().timeout);
            match AuthClient::new(channel.clone()).authenticate(request).await {
                Err(status)
                    if Error::parse(status.message()) == Some(Error::LoginProofUsed)
                        && Instant::now() < deadline =>
                {
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
                result => return Ok(result?.into_inner().token),
            }
        }
    }

    /// With a key, the password is a fresh signature.
    async fn name_and_password(&self, channel: &Channel) -> Result<(String, String), Status> {
        let Some(identity) = &self.options().identity else {
            return Ok(self.options().login.clone().unwrap_or_default());
        };
        let mut request = tonic::Request::new(IdentifyRequest {});
        request.set_timeout(self.options().timeout);
        let cluster = DiscoveryClient::new(channel.clone()).identify(request).await?;
        let proof = identity.prove(cluster.into_inner().cluster_id).await?;
        Ok((identity.user.clone(), proof))
    }

    /// Discards the token if this error text means that it is stale. Returns whether it is stale.
    pub(super) fn forget_stale_token(&self, text: &str) -> bool {
        let is_stale = self.options().has_login() && is_token_error(text);
        if is_stale {
            *lock(&self.login) = Login::Unknown;
        }
        is_stale
    }
}

/// These failures are no verdict on the credentials, and another endpoint may issue a token.
fn unavailable_if_temporary(status: Status) -> Status {
    let mut unavailable = Status::unavailable(root_cause(&status));
    match Failure::of(&status) {
        // The request that needs the token was not sent, so this is a failure to connect. In TLS 1.3, a
        // server rejects the client's certificate only at this point.
        Failure::Unsent | Failure::Disconnected => {
            unavailable.set_source(Arc::new(tonic::ConnectError(status.into())));
            unavailable
        }
        Failure::TimedOut => unavailable,
        _ if Error::parse(status.message()) == Some(Error::TooManyRequests) => unavailable,
        _ => status,
    }
}

pub(super) fn is_token_error(text: &str) -> bool {
    Error::parse_reason(text).is_some_and(|error| TOKEN_ERRORS.contains(&error))
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;
    use tokio::net::TcpListener;

    use super::*;
    use crate::Options;

    #[test]
    async fn connection_that_closes_during_login_is_unreachable() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move {
            while let Ok((mut socket, _)) = listener.accept().await {
                let mut received = Vec::new();
                while !received.ends_with(b"password") {
                    received.push(socket.read_u8().await.unwrap());
                }
            }
        });
        let options = Options {
            login: Some(("root".to_string(), "password".to_string())),
            ..Options::default()
        };
        let client = Client::with(&[endpoint], options).unwrap();
        let error = client.token().await.unwrap_err();
        assert!(matches!(error, ClientError::Unreachable { .. }), "{error:?}");
    }
}
