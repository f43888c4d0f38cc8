//! Samples requests and creates their spans. [`export`] sends the spans to the collector.
//!
//! The span of a request is a `tracing` span, which `tracing-opentelemetry` converts. It belongs to a
//! subscriber of its own and is never entered. The log therefore does not show it, `--log-level` does not
//! filter it, and log events, which may contain keys or user names, are not attached to it.
//!
//! The spans of the phases are created with the OpenTelemetry tracer under that subscriber, because they need
//! explicit timestamps: a request learns only from its reply when its entry was committed.

mod environment;
mod export;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::SystemTime;

use http::HeaderMap;
use opentelemetry::propagation::{Extractor, TextMapPropagator};
use opentelemetry::trace::{Status, TraceContextExt, Tracer as _, TracerProvider};
use opentelemetry::{Context, KeyValue};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{Sampler, SdkTracer, SdkTracerProvider};
use tokio::time::Instant;
use tonic::Code;
use tracing::{Dispatch, Level, Subscriber};
use tracing_opentelemetry::OpenTelemetrySpanExt;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;

use self::export::Exporter;
use super::Phase;
use crate::config::Tracing;

const TRACEPARENT: &str = "traceparent";
const TRACESTATE: &str = "tracestate";
/// Longer headers are ignored, as every queued span holds a copy of `tracestate`. The W3C recommends
/// propagating at least this much.
const MAX_HEADER_BYTES: usize = 512;

/// Creates and exports the spans of sampled requests. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Tracer(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    subscriber: Dispatch,
    tracer: SdkTracer,
    samples_per_million: u32,
    exporter: Exporter,
}

impl Tracer {
    /// Starts the export thread. It connects to the collector when it has spans to send.
    pub fn start(settings: &Tracing) -> anyhow::Result<Tracer> {
        let (exporter, queue) =
            Exporter::start(&settings.address, environment::headers(), &resource(settings))?;
        let tracer = SdkTracerProvider::builder()
            // Sampling happens before a span is created, so that other requests pay for none.
            .with_sampler(Sampler::AlwaysOn)
            .with_span_processor(queue)
            .build()
            .tracer("pontoon");
        Ok(Tracer(Arc::new(Inner {
            subscriber: Dispatch::new(subscriber(tracer.clone())),
            tracer,
            samples_per_million: settings.samples_per_million,
            exporter,
        })))
    }

    /// Starts the span of a client's call, if it is sampled. As in etcd, the caller's decision overrides the
    /// sampling rate.
    pub(super) fn call(&self, service: &str, method: &str, headers: &HeaderMap) -> Option<Box<RequestSpan>> {
        let header = |name| headers.get(name)?.to_str().ok();
        let parent = header(TRACEPARENT).and_then(|parent| remote_context(parent, header(TRACESTATE)));
        let is_sampled = match &parent {
            Some(parent) => parent.span().span_context().is_sampled(),
            None => rand::random_ratio(self.0.samples_per_million, 1_000_000),
        };
        is_sampled.then(|| self.start_span(service, method, parent.unwrap_or_default()))
    }

    /// Starts the span of a forwarded write, which the follower has sampled.
    pub(super) fn forwarded(&self, traceparent: &str) -> Option<Box<RequestSpan>> {
        let parent = remote_context(traceparent, None)?;
        Some(self.start_span("pontoon.peer.Peer", "Forward", parent))
    }

    /// The name and the attributes are those of OpenTelemetry's gRPC instrumentation, which etcd uses.
    fn start_span(&self, service: &str, method: &str, parent: Context) -> Box<RequestSpan> {
        let span = tracing::dispatcher::with_default(&self.0.subscriber, || {
            tracing::error_span!(
                parent: None,
                "request",
                otel.name = format!("{service}/{method}"),
                otel.kind = "server",
                rpc.system = "grpc",
                rpc.service = service,
                rpc.method = method,
            )
        });
        // This fails only for a span that is disabled or has started.
        let _ = span.set_parent(parent);
        Box::new(RequestSpan {
            tracer: self.clone(),
            context: span.context(),
            span,
            phase: None,
            origin: (Instant::now(), SystemTime::now()),
        })
    }

    /// Sends the queued spans, but gives up soon if the collector does not respond. Later spans are dropped.
    pub async fn flush(&self) {
        self.0.exporter.close().await;
    }
}

/// The attributes that describe this member. As in etcd, settings override the environment, and the service
/// name is always set.
fn resource(settings: &Tracing) -> Resource {
    let instance_id = |id: &String| KeyValue::new("service.instance.id", id.clone());
    // A later attribute replaces an earlier one.
    Resource::builder_empty()
        .with_attribute(instance_id(&settings.member_name))
        .with_attribute(KeyValue::new("service.version", env!("CARGO_PKG_VERSION")))
        .with_attributes(environment::resource_attributes())
        .with_attributes(settings.instance_id.as_ref().map(instance_id))
        .with_service_name(settings.service_name.clone())
        .build()
}

