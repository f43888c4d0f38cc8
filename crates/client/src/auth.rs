//! Authentication: exchanges a password or a signature for a token, which is sent with every request.
//!
//! A token expires when it is idle for too long, when the member that issued it restarts, or when the
//! password changes. The client then requests a new token. A login is expensive for the server, so all calls
//! that need a token share one. Errors are matched by their text, because the lock service drops their codes
//! and a cancelled watch carries only the text as its reason.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared, WeakShared};
use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::AuthenticateRequest;
use pontoon_proto::pb::etcdserverpb::auth_client::AuthClient;
use pontoon_proto::pb::pontoon::client::IdentifyRequest;
use pontoon_proto::pb::pontoon::client::discovery_client::DiscoveryClient;
use pontoon_transport::root_cause::root_cause;
use tokio::runtime::{self, Handle};
use tokio::time::timeout_at;
use tonic::Status;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;

use super::failover::{Connection, Deadline, Failure, Retry, Scope};
use super::{Client, ClientError};

/// Errors that require a new token. The last one occurs if authentication was enabled after the first
/// request.
const TOKEN_ERRORS: [Error; 3] = [Error::InvalidAuthToken, Error::AuthOldRevision, Error::UserEmpty];
/// Delay before signing a login again, after a concurrent login with the same key was accepted first.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

type PendingLogin = BoxFuture<'static, Result<Login, ClientError>>;

#[derive(Default)]
pub(super) struct State {
    pub login: Login,
    /// Any of the waiting calls can drive a login. It is canceled when the last one is. It depends on the
    /// connection and the timers of its runtime, which may be idle, so runtimes do not share it.
    pending: HashMap<runtime::Id, WeakShared<PendingLogin>>,
}

/// The result of the latest login.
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

impl Login {
    fn token(&self) -> Option<&str> {
        match self {
            Login::Token(token) | Login::Given(token) => Some(token),
            Login::Unknown | Login::NotNeeded => None,
        }
    }
}

impl Client {
    /// Sends this token with every request, instead of logging in.
    pub fn use_token(&self, token: String) {
        self.auth.lock().login = Login::Given(token);
    }

    /// Returns the token, for requests made outside this client. `None` without credentials.
    pub async fn token_to_lend(&self) -> Result<Option<String>, ClientError> {
        if !self.options().has_login() {
            return Ok(None);
        }
        Ok(self
            .login(self.deadline(Scope::Call))
            .await?
            .token()
            .map(String::from))
    }

    /// Signs a login with the configured key. The result is a bearer credential that replaces the password.
    /// It is valid once, within a minute.
    pub async fn login_proof(&self) -> Result<String, ClientError> {
        let sign =
            |connection: Arc<Connection>| async move { self.name_and_password(&connection.channel).await };
        let (_, proof) = self
            .router
            .dispatch(
                "IdentifyRequest",
                Retry::Idempotent,
                self.deadline(Scope::Call),
                sign,
            )
            .await?;
        Ok(proof)
    }

    /// The token as request metadata. `None` without credentials, or if the server requires none.
    pub(super) async fn token_header(
        &self,
        deadline: Deadline,
    ) -> Result<Option<AsciiMetadataValue>, ClientError> {
        let login = self.login(deadline).await?;
        let token = login.token().map(AsciiMetadataValue::try_from).transpose();
        Ok(token.map_err(|_| Status::internal("the server's token is not printable"))?)
    }

    /// Returns the current login, and logs in if there is none.
    async fn login(&self, deadline: Deadline) -> Result<Login, ClientError> {
        loop {
            let (pending, is_own) = {
                let mut state = self.auth.lock();
                if !self.options().has_login() || !matches!(state.login, Login::Unknown) {
                    return Ok(state.login.clone());
                }
                self.join_login(&mut state)
            };
            match timeout_at(deadline.at, pending).await {
                // The login began before this call, so it had an earlier deadline.
                Ok(Err(error))
                    if !is_own && error.is_retryable() && deadline.allows_retry(Duration::ZERO) => {}
                Ok(result) => return result,
                Err(_) => return Err(self.login_timed_out(deadline)),
            }
        }
    }

    /// Returns the login in progress, and whether this call has started it.
    fn join_login(&self, state: &mut State) -> (Shared<PendingLogin>, bool) {
        let runtime = Handle::current().id();
        if let Some(pending) = state.pending.get(&runtime).and_then(WeakShared::upgrade) {
            return (pending, false);
        }
        let client = self.clone();
        let log_in = async move {
            let result = client.log_in().await;
            let mut state = client.auth.lock();
            state.pending.remove(&runtime);
            state.login = result?;
            Ok(state.login.clone())
        };
        let pending = log_in.boxed().shared();
        state.pending.retain(|_, pending| pending.upgrade().is_some());
        state
            .pending
            .extend(pending.downgrade().map(|pending| (runtime, pending)));
        (pending, true)
    }

    async fn log_in(&self) -> Result<Login, ClientError> {
        let deadline = self.deadline(Scope::Call);
        let attempt = |connection: Arc<Connection>| async move {
            let token = self.authenticate(&connection.channel, deadline).await;
            token.map_err(unavailable_if_temporary)
        };
        match self
            .router
            .dispatch("AuthenticateRequest", Retry::Idempotent, deadline, attempt)
            .await
        {
            Ok(token) => Ok(Login::Token(token)),
            Err(error) if error.api_error() == Some(Error::AuthNotEnabled) => Ok(Login::NotNeeded),
            Err(ClientError::Server(status)) if Failure::of(&status) == Failure::Final => {
                Err(ClientError::Login(status))
            }
            Err(_) if deadline.remaining().is_zero() => Err(self.login_timed_out(deadline)),
            // No endpoint could check the password.
            Err(error) => Err(error),
        }
    }

    fn login_timed_out(&self, deadline: Deadline) -> ClientError {
        ClientError::unreachable(&self.current_endpoints().join(","), deadline.describe_expiry())
    }

    async fn authenticate(&self, channel: &Channel, deadline: Deadline) -> Result<String, Status> {
        loop {
            let (name, password) = self.name_and_password(channel).await?;
            let mut request = tonic::Request::new(AuthenticateRequest { name, password });
            request.set_timeout(deadline.remaining());
            match AuthClient::new(channel.clone()).authenticate(request).await {
                Err(status)
                    if self.options().identity.is_some()
                        && Error::parse(status.message()) == Some(Error::LoginProofUsed)
                        && deadline.remaining() > 2 * RETRY_INTERVAL =>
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

    /// Returns whether `status` means that the token of its request is stale. If so, discards that token, but
    /// not a newer one.
    pub(super) fn forget_stale_token(&self, sent: &Option<AsciiMetadataValue>, status: &Status) -> bool {
        let is_stale = self.options().has_login() && is_token_error(status.message());
        let mut state = self.auth.lock();
        if is_stale && state.login.token().map(str::as_bytes) == sent.as_ref().map(|it| it.as_bytes()) {
            state.login = Login::Unknown;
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
    use std::assert_matches;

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
                // The client also tries a TLS handshake, which starts with this byte.
                while !received.ends_with(b"password") && received != [0x16] {
                    received.push(socket.read_u8().await.unwrap());
                }
            }
        });
        let options = Options {
            login: Some(("root".to_string(), "password".to_string())),
            ..Options::default()
        };
        let client = Client::with(&[endpoint], options).unwrap().fail_fast();
        let error = client.token_to_lend().await.unwrap_err();
        assert_matches!(error, ClientError::Unreachable { .. });
    }
}
