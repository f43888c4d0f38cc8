//! Makes one call: with a deadline, a token and retries.

use std::any::{Any, type_name};
use std::sync::Arc;

use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use pontoon_proto::label;
use tokio::time::Instant;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Request, Response, Status};

use crate::failover::{Connection, Deadline, Retry, Scope};
use crate::{Client, ClientError};

/// A call may first receive the token of another call's login, which can be stale already.
const MAX_NEW_TOKENS: usize = 3;

type Token = Option<AsciiMetadataValue>;
/// Sends one attempt of a call.
type SendRequest<'a> = dyn Fn(Arc<Connection>, Token, Deadline) -> AnyResponse<'a> + Sync + 'a;
type AnyResponse<'a> = BoxFuture<'a, Result<Box<dyn Any + Send>, Status>>;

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
        call: impl Fn(Arc<Connection>, Request<T>) -> F + Sync,
    ) -> Result<U, ClientError>
    where
        T: Clone + Sync,
        U: Send + 'static,
        F: Future<Output = Result<Response<U>, Status>> + Send,
    {
        self.call_until(self.deadline(Scope::Call), retry, request, call)
            .await
    }

    /// Like `call`, with the given deadline. It erases the types, so that all methods share one copy of the
    /// failover code.
    pub(crate) async fn call_until<T, U, F>(
        &self,
        deadline: Deadline,
        retry: Retry,
        request: T,
        call: impl Fn(Arc<Connection>, Request<T>) -> F + Sync,
    ) -> Result<U, ClientError>
    where
        T: Clone + Sync,
        U: Send + 'static,
        F: Future<Output = Result<Response<U>, Status>> + Send,
    {
        let send: &SendRequest<'_> = &|connection, token, deadline| {
            let sent = call(connection, self.request(request.clone(), token, deadline));
            sent.map_ok(|response| Box::new(response.into_inner()) as _)
                .boxed()
        };
        let response = self
            .call_with_token(type_name::<T>(), deadline, retry, send)
            .await?;
        Ok(*response.downcast().expect("`send` returns a U"))
    }

    /// Adds the metadata of one attempt to a message.
    pub(crate) fn request<T>(&self, message: T, token: Token, deadline: Deadline) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = token {
            request.metadata_mut().insert("token", token);
        }
        if let Some(label) = &self.label {
            request.metadata_mut().insert(label::HEADER, label.clone());
        }
        if deadline.scope == Scope::Call {
            request.set_timeout(deadline.remaining());
        }
        request
    }

    /// Makes a call with a token, and repeats it with a new token if that one is stale.
    pub(crate) async fn call_with_token<U, F: Future<Output = Result<U, Status>>>(
        &self,
        name: &str,
        mut deadline: Deadline,
        retry: Retry,
        send: impl Fn(Arc<Connection>, Token, Deadline) -> F + Copy,
    ) -> Result<U, ClientError> {
        let mut new_tokens = 0;
        loop {
            let token = &self.token_header(deadline).await?;
            let attempt = move |connection: Arc<Connection>| async move {
                let mut token = token.clone();
                for _ in 0..MAX_NEW_TOKENS {
                    let rejection = match send(connection.clone(), token.clone(), deadline).await {
                        Err(status) if retry == Retry::Queued && self.forget_stale_token(&token, &status) => {
                            status
                        }
                        result => return result,
                    };
                    // Ending the call would cancel its attempt on the previous member, which holds the
                    // position in the queue.
                    token = match Box::pin(self.token_header(self.deadline(Scope::Call))).await {
                        Ok(token) => token,
                        Err(error) if error.is_retryable() => {
                            return Err(Status::unavailable(error.to_string()));
                        }
                        Err(_) => return Err(rejection),
                    };
                }
                send(connection, token, deadline).await
            };
            let started = Instant::now();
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
                result => return result,
            }
        }
    }
}
