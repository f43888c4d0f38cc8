//! Makes one call: with a deadline, a token and retries.

use std::sync::Arc;

use pontoon_proto::label;
use tokio::time::Instant;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Request, Response, Status};

use crate::failover::{Connection, Deadline, Retry, Scope};
use crate::{Client, ClientError};

/// A call may first receive the token of another call's login, which can be stale already.
const MAX_NEW_TOKENS: usize = 3;

impl Client {
    /// The deadline of a call that starts now.
    pub(crate) fn deadline(&self, scope: Scope) -> Deadline {
        Deadline::after(self.options().timeout, scope, self.fails_fast)
    }

    /// Makes a unary call, and retries it at other endpoints if that is safe.
    pub(crate) async fn call<T, U, F>(
        &self,
        retry: Retry,
        request: T,
        call: impl Fn(Arc<Connection>, Request<T>) -> F,
    ) -> Result<U, ClientError>
    where
        T: Clone,
        F: Future<Output = Result<Response<U>, Status>>,
    {
        self.call_until(self.deadline(Scope::Call), retry, request, call)
            .await
    }

    /// Makes a call with a token, and repeats it with a new token if that one is stale.
    pub(crate) async fn call_until<T, U, F>(
        &self,
        mut deadline: Deadline,
        retry: Retry,
        request: T,
        call: impl Fn(Arc<Connection>, Request<T>) -> F,
    ) -> Result<U, ClientError>
    where
        T: Clone,
        F: Future<Output = Result<Response<U>, Status>>,
    {
        let send = |connection, token: Option<AsciiMetadataValue>, deadline: Deadline| {
            let mut message = Request::new(request.clone());
            if let Some(token) = token {
                message.metadata_mut().insert("token", token);
            }
            if let Some(label) = &self.label {
                message.metadata_mut().insert(label::HEADER, label.clone());
            }
            if deadline.scope == Scope::Call {
                message.set_timeout(deadline.remaining());
            }
            call(connection, message)
        };
        let send = &send;
        let mut new_tokens = 0;
        loop {
            let token = &self.token_header(deadline).await?;
            let attempt = move |connection: Arc<Connection>| async move {
                let rejection = match send(connection.clone(), token.clone(), deadline).await {
                    Err(status) if retry == Retry::Queued && self.forget_stale_token(token, &status) => {
                        status
                    }
                    result => return result,
                };
                // Ending the call would cancel its attempt on the previous member, which holds the position
                // in the queue.
                match Box::pin(self.token_header(self.deadline(Scope::Call))).await {
                    Ok(token) => send(connection, token, deadline).await,
                    Err(error) if error.is_retryable() => Err(Status::unavailable(error.to_string())),
                    Err(_) => Err(rejection),
                }
            };
            let started = Instant::now();
            let name = std::any::type_name::<T>();
            let result = self.router.dispatch(name, retry, deadline, attempt).await;
            if retry.was_waiting(started.elapsed()) {
                deadline.restart();
                new_tokens = 0;
            }
            match result {
                Err(ClientError::Server(status))
                    if self.forget_stale_token(token, &status) && new_tokens < MAX_NEW_TOKENS =>
                {
                    new_tokens += 1
                }
                result => return result.map(Response::into_inner),
            }
        }
    }
}
