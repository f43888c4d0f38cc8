//! Counts traffic between members: bytes in each direction and failed requests, per peer.
//!
//! A header identifies the sender of a request. Bodies are wrapped, and counting costs one addition per
//! frame. Each frame of a response is also evidence that the link works ([`Health`]).

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response};
use http_body::{Frame, SizeHint};
use parking_lot::Mutex;
use pontoon_transport::peer_channel::PeerChannel;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::{Code, Status};
use tower::Service;

use super::arriving::Arriving;
use crate::metrics::peer_traffic::PeerTraffic;
use crate::metrics::{Counter, Metrics};
use crate::raft::health::Health;
use crate::raft::identity::is_misdirected;
use crate::raft::leadership::{Event, LinkEvent};

/// The header with the sender's member id, in hex.
const FROM: HeaderName = HeaderName::from_static("pontoon-from");

type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// The value of that header.
pub fn sender_header(member_id: u64) -> HeaderValue {
    HeaderValue::try_from(format!("{member_id:x}")).unwrap_or(HeaderValue::from_static("0"))
}

/// Parses the sender's id from the request headers.
fn sender(headers: &HeaderMap) -> Option<u64> {
    u64::from_str_radix(headers.get(FROM)?.to_str().ok()?, 16).ok()
}

/// The counters of one peer.
#[derive(Clone)]
pub struct PeerMetrics {
    id: u64,
    metrics: Arc<Metrics>,
    /// None until the peer is known to be a member. A stream may begin before that.
    exchange: Option<Arc<PeerTraffic>>,
}

impl PeerMetrics {
    pub fn new(id: u64, metrics: Arc<Metrics>) -> Self {
        PeerMetrics {
            id,
            exchange: metrics.peer_traffic.peer(id),
            metrics,
        }
    }

    fn exchange(&mut self) -> Option<&PeerTraffic> {
        if self.exchange.is_none() {
            self.exchange = self.metrics.peer_traffic.peer(self.id);
        }
        self.exchange.as_deref()
    }
}

/// When a part of a response last arrived.
pub type ReceivedAt = Arc<Mutex<Option<Instant>>>;

/// Counts requests to one peer.
#[derive(Clone)]
pub struct MeteredClient {
    channel: PeerChannel,
    from: HeaderValue,
    to: Option<(PeerMetrics, Arc<Health>)>,
    received_at: Option<ReceivedAt>,
}

impl MeteredClient {
    /// `from` is the value of the sender header. `to` is the peer, or `None` if the member at the address is
    /// unknown.
    pub fn new(channel: PeerChannel, from: HeaderValue, to: Option<(PeerMetrics, Arc<Health>)>) -> Self {
        MeteredClient {
            channel,
            from,
            to,
            received_at: None,
        }
    }

    /// Records the progress of its responses in `received_at`.
    pub fn with_progress(mut self, received_at: ReceivedAt) -> Self {
        self.received_at = Some(received_at);
        self
    }
}

impl Service<Request<Body>> for MeteredClient {
    type Response = Response<MeteredBody<hyper::body::Incoming>>;
    type Error = Status;
    type Future = BoxFuture<Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.channel.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        request.headers_mut().insert(FROM, self.from.clone());
        let (mut peer, health) = self.to.clone().unzip();
        let metered = |body| Body::new(MeteredBody::new(body, peer.clone(), SENT));
        let response = self.channel.call(request.map(metered));
        let channel = self.channel.clone();
        let received_at = self.received_at.clone();
        Box::pin(async move {
            let response = response.await;
            if let (Err(_), Some(exchange)) = (&response, peer.as_mut().and_then(PeerMetrics::exchange)) {
                exchange.sent_failures.increment();
            }
            let response = response?;
            close_if_useless(&channel, response.headers());
            Ok(response.map(|body| MeteredBody {
                health,
                channel: Some(channel),
                received_at,
                ..MeteredBody::new(body, peer, RESPONSE_RECEIVED)
            }))
        })
    }
}

/// Closes a connection that would otherwise stay open and fail every request: one that was opened with an
/// outdated IP address and leads to another member, or one that was opened without the cluster key.
fn close_if_useless(channel: &PeerChannel, headers: &HeaderMap) {
    let is_useless = |status: Status| is_misdirected(&status) || status.code() == Code::Unauthenticated;
    if Status::from_header_map(headers).is_some_and(is_useless) {
        channel.close();
    }
}

/// Counts requests from peers.
#[derive(Clone)]
pub struct MeteredService<S> {
    service: S,
    metrics: Arc<Metrics>,
}

impl<S> MeteredService<S> {
    pub fn new(service: S, metrics: Arc<Metrics>) -> Self {
        MeteredService { service, metrics }
    }
}

impl<S, B, A> Service<Request<B>> for MeteredService<S>
where
    S: Service<Request<MeteredBody<B>>, Response = Response<A>>,
    S::Future: Send + 'static,
{
    type Response = Response<MeteredBody<A>>;
    type Error = S::Error;
    type Future = BoxFuture<Result<Self::Response, S::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.service.poll_ready(cx)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let sender = sender(request.headers());
        let peer = sender.map(|id| PeerMetrics::new(id, self.metrics.clone()));
        let arriving = Arriving::for_method(request.uri().path());
        let request = request.map(|body| MeteredBody {
            arriving,
            ..MeteredBody::new(body, peer.clone(), REQUEST_RECEIVED)
        });
        let response = self.service.call(request);
        Box::pin(async move { Ok(response.await?.map(|body| MeteredBody::new(body, peer, SENT))) })
    }
}