/// The subscriber that converts request spans.
fn subscriber(tracer: SdkTracer) -> impl Subscriber + Send + Sync {
    let layer = tracing_opentelemetry::layer()
        .with_tracer(tracer)
        .with_location(false)
        .with_target(false)
        .with_threads(false)
        .with_tracked_inactivity(false);
    // `tracing` skips the levels that no subscriber enables. Any level below ERROR could therefore make
    // the log statements of the whole process more expensive.
    let only_requests = Targets::new().with_target(module_path!(), Level::ERROR);
    tracing_subscriber::registry().with(layer).with(only_requests)
}

/// Parses a W3C trace context. Returns `None` if it is malformed.
fn remote_context(traceparent: &str, tracestate: Option<&str>) -> Option<Context> {
    let headers = TraceHeaders {
        traceparent,
        tracestate,
    };
    let context = TraceContextPropagator::new().extract_with_context(&Context::new(), &headers);
    context.has_active_span().then_some(context)
}

struct TraceHeaders<'a> {
    traceparent: &'a str,
    tracestate: Option<&'a str>,
}

impl Extractor for TraceHeaders<'_> {
    fn get(&self, name: &str) -> Option<&str> {
        let value = match name {
            TRACEPARENT => Some(self.traceparent),
            TRACESTATE => self.tracestate,
            _ => None,
        };
        value.filter(|value| value.len() <= MAX_HEADER_BYTES)
    }

    fn keys(&self) -> Vec<&str> {
        vec![TRACEPARENT, TRACESTATE]
    }
}

/// The open spans of a sampled request.
pub(super) struct RequestSpan {
    tracer: Tracer,
    span: tracing::Span,
    /// The context of `span`, which is the parent of all phases.
    context: Context,
    /// The context of the current phase's span.
    phase: Option<Context>,
    /// One moment on both clocks, for converting between them.
    origin: (Instant, SystemTime),
}

impl RequestSpan {
    /// Ends the span of the current phase, and starts that of the next one, if any.
    pub fn switch(&mut self, next: Option<Phase>, at: Instant) {
        let at = self.wall_time(at);
        if let Some(ended) = self.phase.take() {
            ended.span().end_with_timestamp(at);
        }
        let tracer = &self.tracer.0.tracer;
        self.phase = next.map(|phase| {
            let span = tracer.span_builder(phase.name()).with_start_time(at);
            self.context
                .with_span(span.start_with_context(tracer, &self.context))
        });
    }

    /// The W3C `traceparent` of the current phase.
    pub fn traceparent(&self) -> Option<String> {
        let mut headers = HashMap::new();
        TraceContextPropagator::new().inject_context(self.phase.as_ref()?, &mut headers);
        headers.remove(TRACEPARENT)
    }

    /// Ends the span with the request's status. The status message is omitted, as it may quote the request.
    pub fn end(self, code: Code, at: Instant) {
        self.span.set_attribute("rpc.grpc.status_code", code as i64);
        if is_server_error(code) {
            self.span.set_status(Status::error(code.description()));
        }
        self.context.span().end_with_timestamp(self.wall_time(at));
    }

    fn wall_time(&self, at: Instant) -> SystemTime {
        let (instant, time) = self.origin;
        time + at.saturating_duration_since(instant)
    }
}

/// By OpenTelemetry's conventions, other codes are the client's fault, and do not fail a server's span.
fn is_server_error(code: Code) -> bool {
    use Code::{DataLoss, DeadlineExceeded, Internal, Unavailable, Unimplemented, Unknown};
    matches!(
        code,
        Unknown | DeadlineExceeded | Unimplemented | Internal | Unavailable | DataLoss
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARENT: &str = "00-0123456789abcdef0123456789abcdef-0123456789abcdef-01";

    #[test]
    fn subscriber_enables_no_further_log_levels() {
        let tracer = SdkTracerProvider::builder().build().tracer("test");
        assert_eq!(subscriber(tracer).max_level_hint(), Some(Level::ERROR.into()));
    }

    #[test]
    fn oversized_tracestate_is_ignored() {
        let state = |given: &str| {
            let context = remote_context(PARENT, Some(given)).unwrap();
            context.span().span_context().trace_state().header()
        };
        assert_eq!(state("a=1,b=2"), "a=1,b=2");
        let long = "x".repeat(200);
        assert_eq!(state(&format!("a={long},b={long},c={long}")), "");
    }

    #[test]
    fn damaged_trace_contexts_do_not_panic() {
        pontoon_test::fuzz::fuzz(&[&format!("{PARENT}\na=1,b@c=2")], |bytes| {
            let text = String::from_utf8_lossy(bytes);
            let (parent, state) = text.split_once('\n').unwrap_or((&text, ""));
            remote_context(parent, Some(state));
        });
    }
}
