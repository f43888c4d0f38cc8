//! Serves HTTP on one connection, which pays for its memory.

use std::convert::Infallible;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use http::{Method, header};
use http_body::Body;
use hyper::body::Incoming;
use hyper::service::Service;
use hyper_util::rt::TokioIo;
use pontoon_transport::tls::keyring::{Outsider, UNEXPECTED_TLS};
use pontoon_transport::tls::{CommonName, Encrypted};
use pontoon_transport::upgrade::AfterUpgrade;
use pontoon_transport::{ConnectionTask, InlineExecutor, defer_flushes};
use tokio::sync::watch;
use tokio_util::either::Either;

use super::input::{HalfClose, Input};
use super::meter::Meter;
use super::refusals::Refusals;
use super::warnings::Warnings;
use super::{HttpService, Opened, Standing, protocol, stopped};
use crate::admission::{Account, Admission, Demand, Need, Ticket};
use crate::config::Connections;

/// The memory of a connection's buffers and task, and what TLS adds to it.
const CONNECTION_BYTES: u64 = 32 << 10;
const TLS_BYTES: u64 = 16 << 10;

/// Serves a connection, unless there is no memory for it.
///
/// A connection may start on the pool's reserve, so that a full member still answers a probe or a short
/// command. It is refused if it then gets no memory of its own.
pub(super) async fn admit_connection<B>(
    opened: Opened,
    limits: Connections,
    admission: &Arc<Admission>,
    warnings: &Warnings,
    service: impl HttpService<B>,
    stopping: &mut watch::Receiver<bool>,
) where
    B: Body<Data: Send, Error: Into<Box<dyn std::error::Error + Send + Sync>>> + Send + 'static,
{
    let account = match &opened.name {
        Some(CommonName(name)) if !name.is_empty() => Account::open_named(admission, &opened.address, name),
        _ => Account::open(admission, &opened.address),
    };
    let tls = if matches!(opened.stream, Either::Right(_)) {
        TLS_BYTES
    } else {
        0
    };
    let bytes = CONNECTION_BYTES + tls;
    let Ok(mut memory) = account
        .memory(Demand::of(bytes).parked(Ticket::BASE_BYTES + tls))
        .await
    else {
        return;
    };
    let refused = async {
        memory.settle();
        if memory.is_from_reserve() {
            let Ok(own) = account.memory(Demand::new(Need::Lasting, bytes)).await else {
                return;
            };
            memory = own;
            memory.settle();
        }
        std::future::pending().await
    };
    // Boxed, so that a connection that is still waiting is small.
    let serving = Box::pin(serve_connection(
        opened,
        account.clone(),
        limits,
        warnings,
        service,
        stopping,
    ));
    // The memory remains a promise until the connection's first poll allocates it, which may wait for a turn.
    let connection = async {
        tokio::select! {
            biased;
            () = refused => {}
            () = serving => {}
        }
    };
    account.run_connection(connection).await;
}

/// Serves a connection until it closes.
async fn serve_connection<B>(
    opened: Opened,
    account: Account,
    limits: Connections,
    warnings: &Warnings,
    service: impl HttpService<B>,
    stopping: &mut watch::Receiver<bool>,
) where
    B: Body<Data: Send, Error: Into<Box<dyn std::error::Error + Send + Sync>>> + Send + 'static,
{
    let Opened {
        stream,
        name,
        standing,
        ..
    } = opened;
    let mut refusals = Refusals {
        warnings,
        client: opened.remote,
        cause: opened.is_unexpected_tls.then(|| UNEXPECTED_TLS.to_string()),
    };
    let after_upgrade = AfterUpgrade::default();
    let half_close = Arc::<HalfClose>::default();
    let service = WithConnection {
        half_close: half_close.clone(),
        after_upgrade: after_upgrade.clone(),
        inner: service,
        encrypted: matches!(stream, Either::Right(_)).then_some(Encrypted),
        name,
        is_outsider: matches!(standing, Standing::Outsider),
        account: account.clone(),
    };
    let executor = InlineExecutor::default();
    let builder = protocol::builder(limits, executor.clone());
    let (stream, flusher) = defer_flushes(stream);
    let stream = Input::new(Meter::new(stream, account), half_close);
    let connection = builder.serve_connection_with_upgrades(TokioIo::new(stream), service);
    let mut task = ConnectionTask::new(connection, executor, flusher);
    let outcome = tokio::select! {
        biased;
        // A graceful shutdown would let open streams continue.
        () = standing.revoked() => return,
        outcome = refusals.observe(&mut task) => outcome,
        () = stopped(stopping) => {
            task.connection().graceful_shutdown();
            (&mut task).await
        }
    };
    // From here on the stream flushes itself.
    task.close().await;
    match (outcome, after_upgrade.take()) {
        (Err(error), _) => refusals.log_failure(&*error),
        (Ok(()), None) => {}
        (Ok(()), Some(rest)) => tokio::select! {
            () = rest => {}
            () = stopped(stopping) => {}
        },
    }
}

/// Adds connection information to each request: whether it uses TLS, the common name in the client's
/// certificate, whether it is from an outsider, and a ticket for the request's memory.
#[derive(Clone)]
struct WithConnection<S> {
    inner: S,
    encrypted: Option<Encrypted>,
    name: Option<CommonName>,
    is_outsider: bool,
    account: Account,
    after_upgrade: AfterUpgrade,
    half_close: Arc<HalfClose>,
}

impl<S, B> Service<http::Request<Incoming>> for WithConnection<S>
where
    S: Service<http::Request<Incoming>, Response = http::Response<B>, Error = Infallible>,
    S::Future: Send + 'static,
    B: Body + Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = futures::future::Either<S::Future, BoxFuture<'static, Result<S::Response, S::Error>>>;

    fn call(&self, mut request: http::Request<Incoming>) -> Self::Future {
        if let Some(encrypted) = self.encrypted {
            request.extensions_mut().insert(encrypted);
        }
        if let Some(name) = &self.name {
            request.extensions_mut().insert(name.clone());
        }
        if self.is_outsider {
            request.extensions_mut().insert(Outsider);
        }
        request.extensions_mut().insert(Ticket::new(self.account.clone()));
        if request.version() >= http::Version::HTTP_2 {
            return self.inner.call(request).left_future();
        }
        if request.headers().contains_key(header::UPGRADE) {
            request.extensions_mut().insert(self.after_upgrade.clone());
        }
        let is_read_only = [Method::GET, Method::HEAD].contains(request.method());
        let may_half_close = is_read_only && request.body().is_end_stream();
        let response = self.inner.call(request);
        if may_half_close {
            self.half_close.clone().delay_for(response).boxed().right_future()
        } else {
            response.left_future()
        }
    }
}