/// Which counters a body belongs to.
#[derive(Clone, Copy)]
struct Kind {
    bytes: fn(&PeerTraffic) -> &Counter,
    /// Incremented if the body ends with an error.
    failures: Option<fn(&PeerTraffic) -> &Counter>,
}

/// A request or a response that this member sends.
const SENT: Kind = Kind {
    bytes: |exchange| &exchange.sent_bytes,
    failures: None,
};
/// A response that this member receives.
const RESPONSE_RECEIVED: Kind = Kind {
    bytes: |exchange| &exchange.received_bytes,
    failures: Some(|exchange| &exchange.sent_failures),
};
/// A request that this member receives.
const REQUEST_RECEIVED: Kind = Kind {
    bytes: |exchange| &exchange.received_bytes,
    failures: Some(|exchange| &exchange.received_failures),
};

/// A body whose bytes are counted.
pub struct MeteredBody<B> {
    body: B,
    peer: Option<PeerMetrics>,
    kind: Kind,
    /// Set for a response from a member.
    health: Option<Arc<Health>>,
    /// Set for a response.
    channel: Option<PeerChannel>,
    received_at: Option<ReceivedAt>,
    /// Set for a request that may be large.
    arriving: Option<Arriving>,
}

impl<B> MeteredBody<B> {
    fn new(body: B, peer: Option<PeerMetrics>, kind: Kind) -> Self {
        MeteredBody {
            body,
            peer,
            kind,
            health: None,
            channel: None,
            received_at: None,
            arriving: None,
        }
    }
}

impl<B> http_body::Body for MeteredBody<B>
where
    B: http_body::Body<Data = Bytes> + Unpin,
{
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        let kind = self.kind;
        if let (Some(channel), Some(Ok(frame))) = (&self.channel, &frame)
            && let Some(trailers) = frame.trailers_ref()
        {
            close_if_useless(channel, trailers);
        }
        // A refusal, such as that of another member at this address, has no data.
        if let (Some(health), Some(peer), Some(Ok(frame))) = (&self.health, &self.peer, &frame)
            && frame.is_data()
        {
            health.handle(Event::Link(peer.id, LinkEvent::Response));
        }
        if let Some(received_at) = &self.received_at {
            *received_at.lock() = Some(Instant::now());
        }
        let data = frame.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref());
        let arriving_bytes =
            (self.arriving.as_mut()).map(|arriving| data.map_or(0, |data| arriving.add(data)));
        if let (Some(exchange), Some(frame)) = (self.peer.as_mut().and_then(PeerMetrics::exchange), &frame) {
            if let Some(bytes) = arriving_bytes {
                exchange.arriving_bytes.store(bytes, Relaxed);
            }
            match frame {
                Ok(_) => (kind.bytes)(exchange).add(data.map_or(0, Bytes::len) as u64),
                Err(_) => {
                    if let Some(failures) = kind.failures {
                        failures(exchange).increment();
                    }
                }
            }
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::convert::Infallible;

    use futures::StreamExt;
    use http_body_util::{BodyExt, Full};

    use super::*;

    /// Responds with the first three bytes of the request.
    async fn first_three(
        request: Request<MeteredBody<Full<Bytes>>>,
    ) -> Result<Response<Full<Bytes>>, Infallible> {
        let body = request.into_body().collect().await?.to_bytes();
        Ok(Response::new(Full::new(body.slice(..3))))
    }

    #[test]
    async fn requests_are_counted_per_sender() {
        let metrics = Arc::new(Metrics::default());
        metrics.peer_traffic.set_peers(&BTreeSet::from([0xa1]));
        let mut service = MeteredService::new(tower::service_fn(first_three), metrics.clone());
        for from in [
            Some(sender_header(0xa1)),
            Some(sender_header(0xb2)),
            Some(HeaderValue::from_static("?")),
            None,
        ] {
            let mut request = Request::new(Full::new(Bytes::from_static(b"hello")));
            if let Some(from) = from {
                request.headers_mut().insert(FROM, from);
            }
            let response = service.call(request).await.unwrap();
            response.into_body().collect().await.unwrap();
        }
        let exchange = metrics.peer_traffic.peer(0xa1).unwrap();
        assert_eq!((exchange.received_bytes.get(), exchange.sent_bytes.get()), (5, 3));
        assert!(metrics.peer_traffic.peer(0xb2).is_none());
    }

    #[test]
    async fn stream_is_counted_once_its_sender_is_a_known_member() {
        let metrics = Arc::new(Metrics::default());
        let parts = futures::stream::iter(["one", "three"])
            .map(|part| Ok::<_, Infallible>(Frame::data(Bytes::from_static(part.as_bytes()))));
        let body = http_body_util::StreamBody::new(parts);
        let mut body = MeteredBody::new(
            body,
            Some(PeerMetrics::new(0xa1, metrics.clone())),
            REQUEST_RECEIVED,
        );
        body.frame().await;
        metrics.peer_traffic.set_peers(&BTreeSet::from([0xa1]));
        body.frame().await;
        let exchange = metrics.peer_traffic.peer(0xa1).unwrap();
        assert_eq!(exchange.received_bytes.get(), 5);
    }
}
